//! Compares the encoder with recorded output of Debezium, and records that output.

use std::{
    collections::BTreeSet,
    env, fs,
    path::{Path, PathBuf},
    process::Stdio,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use pgcapture_engine::sink::event::{Body, Event, Operation};
use pgcapture_harness::{Result, Server, ServerSetup, Session};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader, Lines},
    process::{Child, ChildStdout, Command},
    time::timeout,
};

use super::{
    encoding::{encode, encoder},
    facts::{self, Collector, Facts, Record},
    stream,
};
use crate::format::debezium::envelope::DEBEZIUM_VERSION;

const SNAPSHOT_ROW: &str = "INSERT INTO orders VALUES (1, 'first', 12.34)";

/// Placeholder for an entry that is missing from Debezium's or pgcapture's output.
const NONE: &str = "(none)";

const RECORD_TIMEOUT: Duration = Duration::from_secs(120);

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/debezium/{name}"))
}

async fn create_tables(setup: ServerSetup) -> Result<(Server, Session)> {
    let server = setup.setting("timezone", "UTC").start().await?;
    server.sql("CREATE DATABASE shop").await?;
    let session = server.session("shop").await?;
    let tables = fs::read_to_string(fixture("tables.sql"))?;
    for statement in [
        &tables,
        stream::PREPARE[0],
        stream::PREPARE[1],
        SNAPSHOT_ROW,
    ] {
        session.sql(statement).await?;
    }
    Ok((server, session))
}

async fn make_changes(session: &Session) -> Result<()> {
    let changes = fs::read_to_string(fixture("changes.sql"))?;
    session.sql(&changes).await.map(drop)
}

fn our_facts(mut events: Vec<Event>) -> Facts {
    if let Body::Row(snapshot_row) = &mut events[0].body {
        snapshot_row.operation = Operation::Read;
    }
    let (mut whole, mut bare) = (encoder(true), encoder(false));
    let mut collector = Collector::default();
    for event in &events {
        match encode(&mut whole, event) {
            Ok(record) => collector.add(&record, &encode(&mut bare, event).unwrap()),
            Err(reason) => collector.add_rejection(&event.table().unwrap().table, &reason.0),
        }
    }
    collector.facts
}

#[tokio::test]
async fn events_match_debezium_except_for_the_listed_differences() -> Result<()> {
    // The workload has a negative scale, which PostgreSQL 14 does not allow.
    let Some(setup) = Server::setup().with_major(15..)? else {
        return Ok(());
    };
    let (_server, session) = create_tables(setup).await?;
    make_changes(&session).await?;
    let recorded = facts::parse(&fs::read_to_string(fixture("recorded.tsv"))?);
    let differences = facts::parse(&fs::read_to_string(fixture("differences.tsv"))?);
    let text = |facts: &Facts, name: &str| facts.get(name).map_or(NONE, |it| it).to_owned();
    let mut expected = recorded.clone();
    for (name, ours) in differences {
        ensure!(text(&recorded, &name) != ours, "{name} does not differ");
        expected.insert(name, ours);
    }
    for is_binary in [true, false] {
        let ours = our_facts(stream::events(&session, is_binary).await?);
        let names: BTreeSet<_> = ours.keys().chain(expected.keys()).collect();
        let mismatch = |name: &String| {
            let (ours, expected) = (text(&ours, name), text(&expected, name));
            (ours != expected).then(|| format!("-{name}\t{expected}\n+{name}\t{ours}\n"))
        };
        let report: String = names.into_iter().filter_map(mismatch).collect();
        ensure!(report.is_empty(), "binary format: {is_binary}\n{report}");
    }
    Ok(())
}

/// A process of `deploy/peers/DebeziumRecorder.java`.
struct Recorder {
    _process: Child,
    lines: Lines<BufReader<ChildStdout>>,
}

impl Recorder {
    fn start(server: &Server, has_schema: bool) -> Result<Self> {
        let jars = env::var("PGCAPTURE_DEBEZIUM_JARS")
            .context("set PGCAPTURE_DEBEZIUM_JARS as CONTRIBUTING.md describes")?;
        let source = Path::new(env!("CARGO_MANIFEST_DIR"));
        let mut process = Command::new("java")
            .args(["-XX:TieredStopAtLevel=1", "-Duser.timezone=UTC", "-cp"])
            .arg(format!("{jars}/*"))
            .arg(source.join("../../deploy/peers/DebeziumRecorder.java"))
            .args([
                "name=recorder",
                "topic.prefix=shop",
                "connector.class=io.debezium.connector.postgresql.PostgresConnector",
                "offset.storage=org.apache.kafka.connect.storage.MemoryOffsetBackingStore",
                "database.hostname=127.0.0.1",
                "database.user=postgres",
                "database.dbname=shop",
                "plugin.name=pgoutput",
                "publication.name=everything",
                "schema.include.list=public",
                // By default Debezium skips TRUNCATE. Tombstones are not part of the format.
                "skipped.operations=none",
                "tombstones.on.delete=false",
            ])
            .arg(format!("database.port={}", server.port()))
            .arg(format!("slot.name=schema_{has_schema}"))
            .arg(format!("converter.schemas.enable={has_schema}"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()?;
        let lines = BufReader::new(process.stdout.take().unwrap()).lines();
        Ok(Self {
            _process: process,
            lines,
        })
    }

    async fn next(&mut self) -> Result<Record> {
        let line = timeout(RECORD_TIMEOUT, self.lines.next_line()).await??;
        let line = line.context("Debezium has stopped")?;
        let parts: Vec<_> = line.split('\t').collect();
        Ok(Record {
            key: parts[1].to_owned(),
            value: parts[2].to_owned(),
        })
    }
}

#[tokio::test]
#[ignore = "runs Debezium and rewrites the fixture; see CONTRIBUTING.md"]
async fn record_debezium() -> Result<()> {
    let (server, session) = create_tables(Server::setup()).await?;
    let mut whole = Recorder::start(&server, true)?;
    let mut bare = Recorder::start(&server, false)?;
    let mut collector = Collector::default();
    collector.add(&whole.next().await?, &bare.next().await?);
    make_changes(&session).await?;
    // The only message is the last change.
    while !collector.facts.contains_key("/01") {
        collector.add(&whole.next().await?, &bare.next().await?);
    }
    ensure!(
        collector.facts["/01"].contains(DEBEZIUM_VERSION),
        "DEBEZIUM_VERSION is not the version in deploy/peers/pom.xml"
    );
    let mut file = format!(
        "# Output of Debezium {DEBEZIUM_VERSION} on PostgreSQL {}. Do not edit: \
         CONTRIBUTING.md describes how to record it.\n",
        server.major()
    );
    for (name, text) in &collector.facts {
        file += &format!("{name}\t{text}\n");
    }
    Ok(fs::write(fixture("recorded.tsv"), file)?)
}
