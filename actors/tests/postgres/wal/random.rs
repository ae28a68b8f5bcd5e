//! Tests of the WAL reader with random schemas and workloads. Set `PGCAPTURE_SEEDS=100..9000` to
//! run other seeds, which takes hours.

use pgcapture_engine::decode::wal::FallbackReason;
use pgcapture_harness::{Result, Session};
use rand::{
    RngExt as _, SeedableRng as _,
    rngs::StdRng,
    seq::{IndexedRandom as _, SliceRandom as _},
};

use super::harness::{Harness, seeds};

const TABLES: usize = 3;
const SESSIONS: usize = 3;
const STEPS: usize = 250;

/// Defines types and value generators. `s()` returns text of any length: short, compressed inline,
/// compressed and TOASTed, or incompressible.
const SETUP: &str = r"CREATE TYPE mood AS ENUM ('sad', 'é'); CREATE DOMAIN moods AS mood[];
    CREATE TYPE thing AS (a int2, gone text, t text, m moods, f float8); ALTER TYPE thing DROP ATTRIBUTE gone;
    CREATE TYPE textrange AS RANGE (subtype = text);
    CREATE FUNCTION n(top int) RETURNS int LANGUAGE sql AS 'SELECT floor(random() * top)::int';
    CREATE FUNCTION d() RETURNS numeric LANGUAGE sql AS 'SELECT round((random() - 0.5)::numeric * 10::numeric ^ (n(40) - 12), n(9) * n(12))';
    CREATE FUNCTION s() RETURNS text LANGUAGE sql AS $$
        SELECT repeat(coalesce(string_agg(substr(md5(random()::text), n(32)) || chr(1 + n(300)), ''), ''), (ARRAY[1, 1, 1, 2, 40])[1 + n(5)])
        FROM generate_series(1, (ARRAY[0, 1, 1, 1, 1, 2, 2, 7, 7, 200])[1 + n(10)]) $$;
    SELECT pg_replication_origin_create('elsewhere'); CREATE PUBLICATION p";

/// Column types, each with an expression that generates a value.
const TYPES: [(&str, &str); 19] = [
    ("bool", "n(2) = 0"),
    ("int2", "n(999)"),
    ("int8", "n(999999)"),
    ("uuid", "md5(n(99)::text)::uuid"),
    ("timetz", "'01:02+03'::timetz"),
    ("numeric", "d()"),
    ("text", "s()"),
    ("text", "s() || s()"),
    ("text[]", "ARRAY[[s(), nullif(s(), '')], [s(), 'x']]"),
    (
        "macaddr[]",
        "array_fill('1:2:3:4:5:6'::macaddr, ARRAY[n(999)], ARRAY[-n(9)])",
    ),
    (
        "jsonb",
        "jsonb_build_object(left(s(), 9), ARRAY[d(), NULL], 'b', n(2) = 0, 'deep', (s(), d()))",
    ),
    (
        "jsonb",
        "(SELECT jsonb_object_agg(k, d()) FROM generate_series(1, n(80)) k)",
    ),
    ("moods", "ARRAY['é', 'sad']::moods"),
    ("thing", "(n(9), s(), '{é}', nullif(n(2), 0))::thing"),
    ("thing[]", "ARRAY[(NULL, s(), NULL, 1)::thing, NULL]"),
    (
        "textmultirange",
        "textmultirange(textrange(NULL, 'a' || s()), textrange('b' || s(), 'c' || s()))",
    ),
    (
        "int8multirange",
        "(SELECT range_agg(int8range(k * 9, k * 9 + n(9))) FROM generate_series(1, n(12)) k)",
    ),
    ("numrange", "numrange(-abs(d()), abs(d()), '[]')"),
    (
        "tsvector",
        "to_tsvector('simple', left(s(), 900)) || 'bare'",
    ),
];

struct Workload {
    random: StdRng,
    major: u32,
    /// Value expressions for the columns `c0`, `c1`, ... of the tables `w.t0`, `w.t1`, ...
    tables: Vec<Vec<&'static str>>,
}

impl Workload {
    fn pick<T: Copy>(&mut self, among: &[T]) -> T {
        *among.choose(&mut self.random).unwrap()
    }

    fn schema(&mut self) -> String {
        let tables: String = (0..TABLES)
            .map(|table| self.table(&format!("w.t{table}")))
            .collect();
        let members = match self.random.random_range(0..4) {
            0 => "ALL TABLES",
            1 if self.major >= 15 => "TABLES IN SCHEMA w",
            2 if self.major >= 15 => "TABLE w.t0, w.t1, w.listed (id, sent)",
            _ => "TABLE w.t0, w.t1",
        };
        let (operations, via_root) = (
            self.pick(&["insert,update,delete", "insert,update,delete", "update"]),
            self.pick(&[true, false]),
        );
        let generated = if self.major >= 18 {
            self.pick(&["", ", publish_generated_columns = stored"])
        } else {
            ""
        };
        format!(
            "DROP PUBLICATION p; DROP SCHEMA IF EXISTS w CASCADE; CREATE SCHEMA w; {tables}
             CREATE TABLE w.listed (id serial PRIMARY KEY, kept text DEFAULT s(), sent text DEFAULT s(), twice int GENERATED ALWAYS AS (2 * id) STORED);
             CREATE PUBLICATION p FOR {members} WITH (publish = '{operations}', publish_via_partition_root = {via_root}{generated})"
        )
    }

    fn table(&mut self, name: &str) -> String {
        let types: Vec<_> = (0..self.random.random_range(1..11))
            .map(|_| self.pick(&TYPES))
            .collect();
        self.tables
            .push(types.iter().map(|(_, value)| *value).collect());
        let mut columns: Vec<_> = types
            .iter()
            .enumerate()
            .map(|(at, (of, _))| format!("c{at} {of}"))
            .collect();
        columns.extend(
            ["id int PRIMARY KEY", "gone int8", "note text DEFAULT s()"].map(str::to_owned),
        );
        let [own, other] = [(); 2].map(|()| {
            columns.shuffle(&mut self.random);
            columns.join(", ")
        });
        let identity = self.pick(&["DEFAULT", "FULL"]);
        let made = match self.random.random_range(0..3) {
            0 => format!(
                "PARTITION BY RANGE (id); CREATE TABLE {name}_a PARTITION OF {name} DEFAULT; CREATE TABLE {name}_b ({other});
                 ALTER TABLE {name} ATTACH PARTITION {name}_b FOR VALUES FROM (0) TO (50); ALTER TABLE {name}_b REPLICA IDENTITY {identity}"
            ),
            _ => String::new(),
        };
        format!(
            "CREATE TABLE {name} ({own}) {made}; INSERT INTO {name} (id, gone) SELECT i, i FROM generate_series(0, 99, 4) i;
             ALTER TABLE {name} DROP gone, ADD late numeric DEFAULT 1.50, REPLICA IDENTITY {identity};"
        )
    }

    /// Returns a statement that touches only this session's rows, so that sessions never block each
    /// other.
    fn statement(&mut self, session: usize, step: usize) -> String {
        let table = self.random.random_range(0..TABLES);
        let (name, values) = (format!("w.t{table}"), self.tables[table].clone());
        let first = self.random.random_range(0..40) * SESSIONS + session;
        let ids = format!("generate_series({first}, {first} + 12, {SESSIONS})");
        let some = format!("WHERE id IN (SELECT {ids})");
        let column = self.random.random_range(0..values.len());
        let columns: String = (0..values.len()).map(|at| format!(", c{at}")).collect();
        let all: String = values
            .iter()
            .map(|it| format!(", CASE WHEN n(5) > 0 THEN {it} END"))
            .collect();
        let new = (step + 1) * 3_000;
        match self.random.random_range(0..12) {
            0..=2 => format!(
                "INSERT INTO {name} (id{columns}) SELECT i{all} FROM {ids} i ON CONFLICT (id) DO UPDATE SET note = s()"
            ),
            3..=5 => format!("UPDATE {name} SET c{column} = {} {some}", values[column]),
            6 => format!("UPDATE {name} SET id = id + {new} {some}"),
            7 => format!("DELETE FROM {name} {some}"),
            8 => format!(
                "COPY w.t{table} (id, note) FROM PROGRAM 'for i in $(seq {new} {}); do echo $i,$(seq $((i % 3 * 900))); done' CSV",
                new + 8
            ),
            9 => format!(
                "SELECT pg_logical_emit_message({}, 'é', s())",
                self.pick(&[true, false])
            ),
            10 => "INSERT INTO w.listed DEFAULT VALUES".to_owned(),
            _ => format!("SELECT FROM {name} {some} FOR UPDATE"),
        }
    }

    /// `depth` is the nesting level: the open transaction plus its savepoints.
    async fn step(&mut self, session: &Session, depth: &mut u32, statement: &str) -> Result<()> {
        let (sql, then) = match (self.random.random_range(0..40), *depth) {
            (0..=19, 0) => ("BEGIN", 1),
            (20, 0) => ("CHECKPOINT", 0),
            (21, 0) => ("VACUUM w.t0", 0),
            (0..=4, _) => ("SAVEPOINT s", *depth + 1),
            (5..=6, 2..) => ("RELEASE s", *depth - 1),
            (7..=8, 2..) => ("ROLLBACK TO s", *depth),
            (9..=11, _) => ("COMMIT", 0),
            (12, _) => ("ROLLBACK", 0),
            (13..=14, _) => {
                session.sql("PREPARE TRANSACTION 'x'").await?;
                (
                    self.pick(&["COMMIT PREPARED 'x'", "ROLLBACK PREPARED 'x'"]),
                    0,
                )
            }
            _ => (statement, *depth),
        };
        *depth = then;
        session.sql(sql).await.map(drop)
    }
}

async fn run(both: &mut Harness, sessions: &[Session], seed: u64) -> Result<usize> {
    let mut workload = Workload {
        random: StdRng::seed_from_u64(seed),
        major: both.server.major(),
        tables: Vec::new(),
    };
    both.sql(&workload.schema()).await?;
    both.settle().await?;
    both.buffer_bytes_max = workload.pick(&[40_000, usize::MAX]);
    both.spills = !seed.is_multiple_of(3);
    for session in sessions {
        session
            .sql(&format!(
                "SELECT setseed({})",
                workload.random.random::<f64>()
            ))
            .await?;
    }
    let (mut depths, mut messages) = ([0; SESSIONS], 0);
    for step in 1..=STEPS {
        let at = workload.random.random_range(0..SESSIONS);
        let statement = workload.statement(at, step);
        workload
            .step(&sessions[at], &mut depths[at], &statement)
            .await?;
        if step == STEPS {
            both.sql("SELECT pg_switch_wal()").await?;
            for session in sessions {
                session.sql("COMMIT").await?;
            }
        }
        // The second reader starts while transactions are open.
        if step % (STEPS / 2) == 0 {
            let found = both.compare().await?;
            anyhow::ensure!(
                found
                    .fallbacks
                    .iter()
                    .all(|it| *it == FallbackReason::Order),
                "{found:?}"
            );
            messages += found.messages;
        }
    }
    Ok(messages)
}

#[tokio::test]
async fn random_workloads_are_read_as_pgoutput_reads_them_on_each_major() -> Result<()> {
    let mut both = Harness::start(SETUP).await?;
    let mut sessions = Vec::new();
    let session_settings: [&str; SESSIONS] = [
        "SELECT",
        "SELECT set_config(name, 'lz4', false) FROM pg_settings WHERE name = 'default_toast_compression' AND 'lz4' = ANY (enumvals)",
        "SELECT pg_replication_origin_session_setup('elsewhere'), pg_replication_origin_xact_setup('1/1', '2001-02-03')",
    ];
    for setting in session_settings {
        let session = both.server.session("postgres").await?;
        session.sql(setting).await?;
        sessions.push(session);
    }
    let mut messages = 0;
    for seed in seeds()? {
        messages += run(&mut both, &sessions, seed)
            .await
            .map_err(|error| error.context(format!("seed {seed}")))?;
    }
    eprintln!("{messages} equal messages");
    assert!(messages > 0);
    Ok(())
}
