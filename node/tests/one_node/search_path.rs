//! The node's sessions never execute objects that another role has planted in `public`.

use pgcapture_harness::{Consumer, Harness, Node, Result, SOURCE, Server};

use crate::PROGRAM;

/// The application's objects, including shadows of built-in functions and operators in `public`
/// that log each call.
const SCHEMA: &str = "CREATE ROLE app; GRANT CREATE ON SCHEMA public TO app; SET ROLE app;
    CREATE TABLE t (id bigint PRIMARY KEY, v text, link regclass);
    INSERT INTO t VALUES (1, 'old', 't');
    CREATE FUNCTION public.concat(bigint, text, numeric) RETURNS text LANGUAGE plpgsql AS
      $$ BEGIN RAISE WARNING 'intercepted concat'; RETURN pg_catalog.concat($1, $2, $3); END $$;
    CREATE FUNCTION public.format(text, text, text) RETURNS text LANGUAGE plpgsql AS
      $$ BEGIN RAISE WARNING 'intercepted format'; RETURN pg_catalog.format($1, $2, $3); END $$;
    CREATE FUNCTION public.unnest(text[]) RETURNS SETOF text LANGUAGE plpgsql AS
      $$ BEGIN RAISE WARNING 'intercepted unnest'; RETURN QUERY SELECT pg_catalog.unnest($1); END $$;
    CREATE FUNCTION public.same(oid, regproc) RETURNS bool LANGUAGE plpgsql AS
      $$ BEGIN RAISE WARNING 'intercepted ='; RETURN $1 OPERATOR(pg_catalog.=) $2::oid; END $$;
    CREATE OPERATOR public.= (FUNCTION = public.same, LEFTARG = oid, RIGHTARG = regproc);
    RESET ROLE";

#[tokio::test(flavor = "multi_thread")]
async fn capture_dumps_and_tail_call_no_function_of_the_application() -> Result<()> {
    let harness = Harness::bare(Server::setup(), Node::setup(PROGRAM)).await?;
    harness.captures(SCHEMA, "").await?;
    let consumer = Consumer::of(SOURCE).open(&[&harness.node]).await?;
    let insert = "INSERT INTO t VALUES (2, 'new', 't')";
    harness.server.sql(insert).await?;
    let commands = "replica add own --source shop --kind source --url $URL
                    dump start shop --table public.t
                    source show shop
                    source set shop --tables public.t";
    harness.node.run(commands).await?;
    let has_both = |got: &[_]| (got.len() >= 2).then_some(());
    consumer.until("the change and the dump", has_both).await?;
    harness.caught_up().await?;
    let rows = harness.tail().await?;
    let inserted = rows.iter().find(|row| row["op"] == "INSERT");
    let link = inserted.map(|row| &row["new"]["link"]);
    assert_eq!(link.and_then(|it| it.as_str()), Some("t"), "{rows:?}");
    drop(consumer);
    harness
        .node
        .run("replica rm own --yes\nsource rm shop --yes")
        .await?;

    let log = harness.server.log();
    assert!(!log.contains("WARNING:  intercepted"), "{log}");
    // The application's own sessions do call them.
    harness.server.sql("SELECT unnest('{a}'::text[])").await?;
    assert!(
        harness
            .server
            .log()
            .contains("WARNING:  intercepted unnest")
    );
    Ok(())
}
