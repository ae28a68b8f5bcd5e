//! Tests that the schema comparison finds no difference after an initial copy, even to a newer
//! major version, and reports every later change.

use pgcapture_actors::{
    copy::{CopyOptions, copy},
    postgres::{
        Connection,
        schema::{Scope, compare, fingerprint, read},
    },
};
use pgcapture_engine::{
    apply::{initial_copy::CopyProgress, schema::summary},
    dump::TableName,
};
use pgcapture_harness::Server;
use tokio::sync::watch;

use super::world::Harness;
use crate::support::server::{Address as _, Sql as _};

/// Pairs of a statement to run on the source and the difference that it causes.
#[rustfmt::skip]
const CHANGES: [(&str, &str); 26] = [
    ("CREATE UNIQUE INDEX one ON orders (mail)", "index one of table public.orders is missing"),
    ("ALTER TABLE orders ALTER state SET DEFAULT 'paid'", "default of column state of table public.orders differs"),
    ("ALTER TABLE orders ALTER mail SET NOT NULL", "column mail of table public.orders differs"),
    ("ALTER TABLE orders DROP CONSTRAINT orders_amount_check, ADD CHECK (amount BETWEEN 1 AND 9 OR amount <> 5)",
        "condition of constraint orders_amount_check of table public.orders differs"),
    ("CREATE OR REPLACE VIEW shown AS SELECT id, 'x' AS kind FROM orders", "query of view public.shown differs"),
    ("ALTER TABLE parts_1 DISABLE TRIGGER touch", "firing mode of trigger touch of table public.parts_1: [disabled]"),
    ("ALTER TABLE parts OWNER TO reader", "owner of table public.parts: [reader] in the source, [postgres]"),
    ("REVOKE DELETE ON orders FROM reader", "grants of table public.orders"),
    ("GRANT EXECUTE ON FUNCTION pg_ls_waldir TO reader", "grants of function pg_ls_waldir()"),
    ("ALTER DEFAULT PRIVILEGES GRANT SELECT ON TABLES TO reader", "default privileges of role postgres on tables"),
    ("ALTER USER MAPPING FOR reader SERVER far OPTIONS (SET password 'secret-2')", "user mapping for reader server far"),
    ("CREATE EVENT TRIGGER watch ON sql_drop EXECUTE FUNCTION watch()", "event trigger watch is missing"),
    ("ALTER TYPE mood ADD VALUE 'glad'", "type public.mood differs"),
    ("ALTER POLICY mine ON orders USING (true)", "USING of policy mine"),
    ("ALTER FUNCTION touch SECURITY DEFINER", "function public.touch() differs"),
    ("ALTER TABLE orders ALTER id SET INCREMENT 2", "sequence public.orders_id_seq differs"),
    ("ALTER TABLE orders SET TABLESPACE pg_default", "tablespace of table public.orders"),
    ("COMMENT ON COLUMN pair.a IS 'first'", "comment of column a of type public.pair"),
    ("INSERT INTO pg_seclabel VALUES ('orders'::regclass, 'pg_class'::regclass, 0, 'anon', 'masked')",
        "security label of anon of table public.orders"),
    ("GRANT USAGE ON LANGUAGE plpgsql TO PUBLIC", "grants of language plpgsql"),
    ("GRANT USAGE ON TYPE citext TO reader WITH GRANT OPTION", "grants of type public.citext"),
    ("REVOKE SELECT (rolname) ON pg_authid FROM reader", "grants of column rolname of relation pg_authid"),
    ("ALTER FUNCTION watch SET search_path = 'a, b'", "function public.watch() differs"),
    ("ALTER FUNCTION count_of SET app.name = 'ab'", "function public.count_of(character varying) differs"),
    ("ALTER EXTENSION citext ADD DOMAIN code", "public.code exists only in the replica"),
    ("DROP STATISTICS together", "statistics public.together exists only in the replica"),
];

async fn differences(
    source: &mut Connection,
    replica: &mut Connection,
    scope: Scope<'_>,
) -> String {
    let ours = read(source, scope).await.unwrap();
    let theirs = read(replica, scope).await.unwrap();
    summary(&compare(&ours, &theirs, replica).await.unwrap())
}

async fn prepare(server: &Server, tablespaces: &[&str]) {
    let mut session = server.connect("postgres").await;
    session
        .run("CREATE ROLE reader; SET allow_in_place_tablespaces = on")
        .await;
    for name in tablespaces {
        let create = format!("CREATE TABLESPACE {name} LOCATION ''");
        session.run(&create).await;
    }
}

#[tokio::test]
async fn a_copy_has_the_same_schema_and_every_difference_is_reported() {
    let (mut harness, newer) = tokio::join!(Harness::start(""), Server::setup().newer().start());
    let newer = newer.unwrap();
    prepare(&harness.server, &["fast", "slow"]).await;
    prepare(&newer, &["fast"]).await;
    harness.shop.run(include_str!("comparison.sql")).await;
    let mut options = CopyOptions {
        target: newer.config("postgres"),
        ..harness.options("postgres")
    };
    options.scope.is_whole = true;
    let (progress, _) = watch::channel(CopyProgress::default());
    copy(&options, &progress, async |at| Ok(at)).await.unwrap();
    let (source, replica) = (&mut harness.shop, &mut newer.connect("postgres").await);
    assert_eq!(differences(source, replica, Scope::Whole).await, "");
    let (ours, theirs) = (
        read(replica, Scope::Whole).await,
        read(source, Scope::Whole).await,
    );
    let backwards = compare(&ours.unwrap(), &theirs.unwrap(), source).await;
    assert_eq!(summary(&backwards.unwrap()), "");

    let mut before = fingerprint(source).await.unwrap();
    source.run("CREATE TEMP TABLE first ()").await;
    let with_temporary = fingerprint(source).await.unwrap();
    source
        .run("CREATE TEMP TABLE second (id serial PRIMARY KEY)")
        .await;
    assert_eq!(fingerprint(source).await.unwrap(), with_temporary);
    source.run("DISCARD TEMP").await;
    for (change, _) in CHANGES {
        source.run(change).await;
        let after = fingerprint(source).await.unwrap();
        assert_ne!(after, before, "{change}");
        before = after;
    }
    let ours = read(source, Scope::Whole).await.unwrap();
    let theirs = read(replica, Scope::Whole).await.unwrap();
    let found = compare(&ours, &theirs, replica).await.unwrap();
    let found: Vec<_> = found.iter().map(ToString::to_string).collect();
    for (_, wanted) in CHANGES {
        assert!(
            found.iter().any(|it| it.contains(wanted)),
            "{wanted}: {found:#?}"
        );
    }
    assert!(!format!("{ours:?}").contains("secret-"));

    let table = |name: &str| {
        [TableName {
            schema: "public".to_owned(),
            table: name.to_owned(),
        }]
    };
    assert_eq!(
        differences(source, replica, Scope::Tables(&table("parts"))).await,
        ""
    );
    let narrow = differences(source, replica, Scope::Tables(&table("orders"))).await;
    assert_eq!(narrow.split("; ").count(), 4, "{narrow}");
}
