//! Data stored by released versions is intact and usable: sources, change logs, committed positions
//! and dumps.

use std::collections::BTreeSet;

use futures_util::future::try_join_all;
use pgcapture_harness::{Consumer, Message, Node, Result, text, until};
use serde_json::{Value, json};

use super::{
    fixture::{ONE, ReleaseFixture, THREE, contains_all},
    releases::{Release, V0_1, V0_2},
    rolling::until_newest_protocol,
};

/// Pairs of a command whose `ls` output is compared, and the key of that output in `expected.json`.
const LISTS: [(&str, &str); 2] = [("source", "sources"), ("replica", "replicas")];

/// Returns the id of the changed row, or `None` for a gap.
fn id(message: &Message) -> Option<i64> {
    let change = message.message.change.as_ref()?;
    let rows = [&change.new, &change.old];
    let mut fields = rows.into_iter().flatten();
    text(fields.find(|field| field.name == "id")?)?.parse().ok()
}

fn ids(messages: &[Message]) -> Vec<i64> {
    messages.iter().filter_map(id).collect()
}

/// Returns a message's checkpoint. The LSN is 0 for a dumped row.
fn position_of(message: &Message) -> (u64, u32) {
    let checkpoint = message.message.checkpoint.clone().unwrap_or_default();
    (checkpoint.lsn, checkpoint.seq)
}

fn is_dumped(message: &Message) -> bool {
    position_of(message).0 == 0
}

/// Parses checkpoints from `expected.json`.
fn parse_positions(noted: &Value) -> Vec<(u64, u32)> {
    serde_json::from_value(noted.clone()).expect("pairs of numbers")
}

impl ReleaseFixture {
    /// Opens a legacy consumer, which sends only its URI and no parameters.
    async fn legacy_consumer(&self, uri: &str) -> Result<Consumer> {
        let nodes: Vec<&Node> = self.nodes.iter().collect();
        Consumer::of(uri).legacy().open(&nodes).await
    }

    async fn keeps_what_was_set_up(&self) -> Result<()> {
        for (noun, list) in LISTS {
            let before = self.expected[list].as_array().expect("rows");
            until(list, async || {
                let rows = self.node().rows(&format!("{noun} ls")).await;
                let rows = rows.map_err(|error| format!("{error:#}"))?;
                let is_missing = |old: &&Value| !rows.iter().any(|row| contains_all(row, old));
                let missing = before.iter().find(is_missing);
                missing.map_or(Ok(()), |old| Err(format!("{old} is not in {rows:?}")))
            })
            .await?;
        }
        let rows = self.node().rows("consumer ls").await?;
        let low_watermarks = rows.iter().map(|row| {
            let uri = row["uri"].as_str().unwrap_or_default();
            (uri.to_owned(), row["floor"].clone())
        });
        let low_watermarks = Value::Object(low_watermarks.collect());
        let before = &self.expected["consumers"];
        assert!(
            contains_all(&low_watermarks, before),
            "{low_watermarks} {before}"
        );
        let rows = self.node().rows("dump ls").await?;
        for (dump, state) in self.expected["dumps"].as_object().expect("states") {
            let row = rows.iter().find(|row| row["id"] == dump.as_str());
            assert_eq!(row.map(|row| &row["state"]), Some(state), "{dump}");
        }
        Ok(())
    }

    /// On a node that took over a source, the change log starts later, so only the end of the
    /// stream is compared.
    async fn keeps_its_streams(&self) -> Result<()> {
        let is_alone = self.nodes.len() == 1;
        for (stream, before) in self.expected["streams"].as_object().expect("streams") {
            let all = format!("tail {stream} --from earliest --exit-at-end");
            let rows = self.node().rows(&all).await?;
            let before = before.as_array().expect("entries");
            let is_cut = !is_alone && rows.len() < before.len();
            let from = if is_cut { before.len() - rows.len() } else { 0 };
            assert!(is_cut || rows.len() == before.len(), "{stream}: {rows:?}");
            for (now, before) in rows.iter().zip(&before[from..]) {
                let mut before = before.clone();
                // The format of range values has since changed to match PostgreSQL's.
                if let Some(row) = before.get_mut("new").and_then(Value::as_object_mut) {
                    row.remove("span");
                }
                assert!(
                    contains_all(now, &before),
                    "{stream}: {now}, before {before}"
                );
            }
        }
        Ok(())
    }

    /// Checks that two sources deliver new rows, and that accepted gaps and acknowledgements from
    /// before the upgrade still apply.
    async fn resumes_capture(&self) -> Result<()> {
        let behind = self.legacy_consumer("shopping/behind").await?;
        let never = self.legacy_consumer("shopping/never").await?;
        let current = self.legacy_consumer("shopping").await?;
        let reader = Consumer::of("lost/reader").legacy().parameter("Gaps", true);
        let reader = reader.open(&self.nodes.iter().collect::<Vec<_>>()).await?;
        let rows = "INSERT INTO item (id, label) SELECT i, 'new' FROM generate_series(50001, 50100) i; \
                    UPDATE item SET label = 'newer' WHERE id = 50001; INSERT INTO part VALUES (50001, 'eu')";
        self.server.session("shop").await?.sql(rows).await?;
        let row = "INSERT INTO entry VALUES (300, 'new')";
        self.server.session("lost").await?.sql(row).await?;
        let new: Vec<i64> = (50_001..=50_100).chain([50_001, 50_001]).collect();
        for (consumer, before) in [
            (&behind, parse_positions(&self.expected["behind"])),
            (&never, parse_positions(&self.expected["never"])),
            (&current, Vec::new()),
        ] {
            let count = before.len() + new.len();
            let got = consumer.until("all outstanding changes", |got| {
                (got.len() >= count).then(|| got.to_vec())
            });
            let got = got.await?;
            let (old, now) = got.split_at(before.len());
            let old: BTreeSet<_> = old.iter().map(position_of).collect();
            assert_eq!(old, before.into_iter().collect());
            assert_eq!(ids(now), new);
            assert!(now.iter().map(position_of).is_sorted(), "{now:?}");
        }
        let got = reader.until("the newest row", |got| {
            let is_last = got.last().and_then(id) == Some(300);
            is_last.then(|| got.to_vec())
        });
        let words = got.await?;
        let mut words: Vec<Value> = words
            .iter()
            .map(|message| id(message).map_or_else(|| json!("gap"), |id| json!(id)))
            .collect();
        // A gap produces two messages, for its start and its end.
        words.dedup();
        let mut wanted = self.expected["lost"].as_array().expect("words").clone();
        wanted.push(json!(300));
        assert_eq!(
            words, wanted,
            "the gap is delivered at the position where it was accepted"
        );
        // The consumer may not have acknowledged everything that it has received yet.
        let is_done = |status: &Value| status["unacked"] == 0;
        self.node().until("consumer show shopping", is_done).await?;
        Ok(())
    }

    async fn finishes_its_dumps(&self) -> Result<()> {
        let half = self.expected["half"].as_str().expect("an id");
        let dumped = self.legacy_consumer("shopping/dumped").await?;
        self.finished(half).await?;
        let got = dumped.received().into_iter().filter(is_dumped);
        let mut rows = ids(&got.collect::<Vec<_>>());
        let before = self.expected["half_ids"].as_array().expect("ids");
        rows.extend(before.iter().filter_map(Value::as_i64));
        rows.sort_unstable();
        let shop = self.server.session("shop").await?;
        let total: i64 = shop.value("SELECT count(*) FROM big").await?.parse()?;
        let missing = (1..=total).filter(|id| rows.binary_search(id).is_err());
        let repeated = rows.windows(2).filter(|pair| pair[0] == pair[1]);
        assert!(
            rows.iter().copied().eq(1..=total),
            "expected each row once: {} missing, {} repeated",
            missing.count(),
            repeated.count()
        );
        let paused = self.expected["dumps"].as_object().into_iter().flatten();
        let paused = paused.into_iter().find(|(_, state)| **state == "paused");
        let (paused, _) = paused.expect("one");
        self.node().run(&format!("dump resume {paused}")).await?;
        self.dumps_pages("bank/ledger", 1, 2).await?;
        self.dumps_pages("bank/scheduled", 0, 1).await
    }

    /// Waits until a consumer has received each row on these pages exactly once.
    async fn dumps_pages(&self, uri: &str, first: u32, last: u32) -> Result<()> {
        let consumer = Consumer::of(uri).legacy();
        let consumer = if uri.ends_with("ledger") {
            consumer
                .parameter("Mode", "ordered")
                .parameter("Boundaries", true)
        } else {
            consumer
        };
        let consumer = consumer
            .open(&self.nodes.iter().collect::<Vec<_>>())
            .await?;
        let rows = format!(
            "SELECT id FROM account WHERE (ctid::text::point)[0] BETWEEN {first} AND {last} ORDER BY id"
        );
        let rows = self.server.session("bank").await?.sql(&rows).await?;
        let rows = rows.into_iter().flatten().flatten();
        let rows: Vec<i64> = rows.filter_map(|id| id.parse().ok()).collect();
        let got = consumer.until("the rows of a dump", |got| {
            let got: Vec<Message> = got.iter().filter(|it| is_dumped(it)).cloned().collect();
            let ids = ids(&got);
            (ids.len() >= rows.len()).then_some(ids)
        });
        let mut got = got.await?;
        got.sort_unstable();
        assert_eq!(got, rows, "{uri}");
        Ok(())
    }

    /// `near` was up to date. `far` was paused before some rows and DDL, which exist only in the
    /// change log.
    async fn keeps_its_logical_replicas(&self) -> Result<()> {
        let rows = async |database: &str| {
            let session = self.server.session(database).await?;
            session.sql("SELECT c::text FROM crate c ORDER BY id").await
        };
        assert_ne!(rows("depot_far").await?, rows("depot").await?);
        self.node().run("replica resume far").await?;
        let change =
            "ALTER TABLE crate ADD shelf text; UPDATE crate SET shelf = 'new' WHERE id < 10";
        self.server.session("depot").await?.sql(change).await?;
        let wanted = rows("depot").await?;
        for name in ["near", "far"] {
            until("the replica to have every row", async || {
                let got = rows(&format!("depot_{name}")).await;
                let got = got.map_err(|error| format!("{error:#}"))?;
                let is_equal = got == wanted;
                is_equal.then_some(()).ok_or(format!("{name} differs"))
            })
            .await?;
            self.node().run(&format!("replica verify {name}")).await?;
            let status = self.node().json(&format!("replica show {name}")).await?;
            assert_eq!(status["follower"]["conflicts"], 0, "{status}");
        }
        Ok(())
    }

    async fn starts_on_what_it_wrote(&mut self) -> Result<()> {
        try_join_all(self.nodes.iter_mut().map(Node::stop)).await?;
        try_join_all(self.nodes.iter_mut().map(Node::start_again)).await?;
        let current = self.legacy_consumer("shopping").await?;
        let row = "INSERT INTO item (id, label) VALUES (60001, 'last')";
        self.server.session("shop").await?.sql(row).await?;
        let first = current.until("the next row", |got| got.first().and_then(id));
        assert_eq!(first.await?, 60_001, "nothing is delivered twice");
        Ok(())
    }

    async fn check(mut self) -> Result<()> {
        self.caught_up(&["shop", "bank", "lost"]).await?;
        // Until the newest protocol version is committed, a node that took over a source knows only its own change log.
        until_newest_protocol(self.node()).await?;
        self.keeps_what_was_set_up().await?;
        self.keeps_its_streams().await?;
        if self.expected["streams"].get("depot").is_some() {
            self.keeps_its_logical_replicas().await?;
        }
        self.resumes_capture().await?;
        self.finishes_its_dumps().await?;
        self.node().run("source resume still").await?;
        self.caught_up(&["still"]).await?;
        self.starts_on_what_it_wrote().await
    }
}

async fn check(release: Release, set: &str, nodes: &[(&str, u16, u16)]) -> Result<()> {
    match ReleaseFixture::start(release, set, nodes).await? {
        Some(fixture) => fixture.check().await,
        None => Ok(()),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_0_1_opens_with_all_its_state() -> Result<()> {
    check(V0_1, "one", &ONE).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_0_1_opens_with_all_its_state() -> Result<()> {
    check(V0_1, "three", &THREE).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_of_0_2_opens_with_all_its_state() -> Result<()> {
    check(V0_2, "one", &ONE).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_of_0_2_opens_with_all_its_state() -> Result<()> {
    check(V0_2, "three", &THREE).await
}
