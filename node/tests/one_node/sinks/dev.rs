//! `pgcapture dev --sink` needs no configuration, and allows no other directory.

use std::net::SocketAddr;

use pgcapture_harness::{Result, Shell, until};
use rustix::process::Signal;

use crate::{
    PROGRAM,
    support::sinks::{events_in, text},
};

#[tokio::test(flavor = "multi_thread")]
async fn the_sample_shop_is_written_to_files() -> Result<()> {
    let mut shell = Shell::new(PROGRAM)?;
    let start = "dev --port 0 --data $TMPDIR --load orders:50/s --sink file://$FOLDER/lake \
                 --sink-option format=json --sink-option flush_interval=0";
    let mut dev = shell.start(start)?;
    let banner = dev.until_output("pgcapture sink show demo … NOT FOR PRODUCTION");
    let banner = banner.await?;
    let words = banner.split("gRPC").skip(1);
    let mut words = words.filter_map(|rest| rest.split_whitespace().next());
    let address = words.find_map(|word| word.trim_end_matches(',').parse::<SocketAddr>().ok());
    let address = address.expect("an address").to_string();
    shell.set("PGCAPTURE_ENDPOINT", &address);
    for (table, wanted) in [
        ("customers", &["read", "resync"][..]),
        ("orders", &["read", "resync", "insert"]),
    ] {
        until(table, async || {
            let events = events_in(&shell.file("lake/public").join(table));
            let events = events.map_err(|error| format!("{error:#}"))?;
            let has = |op: &str| events.iter().any(|event| event["op"] == op);
            let last = events.last().map(|event| text(&event["op"]));
            let has_all = wanted.iter().all(|op| has(op));
            has_all.then_some(()).ok_or(format!("{last:?}"))
        })
        .await?;
    }
    let commands = "sink show demo # running
                    sink add other --to file://$FOLDER/other # 3: PGC-K02";
    shell.run(commands).await?;
    assert_eq!(dev.terminate(Signal::TERM).await?, Some(0));
    Ok(())
}
