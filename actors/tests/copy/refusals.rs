//! Tests of the checks that reject a target database for an initial copy, and of their messages.

use pgcapture_actors::postgres::copy::preflight;
use pgcapture_engine::codes::{apply, initial_copy as codes};
use pgcapture_harness::Server;

use super::world::{Harness, rows, scope, until_unlocked};
use crate::support::server::{Address as _, Sql as _};

const SCHEMA: &str = "CREATE TABLE orders (id int PRIMARY KEY); CREATE TABLE lines (id int PRIMARY KEY); \
     INSERT INTO orders VALUES (1); CREATE PUBLICATION p FOR TABLE orders, lines";

/// Returns the error code and message of each failed preflight check.
async fn failed_checks(server: &Server, replica: &str) -> Vec<(&'static str, String)> {
    until_unlocked(server).await;
    let found = preflight(&server.config("shop"), &server.config(replica), &scope()).await;
    let found = found.unwrap().into_iter();
    let failed = found.filter_map(|it| Some((it.error_code?.code, it.text)));
    failed.collect()
}

#[tokio::test]
async fn a_preexisting_table_is_never_written() {
    let harness = Harness::start(SCHEMA).await;
    let mut replica = harness.replica("r").await;
    let theirs = "CREATE TABLE lines (id int); INSERT INTO lines VALUES (7)";
    replica.run(theirs).await;
    let rejected = failed_checks(&harness.server, "r").await;
    let [(code, text)] = &rejected[..] else {
        panic!("{rejected:?}");
    };
    assert_eq!(*code, codes::NOT_EMPTY.code);
    assert!(text.contains("lines") && !text.contains("orders"), "{text}");
    let error = harness.copy("r").await.unwrap_err();
    assert_eq!(error.error_code().code, codes::NOT_EMPTY.code, "{error}");
    assert_eq!(rows(&mut replica, "lines").await, ["(7)"]);
}

#[tokio::test]
async fn an_unusable_target_is_rejected_before_the_copy_starts() {
    let mut harness = Harness::start(SCHEMA).await;
    assert_eq!(
        failed_checks(&harness.server, "shop").await[0].0,
        codes::SAME_DATABASE.code
    );
    let latin = "CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0";
    harness.shop.run(latin).await;
    assert_eq!(
        failed_checks(&harness.server, "latin").await[0].0,
        codes::ENCODING.code
    );
    let _replica = harness.replica("r").await;
    assert!(failed_checks(&harness.server, "r").await.is_empty());
    harness.copy("r").await.unwrap();
    let again = failed_checks(&harness.server, "r").await;
    assert_eq!(
        again[0].0,
        codes::NOT_EMPTY.code,
        "a copy that is finished is not made again"
    );
    let weak = "CREATE ROLE weak LOGIN; GRANT CREATE ON DATABASE latin TO weak";
    harness.shop.run(weak).await;
    let _other = harness.replica("other").await;
    let weak = harness.server.config_as("weak", "other");
    let found = preflight(&harness.server.config("shop"), &weak, &scope()).await;
    let found = found.unwrap().into_iter();
    let found: Vec<_> = found.filter_map(|it| Some(it.error_code?.code)).collect();
    assert!(found.contains(&codes::NOT_WRITABLE.code), "{found:?}");
    assert!(found.contains(&apply::NO_PRIVILEGE.code), "{found:?}");
    harness.shop.run("DROP PUBLICATION p").await;
    let rejected = failed_checks(&harness.server, "r").await;
    assert_eq!(rejected[0].0, codes::NOTHING_TO_COPY.code);
}

#[tokio::test]
async fn rows_that_are_partitioned_by_the_hash_of_an_enum_are_rejected() {
    let schema = "CREATE TYPE e AS ENUM ('a'); CREATE TABLE h (k e) PARTITION BY HASH (k); \
         CREATE TABLE h0 PARTITION OF h FOR VALUES WITH (MODULUS 1, REMAINDER 0); INSERT INTO h VALUES ('a'); \
         CREATE PUBLICATION p FOR TABLE h";
    let harness = Harness::start(schema).await;
    harness.replica("r").await;
    let failed = failed_checks(&harness.server, "r").await;
    assert!(
        matches!(&failed[..], [("PGC-I26", text)] if text.ends_with("public.h")),
        "{failed:?}"
    );
}

/// Creates a function that fails with the name of the role that runs it.
fn planted(signature: &str) -> String {
    format!(
        "CREATE FUNCTION public.{signature} IMMUTABLE LANGUAGE plpgsql AS $$ BEGIN RAISE 'ran as %', current_user; END $$"
    )
}

const AS_OWNER: &str = "CREATE ROLE own; ALTER DATABASE r OWNER TO own; SET ROLE own";

#[tokio::test]
async fn another_roles_function_cannot_replace_that_of_an_extension() {
    let schema = "CREATE EXTENSION pgcrypto SCHEMA public; CREATE PUBLICATION p FOR ALL TABLES; \
         CREATE TABLE t (id int PRIMARY KEY, h bytea GENERATED ALWAYS AS (public.digest('x'::text, 'sha256')) STORED)";
    let harness = Harness::start(schema).await;
    let mut replica = harness.replica("r").await;
    let digest = planted("digest(text, text) RETURNS bytea");
    replica
        .run(&format!(
            "{AS_OWNER}; CREATE SCHEMA other; CREATE EXTENSION pgcrypto SCHEMA other; {digest}"
        ))
        .await;
    let error = harness.copy("r").await.unwrap_err();
    assert_eq!(error.error_code().code, codes::NOT_EMPTY.code, "{error}");
    assert!(error.to_string().contains("public.digest("), "{error}");
}

#[tokio::test]
async fn an_overload_that_another_role_has_added_to_an_extension_is_not_called() {
    let schema = "CREATE PUBLICATION p FOR ALL TABLES; \
         CREATE TABLE t (id int PRIMARY KEY, n int GENERATED ALWAYS AS (NULLIF(id, array_length('{1}'::int[], 1))) STORED); \
         INSERT INTO t VALUES (2)";
    let harness = Harness::start(schema).await;
    let mut replica = harness.replica("r").await;
    let overload = planted("array_length(int[], int) RETURNS int");
    let add = "ALTER EXTENSION citext ADD FUNCTION public.array_length(int[], int); RESET ROLE";
    replica
        .run(&format!(
            "{AS_OWNER}; CREATE EXTENSION citext SCHEMA public; {overload}; {add}"
        ))
        .await;
    harness.copy("r").await.unwrap();
    assert_eq!(rows(&mut replica, "t").await, ["(2,2)"]);
}

#[tokio::test]
async fn pg_dump_ignores_the_role_that_the_database_sets() {
    let schema = "CREATE ROLE own; CREATE TABLE t (id int PRIMARY KEY); INSERT INTO t VALUES (1); \
         CREATE PUBLICATION p FOR TABLE t; ALTER DATABASE shop SET role = own";
    let harness = Harness::start(schema).await;
    let mut replica = harness.replica("r").await;
    harness.copy("r").await.unwrap();
    assert_eq!(rows(&mut replica, "t").await, ["(1)"]);
}

#[tokio::test]
async fn the_members_of_an_installed_extension_are_no_conflict() {
    let extension = "CREATE EXTENSION dblink; CREATE EXTENSION pg_buffercache";
    let schema = format!(
        "{extension}; CREATE TABLE t (v dblink_pkey_results); CREATE PUBLICATION p FOR TABLE t"
    );
    let harness = Harness::start(&schema).await;
    harness.replica("r").await.run(extension).await;
    harness.copy("r").await.unwrap();
}
