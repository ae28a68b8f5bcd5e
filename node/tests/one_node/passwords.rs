//! Password handling: a password is sent only to its own server, is never disclosed, and is
//! reloaded when it changes.

use std::fs;

use pgcapture_harness::{Harness, Node, Result, Server, id};

use crate::{PROGRAM, T};

/// A substring of every password in these tests. It must appear nowhere but in the password's file.
const CANARY: &str = "canary-5d1e88";

/// Starts a server that requires a password for `reader`, and a node whose secrets allowlist
/// contains its directory.
async fn start_harness() -> Result<Harness> {
    let server = Server::setup().hba("host all,replication reader all scram-sha-256");
    let node = Node::setup(PROGRAM).config("secrets = [\"$FOLDER\"]");
    // Log at the most verbose level.
    let node = node.environment("PGCAPTURE_LOG", "warn,pgcapture=trace");
    let mut harness = Harness::bare(server, node).await?;
    harness.server.sql(T).await?;
    let role = format!("CREATE ROLE reader LOGIN REPLICATION SUPERUSER PASSWORD '{CANARY}-1'");
    harness.server.sql(&role).await?;
    let reader = harness.link.url("postgres").replace("postgres@", "reader@");
    harness.node.set("READER", &reader);
    fs::write(harness.node.file("password"), format!("{CANARY}-1\n"))?;
    Ok(harness)
}

/// Returns every file in the node's data directory that contains the canary.
fn files_with_canary(node: &Node) -> Result<Vec<String>> {
    let (mut found, mut folders) = (Vec::new(), vec![node.data()]);
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if path.is_dir() {
                folders.push(path);
                continue;
            }
            let bytes = fs::read(&path)?;
            let mut windows = bytes.windows(CANARY.len());
            if windows.any(|window| window == CANARY.as_bytes()) {
                let below = path.strip_prefix(node.data())?;
                found.push(below.display().to_string());
            }
        }
    }
    Ok(found)
}

const FILE: &str = "--password file:$FOLDER/password";

#[tokio::test(flavor = "multi_thread")]
async fn a_password_that_stops_working_is_reported_without_being_leaked() -> Result<()> {
    let mut harness = start_harness().await?;
    let Harness { server, node, .. } = &harness;
    let add = format!("source add shop --url $READER {FILE}");
    node.run(&add).await?;
    let mut consumer = node.join("shop", &[]).await?;
    let change = format!("ALTER ROLE reader PASSWORD '{CANARY}-2'");
    server.sql(&change).await?;
    let end = "SELECT pg_terminate_backend(pid) FROM pg_stat_replication";
    server.sql(end).await?;
    let diagnostic = node.until_diagnostic("shop", "PGC-S03").await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    fs::write(node.file("password"), format!("{CANARY}-2\n"))?;
    // A running agent keeps the password that it started with, so restart it.
    node.run("source pause shop\nsource resume shop").await?;
    assert_eq!(id(&consumer.next().await?), 1, "nothing was lost");
    let output = [
        format!("{diagnostic:?}"),
        node.run("source show shop -o json").await?.stdout,
        node.run("slot ls -o yaml").await?.stdout,
        node.page("/metrics").await?,
        node.page("/readyz").await?,
    ];
    assert!(!output.concat().contains(CANARY));
    let log = harness.node.stop().await?;
    assert!(!log.contains(CANARY), "{log}");
    assert_eq!(files_with_canary(&harness.node)?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_password_is_refused() -> Result<()> {
    let mut harness = start_harness().await?;
    let reader = format!("reader:{CANARY}@");
    let wrong = harness.link.url("postgres").replace("postgres@", &reader);
    harness.node.set("WRONG", &wrong);
    let rejected = "source add shop --url $WRONG # 3: PGC-S03 … password";
    let rejected = harness.node.run(rejected).await?;
    assert!(!rejected.stderr.contains(CANARY), "{rejected:?}");
    assert_eq!(files_with_canary(&harness.node)?, [""; 0]);
    assert!(!harness.node.log().contains(CANARY));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_changed_password_is_reread_from_its_file() -> Result<()> {
    let harness = start_harness().await?;
    let Harness { server, node, .. } = &harness;
    let add = format!("source add shop --url $READER {FILE}");
    node.run(&add).await?;
    node.until_state("shop", "following").await?;

    let change = format!("ALTER ROLE reader PASSWORD '{CANARY}-2'");
    server.sql(&change).await?;
    let end =
        "SELECT pg_terminate_backend(pid, 5000) FROM pg_stat_activity WHERE usename = 'reader'";
    server.sql(end).await?;
    let diagnostic = node.until_diagnostic("shop", "PGC-S03").await?;
    assert!(diagnostic.next.contains("password"), "{diagnostic:?}");
    assert!(!diagnostic.text.contains(CANARY), "{diagnostic:?}");
    let file = node.file("password");
    fs::remove_file(&file)?;
    let diagnostic = node.until_diagnostic("shop", "PGC-C007").await?;
    assert!(diagnostic.text.contains("password"), "{diagnostic:?}");
    fs::write(&file, format!("{CANARY}-2\n"))?;
    node.until_state("shop", "following").await?;
    server.sql("INSERT INTO t VALUES (1)").await?;
    assert_eq!(harness.logged_ids().await?, [1]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_cannot_send_node_files_or_unrelated_passwords_to_a_server() -> Result<()> {
    let mut harness = start_harness().await?;
    let other = Server::start().await?;
    harness.node.set("OTHER", &other.url("postgres"));
    let node = &harness.node;
    let own = "$FOLDER/data/node.lock";
    fs::write(node.data().join("node.lock"), CANARY)?;
    for options in [
        format!("--url $URL --password file:{own}"),
        "--url $URL --password env:HOME".to_owned(),
        "--url $URL --password file:/etc/hostname".to_owned(),
        format!("--url \"host=/nowhere user=u dbname=d sslcert={own} sslkey={own}\""),
        format!("--url \"host=/nowhere user=u dbname=d passfile={own}\""),
    ] {
        for more in ["--dry-run", ""] {
            let rejected =
                format!("source add shop {options} {more} # 5: PGC-C010 … [node] secrets");
            node.run(&rejected).await?;
        }
    }

    // A source's password is sent only to its own servers. Any other server must prove that it
    // already knows the password.
    let add = format!("source add shop --url $URL {FILE}");
    node.run(&format!("{add}\n{add}")).await?;
    for command in [
        "source set shop --url $OTHER".to_owned(),
        format!("replica add r1 --source shop --url $OTHER {FILE}"),
    ] {
        let rejected = format!("{command} # 3: belongs to other servers … SCRAM");
        node.run(&rejected).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_password_of_a_logical_replica_is_sent_to_no_other_server() -> Result<()> {
    let mut harness = start_harness().await?;
    let other = Server::start().await?;
    harness.node.set("OTHER", &other.url("postgres"));
    let story = format!(
        "source add shop --url $URL
         replica add r1 --source shop --follow --url $OTHER {FILE}
         source add second --url $URL {FILE} # 3: belongs to other servers … SCRAM"
    );
    harness.node.run(&story).await?;
    Ok(())
}

/// A password given in a URL is stored in one file that only the node can read, and nowhere else.
#[tokio::test(flavor = "multi_thread")]
async fn a_password_never_appears_in_state_logs_errors_or_responses() -> Result<()> {
    let mut harness = start_harness().await?;
    let node = &mut harness.node;
    for (name, password) in [
        ("GOOD", format!("{CANARY}-1")),
        ("BAD", format!("{CANARY}-x")),
    ] {
        let reader = format!("reader:{password}@");
        let url = harness.link.url("postgres").replace("postgres@", &reader);
        node.set(name, &url);
    }
    let mut output = String::new();
    for line in [
        "source add bad --url $BAD # 3",
        "source add shop --url $GOOD --dry-run",
        "source add shop --url $GOOD",
        "source add shop --url $GOOD",
        "source add shop --url $GOOD --slot other # 7",
        "source add two --url $GOOD --tables none.* # 3",
        "source show shop -o json",
        "source ls -o wide",
        "slot ls -o yaml",
    ] {
        let ended = node.run(line).await?;
        output.push_str(&(ended.stdout + &ended.stderr));
    }
    assert!(!output.contains(CANARY), "{output}");
    assert_eq!(files_with_canary(node)?, ["secrets/shop"]);

    node.run("source rm shop --yes # drop slot shop_pgcapture")
        .await?;
    let left =
        "SELECT slot_name FROM pg_replication_slots UNION ALL SELECT pubname FROM pg_publication";
    let left = harness.server.sql(left).await?;
    assert!(left.is_empty(), "{left:?}");
    assert_eq!(files_with_canary(node)?, [""; 0]);
    let log = node.stop().await?;
    assert!(!log.contains(CANARY), "{log}");
    Ok(())
}
