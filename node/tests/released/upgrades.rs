//! PostgreSQL upgrades that 0.2 had in progress: `shop` before its cutover and `bank` after it.
//!
//! Each source has a table `item` with rows 1 and 2. Row 3 was committed after the node had
//! stopped.

use pgcapture_harness::{Result, Server};
use serde_json::Value;

use super::{
    fixture::{contains_all, expected, server_setup, start_nodes},
    lists::List,
    live::keys,
    releases::V0_2,
};

/// The ports recorded in the stored state.
const OLD_SERVER: u16 = 24_130;
const NEW_SERVER: u16 = 24_131;
const NODE: [(&str, u16, u16); 1] = [("solo", 24_132, 24_133)];

/// Keeps a switchover from being aborted on a busy machine.
const LONG_DOWNTIME: &str = "--max-downtime 60s";

const INSERT: &str = "INSERT INTO item DEFAULT VALUES RETURNING id";
const IDS: &str = "SELECT string_agg(id::text, ' ' ORDER BY id) FROM item";

async fn value(server: &Server, database: &str, sql: &str) -> Result<String> {
    server.session(database).await?.value(sql).await
}

#[tokio::test(flavor = "multi_thread")]
async fn upgrades_that_0_2_started_are_cut_over_rolled_back_and_finished() -> Result<()> {
    let Some(setup) = server_setup()? else {
        return Ok(());
    };
    let archive = V0_2.file("upgrade.tar.xz");
    let target = V0_2.file("upgrade-target.tar.xz");
    let old = setup
        .clone()
        .start_from_archive(&archive, OLD_SERVER)
        .await?;
    let new = setup.start_from_archive(&target, NEW_SERVER).await?;
    let nodes = start_nodes(&archive, &NODE).await?;
    let (node, expected) = (&nodes[0], expected(&archive)?);
    for source in ["shop", "bank"] {
        let status = format!("upgrade status {source}");
        node.run(&format!("{status} --until healthy")).await?;
        let reported = node.json(&status).await?;
        assert!(
            contains_all(&reported, &expected["settings"][source]),
            "{reported}"
        );
    }
    // The status of `bank` has every field, because it was recorded after a switchover.
    let mut released = List::new();
    keys("", &expected["status"]["bank"], &mut released);
    let has_released_fields = |reported: &Value| {
        let mut now = List::new();
        keys("", reported, &mut now);
        released
            .iter()
            .all(|(key, kind)| now.get(key) == Some(kind))
    };

    for (source, command, from, to) in [
        ("shop", "cutover", &old, &new),
        ("bank", "rollback", &new, &old),
    ] {
        assert!(value(to, source, INSERT).await.is_err(), "{source}: fenced");
        node.run(&format!("upgrade {command} {source} {LONG_DOWNTIME}"))
            .await?;
        assert!(value(from, source, INSERT).await.is_err(), "{source}");
        assert_eq!(value(to, source, INSERT).await?, "4", "{source}");
        let status = format!("upgrade status {source}");
        node.until(&status, has_released_fields).await?;
        let finish = format!("replica verify {source}-upgrade\nupgrade finish {source} --yes");
        node.run(&finish).await?;
        for server in [from, to] {
            assert_eq!(value(server, source, IDS).await?, "1 2 3 4", "{source}");
        }
        let all = format!("tail {source} --from earliest --exit-at-end");
        let rows = node.rows(&all).await?;
        let ids: Vec<_> = rows.iter().map(|row| row["new"]["id"].as_i64()).collect();
        assert_eq!(ids, [1, 2, 3, 4].map(Some), "{rows:?}");
    }
    Ok(())
}
