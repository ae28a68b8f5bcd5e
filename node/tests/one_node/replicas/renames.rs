//! A replica replays a statement with the names that it had on the source, although a concurrent rename committed first.

use pgcapture_harness::{Result, skip};

use super::pair::Pair;

const TYPES: &str = "CREATE TABLE done (id int PRIMARY KEY); CREATE TYPE a AS ENUM ('a'); CREATE TYPE b AS ENUM ('b')";
const SWAP: &str = "ALTER TYPE a RENAME TO old; ALTER TYPE b RENAME TO a";
/// Fails a rename that waits for the transaction that it is meant to overtake.
const NEVER_HANG: &str = "SET LOCAL lock_timeout = '1min'";

/// Runs each statement in a transaction that commits after its renames, and then compares the schemas.
async fn overtake(pair: &Pair, races: &[(&str, &str)]) -> Result<()> {
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let slow = source.session("postgres").await?;
    for (statement, renames) in races {
        slow.sql(&format!("BEGIN; {statement}")).await?;
        source.sql(&format!("{NEVER_HANG}; {renames}")).await?;
        slow.sql("COMMIT").await?;
    }
    pair.until_applied().await?;
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_is_replayed_after_a_rename_that_has_overtaken_it() -> Result<()> {
    let schema = "CREATE TABLE done (id int PRIMARY KEY); CREATE TYPE e0 AS ENUM ('a'); CREATE SCHEMA r; \
         CREATE TABLE t (id int PRIMARY KEY, e e0); CREATE TYPE other AS ENUM (); CREATE SEQUENCE q";
    let races = [
        ("ALTER TYPE e0 ADD VALUE 'b'", "ALTER TYPE e0 RENAME TO e1"),
        // The statement's text does not name the type. Only its recorded schema fingerprint does.
        ("CREATE TABLE u (LIKE t)", "ALTER TYPE e1 RENAME TO e3"),
        // The names still exist, but have changed places.
        (
            "CREATE TABLE w (e e3 DEFAULT 'a' CHECK (e <> 'b'))",
            "ALTER TYPE e3 RENAME VALUE 'a' TO 'x'; ALTER TYPE e3 RENAME VALUE 'b' TO 'a'; ALTER TYPE e3 RENAME VALUE 'x' TO 'b'",
        ),
        (
            "CREATE TABLE x (e e3)",
            "ALTER TYPE e3 RENAME TO e4; ALTER TYPE other RENAME TO e3",
        ),
        // New objects have taken the names.
        (
            "CREATE TABLE y (e e4 DEFAULT 'a')",
            "ALTER TYPE e4 RENAME VALUE 'a' TO 'it''s'; ALTER TYPE e4 ADD VALUE 'a'; ALTER TYPE e4 RENAME TO e5; CREATE TYPE e4 AS ENUM ()",
        ),
        (
            "CREATE VIEW named AS SELECT 't_pkey'::regclass AS i",
            "ALTER INDEX t_pkey RENAME TO t_key; CREATE INDEX t_pkey ON t (e)",
        ),
        // The move cannot be undone, because the new table has an index of the same name. The statement does not use the table.
        (
            "CREATE TABLE unrelated (done int)",
            "ALTER TABLE done SET SCHEMA r; CREATE TABLE done (id int PRIMARY KEY)",
        ),
        // The renamed objects are gone, and the statements have nothing to do with them.
        (
            "CREATE TABLE columns (q int)",
            "ALTER SEQUENCE IF EXISTS q RENAME TO q3; CREATE SEQUENCE q; DROP SEQUENCE q3",
        ),
        (
            "CREATE TABLE z (e e5)",
            "ALTER TYPE e4 RENAME TO gone; CREATE TYPE e4 AS ENUM (); DROP TYPE gone",
        ),
    ];
    overtake(&Pair::of(schema, "").await?, &races).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_is_replayed_after_a_rename_of_an_object_that_it_has_not_locked_on_each_major()
-> Result<()> {
    let schema = "CREATE TABLE done (id int PRIMARY KEY); CREATE TYPE e AS ENUM ('a'); CREATE SCHEMA s; \
         CREATE FUNCTION f(e) RETURNS int RETURN 1; CREATE SEQUENCE q; CREATE TABLE pair (id int); \
         CREATE TEXT SEARCH CONFIGURATION words (COPY = simple)";
    let pair = Pair::of(schema, "").await?;
    if pair.locks_used_objects().await? {
        return skip("in this minor version, these renames wait for the statement");
    }
    let races = [
        (
            "CREATE TABLE s.v (id int DEFAULT f('a'))",
            "ALTER FUNCTION f(e) RENAME TO g; ALTER TYPE e RENAME TO e2; ALTER SCHEMA s RENAME TO r",
        ),
        // New objects have taken the names.
        (
            "CREATE TABLE numbered (id int DEFAULT nextval('q'), p pair)",
            "ALTER TABLE q RENAME TO q2; CREATE SEQUENCE q; ALTER TABLE pair RENAME TO pair2; CREATE TABLE pair (id int)",
        ),
        (
            "CREATE VIEW named AS SELECT 'words'::regconfig AS c",
            "ALTER TEXT SEARCH CONFIGURATION words RENAME TO terms; CREATE TEXT SEARCH CONFIGURATION words (COPY = simple)",
        ),
    ];
    overtake(&pair, &races).await
}

#[tokio::test(flavor = "multi_thread")]
async fn ddl_is_replayed_after_a_move_that_has_overtaken_it_on_each_major() -> Result<()> {
    let (new_type, new_function) = (
        "CREATE TYPE a AS ENUM ('a')",
        "CREATE FUNCTION f(int) RETURNS int RETURN 1",
    );
    let type_move = format!("{NEVER_HANG}; ALTER TYPE a SET SCHEMA archive; {new_type}");
    let other_moves = format!(
        "ALTER FUNCTION public.f(int) SET SCHEMA archive; {new_function}; ALTER TABLE numbered SET SCHEMA archive"
    );
    for options in ["--whole-schema", ""] {
        let schema = format!(
            "CREATE TABLE done (id int PRIMARY KEY); CREATE SCHEMA archive; {new_type}; {new_function}; \
             CREATE TABLE numbered (id int PRIMARY KEY DEFAULT f(1), a a); CREATE SEQUENCE q OWNED BY numbered.id"
        );
        let pair = Pair::of(&schema, "").await?;
        let others_wait = pair.locks_used_objects().await?;
        pair.follow(options).await?;
        let source = &pair.harness.server;
        let slow = source.session("postgres").await?;
        slow.sql("BEGIN; CREATE TABLE t (id int PRIMARY KEY DEFAULT f(1) + nextval('q'), v a)")
            .await?;
        source.sql(&type_move).await?;
        if others_wait {
            slow.sql(&format!("COMMIT; {other_moves}")).await?;
        } else {
            source.sql(&format!("{NEVER_HANG}; {other_moves}")).await?;
            slow.sql("COMMIT").await?;
        }
        pair.until_applied().await?;
        let columns = "SELECT string_agg(coalesce(column_default, udt_schema), ', ' ORDER BY ordinal_position) \
             FROM information_schema.columns WHERE table_name = 't'";
        assert_eq!(
            pair.replica.value(columns).await?,
            "(archive.f(1) + nextval('archive.q'::regclass)), archive",
            "{options}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_that_commits_while_the_statement_waits_is_undone() -> Result<()> {
    let schema = format!("{TYPES}; CREATE SCHEMA s; CREATE TYPE s.a AS ENUM ()");
    let pair = Pair::of(&schema, "").await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let (slow, swapping) = (
        source.session("postgres").await?,
        source.session("postgres").await?,
    );
    swapping.sql("BEGIN; LOCK done").await?;
    // The column gets its type before the foreign key waits for the lock.
    let create = slow.sql("CREATE TABLE t (v a, id int REFERENCES done)");
    let swap = async {
        let waiting =
            "SELECT count(*) FROM pg_locks WHERE NOT granted AND mode = 'ShareRowExclusiveLock'";
        source.until(waiting, "1").await?;
        swapping.sql(&format!("{SWAP}; COMMIT")).await
    };
    tokio::try_join!(create, swap)?;
    pair.until_applied().await?;
    let column = "SELECT udt_name FROM information_schema.columns WHERE column_name = 'v'";
    assert_eq!(pair.replica.value(column).await?, "old");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rename_is_undone_after_the_applier_has_restarted() -> Result<()> {
    for options in ["--whole-schema", ""] {
        let schema = format!("{TYPES}; CREATE TABLE uses (id int PRIMARY KEY, a a, b b)");
        let pair = Pair::of(&schema, "").await?;
        pair.follow(options).await?;
        let (source, node) = (&pair.harness.server, &pair.harness.node);
        let slow = source.session("postgres").await?;
        slow.sql("BEGIN; CREATE TABLE t (id int PRIMARY KEY, v a)")
            .await?;
        source.sql(SWAP).await?;
        pair.until_applied().await?;
        node.run("replica pause r1").await?;
        pair.until("paused", "").await?;
        node.run("replica resume r1").await?;
        slow.sql("COMMIT").await?;
        pair.until_applied().await?;
        let column = "SELECT udt_name FROM information_schema.columns WHERE column_name = 'v'";
        assert_eq!(pair.replica.value(column).await?, "old", "{options}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replica_halts_if_it_cannot_undo_a_rename_that_the_statement_depends_on() -> Result<()> {
    let role = "CREATE ROLE app";
    let schema = format!(
        "{role}; {TYPES}; GRANT CREATE ON SCHEMA public TO app; ALTER TYPE a OWNER TO app; ALTER TYPE b OWNER TO app"
    );
    let pair = Pair::of(&schema, "").await?;
    pair.replica.sql(role).await?;
    pair.follow("--whole-schema").await?;
    let source = &pair.harness.server;
    let (unrelated, slow) = (
        source.session("postgres").await?,
        source.session("postgres").await?,
    );
    unrelated.sql("BEGIN; CREATE TABLE u (id int)").await?;
    slow.sql("BEGIN; CREATE TABLE t (v a)").await?;
    let renames = "SET ROLE app; ALTER TYPE a RENAME TO old; CREATE TYPE a AS ENUM (); RESET ROLE; \
         ALTER TYPE old OWNER TO postgres";
    source.sql(renames).await?;
    unrelated.sql("COMMIT").await?;
    pair.until_applied().await?;
    slow.sql("COMMIT").await?;
    pair.until("halted", "cannot undo `ALTER TYPE a RENAME TO old`")
        .await?;

    pair.replica.sql("CREATE TABLE t (v old)").await?;
    pair.harness.node.run("replica skip r1").await?;
    pair.until_applied().await?;
    assert_eq!(pair.schema_differences().await?, [""; 0]);
    Ok(())
}
