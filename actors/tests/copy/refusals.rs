//! Tests of the checks that reject a target database for an initial copy, and of their messages.

use pgcapture_actors::postgres::copy::look;
use pgcapture_engine::codes::{apply, initial_copy as codes};
use pgcapture_harness::Server;

use super::world::{World, rows, scope, until_unlocked};
use crate::support::server::{Address as _, Sql as _};

const SCHEMA: &str = "CREATE TABLE orders (id int PRIMARY KEY); CREATE TABLE lines (id int PRIMARY KEY); \
     INSERT INTO orders VALUES (1); CREATE PUBLICATION p FOR TABLE orders, lines";

/// Returns the error code and message of each failed preflight check.
async fn refusals(server: &Server, replica: &str) -> Vec<(&'static str, String)> {
    until_unlocked(server).await;
    let found = look(&server.config("shop"), &server.config(replica), &scope()).await;
    let found = found.unwrap().into_iter();
    let failed = found.filter_map(|it| Some((it.explanation?.code, it.text)));
    failed.collect()
}

#[tokio::test]
async fn a_table_of_somebody_else_is_never_written() {
    let world = World::start(SCHEMA).await;
    let mut replica = world.replica("r").await;
    let theirs = "CREATE TABLE lines (id int); INSERT INTO lines VALUES (7)";
    replica.run(theirs).await;
    let refused = refusals(&world.server, "r").await;
    let [(code, text)] = &refused[..] else {
        panic!("{refused:?}");
    };
    assert_eq!(*code, codes::NOT_EMPTY.code);
    assert!(text.contains("lines") && !text.contains("orders"), "{text}");
    let error = world.copy("r").await.unwrap_err();
    assert_eq!(error.explanation().code, codes::NOT_EMPTY.code, "{error}");
    assert_eq!(rows(&mut replica, "lines").await, ["(7)"]);
}

#[tokio::test]
async fn what_cannot_work_is_found_before_anything_is_done() {
    let mut world = World::start(SCHEMA).await;
    assert_eq!(
        refusals(&world.server, "shop").await[0].0,
        codes::SAME_DATABASE.code
    );
    let latin = "CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0";
    world.shop.run(latin).await;
    assert_eq!(
        refusals(&world.server, "latin").await[0].0,
        codes::ENCODING.code
    );
    let _replica = world.replica("r").await;
    assert!(refusals(&world.server, "r").await.is_empty());
    world.copy("r").await.unwrap();
    let again = refusals(&world.server, "r").await;
    assert_eq!(
        again[0].0,
        codes::NOT_EMPTY.code,
        "a copy that is finished is not made again"
    );
    let weak = "CREATE ROLE weak LOGIN; GRANT CREATE ON DATABASE latin TO weak";
    world.shop.run(weak).await;
    let _other = world.replica("other").await;
    let weak = world.server.config_as("weak", "other");
    let found = look(&world.server.config("shop"), &weak, &scope()).await;
    let found = found.unwrap().into_iter();
    let found: Vec<_> = found.filter_map(|it| Some(it.explanation?.code)).collect();
    assert!(found.contains(&codes::NOT_WRITABLE.code), "{found:?}");
    assert!(found.contains(&apply::NO_RIGHT.code), "{found:?}");
    world.shop.run("DROP PUBLICATION p").await;
    let refused = refusals(&world.server, "r").await;
    assert_eq!(refused[0].0, codes::NOTHING_TO_COPY.code);
}
