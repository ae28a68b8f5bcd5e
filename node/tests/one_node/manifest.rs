//! `apply` and `export`: a file describes the cluster, and applying it never loses a position or
//! shows a secret.

use std::fs;

use pgcapture_harness::{
    Folder, Harness, Node, Result, Server, Stop,
    targets::webhook::{Receiver, SECRET},
    until,
};
use serde_json::json;

use crate::{
    T,
    support::{
        setups::with_tables,
        sinks::{FILLED, ROWS_OF_T, SinkFixture, allowing, compare, current_rows, events_in},
    },
};

const APPLY: &str = "apply -f $FOLDER/m.toml";

const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE NOT temporary";

/// A table whose name needs quotes in SQL, in a pattern and in TOML.
const ODD: &str = r#"CREATE SCHEMA "my.app"; CREATE TABLE "my.app"."Grö""ße" (id int PRIMARY KEY)"#;

/// Writes the file of [`APPLY`].
fn write(node: &Node, text: &str) -> Result<()> {
    Ok(fs::write(node.file("m.toml"), text)?)
}

/// Runs commands like `Node::run`, with `APPLY` in place of the command that applies the file.
async fn run(node: &Node, lines: &str) -> Result<String> {
    let ended = node.run(&lines.replace("APPLY", APPLY)).await?;
    Ok(ended.stdout + &ended.stderr)
}

fn source(server: &Server) -> String {
    format!("[source.shop]\nurl = '{}'\n", server.url("postgres"))
}

fn file_sink(name: &str, directory: &Folder) -> String {
    let to = directory.path().display();
    format!(
        "[sink.{name}]\nsource = 'shop'\nto = 'file://{to}'\nformat = 'json'\nflush_interval = 0\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_creates_changes_and_prunes_a_working_pipeline() -> Result<()> {
    let lake = Folder::new(None)?;
    let harness = Harness::bare(Server::setup(), allowing(&lake)).await?;
    let (node, server) = (&harness.node, &harness.server);
    server.sql(FILLED).await?;
    let (shop, sink) = (source(server), file_sink("lake", &lake));
    let dumps = format!(
        "[replica.r1]\nsource = 'shop'\nkind = 'source'\nurl = '{}'\n",
        server.url("postgres")
    );
    write(
        node,
        &format!(
            "{shop}ddl = false\non_gap = 'continue'\nreader = 'slot'\nexclude = ['public.tmp']\n\
             wal_guard = {{ limit = '2GiB', alert = '40%' }}\n\
             {dumps}rate = '50MiB/s'\n{sink}dump = true\nretry_for = '1h'\n[consumer.'shop/app']\n"
        ),
    )?;
    let preview = "APPLY --check # 3: PGC-F03
                   APPLY --dry-run # 4 to create … 3 step(s) depend on earlier steps";
    run(node, preview).await?;
    assert_eq!(server.value(SLOTS).await?, "0");
    let apply = "APPLY # done: create sink lake … applied 4 step(s)
                 APPLY # nothing to change
                 apply -f - --check --prune < $FOLDER/m.toml # nothing to change";
    run(node, apply).await?;
    let position = node.json("consumer show shop/app").await?["floor"].clone();
    assert!(position.is_string(), "{position}");
    server.sql("INSERT INTO t VALUES (1000, 'new')").await?;
    let rows = server.sql(ROWS_OF_T).await?;
    until("the files have every row", async || {
        let events = events_in(&lake.path().join("public/t")).map_err(|it| it.to_string())?;
        compare(&current_rows(&events, &["id", "v"]), &rows)
    })
    .await?;

    // Omitted keys return to their defaults, and `start` does not move the consumer.
    let changed = format!(
        "{shop}ddl = true\nwal_guard.alert = '60%'\noptions.poll_slot = false\n\
         {dumps}{sink}batch_rows = 7\n[consumer.'shop/app']\nstart = 'earliest'\n"
    );
    write(node, &changed)?;
    let report = node.json(APPLY).await?;
    assert_eq!(report["applied"], 3, "{report}");
    let reset = json!([{"key": "rate", "from": "50MiB/s", "to": null}]);
    assert_eq!(report["steps"][1]["changes"], reset);
    run(node, "APPLY --check --prune").await?;
    let exported = node.json("export").await?;
    let settings = &exported["source"]["shop"];
    assert_eq!(settings["wal_guard.alert"], "60%");
    assert!(settings["wal_guard.limit"].is_null() && settings["reader"].is_null());
    assert_eq!(
        server
            .value("SELECT count(*) > 0 FROM pg_event_trigger")
            .await?,
        "t"
    );
    assert_eq!(
        node.json("consumer show shop/app").await?["floor"],
        position
    );

    // If one change in the file is rejected, the valid changes are not applied either.
    let moved = changed.replace("ddl = true", "slot = 'other'");
    write(node, &moved.replace("batch_rows = 7", "batch_rows = 8"))?;
    let rejected = "APPLY --prune --yes # 7: m.toml:3: … in place … source rm shop --yes";
    run(node, rejected).await?;
    assert_eq!(node.json("export").await?, exported);
    prunes_everything(node, server).await
}

async fn prunes_everything(node: &Node, server: &Server) -> Result<()> {
    let exported = node.json("export").await?;
    write(node, "version = 1")?;
    let session = node.join("shop/app", &[]).await?;
    let connected = "APPLY --check # left unchanged: source shop
                     APPLY --prune --yes # 7: consumer shop/app: it is connected";
    run(node, connected).await?;
    drop(session);
    node.until("consumer show shop/app", |it| it["sessions"] == 0)
        .await?;
    let unconfirmed = "APPLY --prune --dry-run # 4 to remove
                       APPLY --prune # 7: --yes";
    run(node, unconfirmed).await?;
    assert_eq!(node.json("export").await?, exported);
    run(node, "APPLY --prune --yes # applied 4 step(s)").await?;
    assert_eq!(server.value(SLOTS).await?, "0");
    assert_eq!(run(node, "export").await?, "version = 1\n");
    Ok(())
}

/// Reads the settings of `an_export_recreates_every_setting_in_an_empty_cluster` without the code of
/// `export`.
async fn settings(node: &Node) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for name in ["eu.shop", "plain", "second"] {
        let source = node.source(name).await?;
        let mut definition = source.definition.expect("a definition");
        definition.url.clear();
        let options: std::collections::BTreeMap<_, _> = definition.options.drain().collect();
        found.push(format!("{definition:?} {options:?} {}", source.on_gap));
    }
    for name in ["dumps", "copy"] {
        let replica = node.json(&format!("replica show {name}")).await?;
        let keys = ["kind", "max_ranges", "max_lag_seconds", "bytes_per_second"];
        found.extend(keys.map(|key| replica[key].to_string()));
        found.extend(["tables", "on_conflict"].map(|key| replica["follower"][key].to_string()));
    }
    found.push(node.json("sink show lake.1").await?["options"].to_string());
    let consumers = node.rows("consumer ls").await?;
    let uris = consumers.iter().map(|it| it["uri"].to_string());
    // A logical replica creates its subscription in the background.
    found.extend(uris.filter(|uri| !uri.contains("replica:")));
    Ok(found)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mistyped_pattern_or_path_loses_nothing() -> Result<()> {
    let harness = with_tables(&format!("{T}; CREATE TABLE u (LIKE t INCLUDING ALL)")).await?;
    let (node, server) = (&harness.node, &harness.server);
    let published = "SELECT string_agg(tablename, ' ' ORDER BY tablename) FROM pg_publication_tables \
                     WHERE schemaname = 'public'";
    let tables = |patterns: &str| write(node, &format!("{}tables = [{patterns}]", source(server)));
    tables("'public.*'")?;
    run(node, "APPLY").await?;
    tables("'pubilc.*'")?;
    run(node, "APPLY --yes # 3: nothing was changed").await?;
    tables("'public.t', 'pubilc.u'")?;
    let plan = run(node, "APPLY # 7: stop capturing tables … --yes").await?;
    assert!(
        plan.contains("PGC-S99") && !plan.contains("also delivered"),
        "{plan}"
    );
    assert_eq!(server.value(published).await?, "t u");
    run(node, "APPLY --yes").await?;
    assert_eq!(server.value(published).await?, "t");

    let configuration = node.configuration()?;
    run(
        node,
        "export -f $FOLDER/m.toml\nexport -f $CONFIG # 7: not a valid manifest",
    )
    .await?;
    assert_eq!(node.configuration()?, configuration);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_export_recreates_every_setting_in_an_empty_cluster() -> Result<()> {
    let (lake, secrets) = (Folder::new(None)?, Folder::new(None)?);
    let key = secrets.path().join("key");
    fs::write(&key, "canary-canary-canary")?;
    let config = format!(
        "secrets = ['{}']\n[sinks]\nallow = ['file://{}']",
        secrets.path().display(),
        lake.path().display()
    );
    let setup = || Node::setup(crate::PROGRAM).config(&config);
    let (mut harness, empty) =
        tokio::try_join!(Harness::bare(Server::setup(), setup()), setup().start())?;
    let server = &harness.server;
    server.sql(&format!("{T}; {ODD}")).await?;
    server.sql("CREATE DATABASE copy").await?;
    harness.node.set("COPY", &server.url("copy"));
    harness.node.set("KEY", &format!("file:{}", key.display()));
    harness
        .node
        .set("LAKE", &format!("file://{}", lake.path().display()));
    let node = &harness.node;
    let commands = r#"
        source add eu.shop --url $URL --password $KEY --stream orders --slot own --publication 'Größe "1"' --tables 'public.*,"my.app"."Grö""ße"' --exclude 'public.tmp_*' --reader slot --option poll_slot=false --wal-budget 0B --wal-alert 40% --wal-policy spill
        source set eu.shop --on-gap continue
        source add plain --url $URL --ddl off
        source add second --url $URL
        source ddl install second
        replica add dumps --source eu.shop --url $URL --kind source --max-ranges 2 --max-lag 90s --rate 1MiB/s
        replica add copy --source eu.shop --url $COPY --follow --tables public.t --on-conflict skip
        sink add lake.1 --source eu.shop --to $LAKE --format json --mask public.t.v=hash --mask-key $KEY --filter "public.t: v <> 'it''s'" --option retry_for=24h
        consumer seek 'orders/s.ü "x" \y' --to latest --yes
        consumer seek plain --to latest --yes
        export -f $FOLDER/m.toml
        APPLY --prune # nothing to change"#;
    run(node, commands).await?;
    let exported = fs::read_to_string(node.file("m.toml"))?;
    assert!(
        !exported.contains("canary") && !exported.contains("sink.lake"),
        "{exported}"
    );
    let before = settings(node).await?;

    // The first cluster is lost. Its slots and its sink's files remain.
    harness.node.stop().await?;
    server.sql("DROP DATABASE copy WITH (FORCE)").await?;
    server.sql("CREATE DATABASE copy").await?;
    write(&empty, &exported)?;
    let restore = "APPLY # 3: the checks of 3 step(s) failed
                   APPLY --take-slot --take-over # applied 8 step(s)
                   APPLY --check --prune";
    run(&empty, restore).await?;
    assert_eq!(run(&empty, "export").await?, exported);
    assert_eq!(settings(&empty).await?, before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_step_reports_what_was_applied_and_a_second_run_continues() -> Result<()> {
    let mut harness = with_tables(T).await?;
    let (node, server) = (&harness.node, &harness.server);
    let file = format!(
        "{}ddl = true\n[replica.copy]\nsource = 'shop'\nfollow = true\nurl = '{}'\n[consumer.shop]\n",
        source(server),
        server.url("copy")
    );
    // These mistakes are found before the source is added.
    write(
        node,
        &format!("{file}[sink.k]\nsource = 'shop'\nto = 'file:///x'\nregoin = 'a'"),
    )?;
    run(node, "APPLY # 2: m.toml:12:1 … did you mean \"region\"?").await?;
    write(
        node,
        &format!("{file}[consumer.'shop/{}']", "x".repeat(256)),
    )?;
    run(node, "APPLY # 3: nothing was changed").await?;
    run(node, "apply -f /dev/zero # 2: limit of 4 MiB").await?;
    assert_eq!(server.value(SLOTS).await?, "0");

    write(node, &file)?;
    let failed = "APPLY # 3: cannot create replica copy … 1 of 3 steps were applied: source shop";
    run(node, failed).await?;
    server.sql("CREATE DATABASE copy").await?;
    run(node, "APPLY # 2 to create … applied 2 step(s)").await?;
    write(
        node,
        &file.replace("follow = true", "follow = true\non_conflict = 'skip'"),
    )?;
    run(
        node,
        "APPLY # on_conflict = \"halt\" -> \"skip\"\nAPPLY --check",
    )
    .await?;

    harness.server.stop(Stop::Immediate).await?;
    let unreachable = "APPLY --check # 6: cannot compare ddl of source shop
                       export # cannot read ddl and plugin … [source.shop]";
    run(&harness.node, unreachable).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn neither_a_password_nor_the_query_of_a_url_is_printed() -> Result<()> {
    if !Receiver::available()? {
        return Ok(());
    }
    let (receiver, fixture) =
        tokio::try_join!(Receiver::start(), SinkFixture::without_dump_source(T))?;
    let node = &fixture.node;
    let with_password = fixture.server.url("postgres").replace('@', ":canary@");
    let (url, secret) = (receiver.url("/in"), fixture.secret("hook", SECRET)?);
    let hook = |query: &str| {
        format!("[sink.hook]\nsource = 'shop'\nto = '{url}?{query}'\nsecret = '{secret}'\n")
    };
    let mut printed = run(node, &format!("source set shop --url '{with_password}'")).await?;
    for (query, commands) in [
        ("REDACTED", "APPLY # 7: replace it with the query"),
        ("key=canary", "APPLY # applied 1 step(s)"),
        ("key=canary", "APPLY --check"),
        ("REDACTED", "APPLY --check"),
        ("key=canary2", "APPLY --dry-run -o json # REDACTED"),
        ("key=canary2", "APPLY # (another query)"),
        ("key=canary2", "APPLY --check"),
        ("", "export -o json"),
        (
            "",
            "export # in?REDACTED … data directory … may be a secret",
        ),
        ("", "export -f $FOLDER/m.toml\nAPPLY --check --prune"),
    ] {
        write(node, &hook(query))?;
        printed += &run(node, commands).await?;
    }
    assert!(!printed.contains("canary"), "{printed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn objects_of_the_configuration_file_or_an_upgrade_are_left_alone() -> Result<()> {
    let (server, new) = tokio::try_join!(Server::start(), Server::start())?;
    server.sql(T).await?;
    let url = server.url("postgres");
    let sections = format!(
        "[source.fixed]\nurl = '{url}'\n[replica.r1]\nsource = 'fixed'\nkind = 'source'\nurl = '{url}'"
    );
    let shop = source(&server);
    let node = Node::setup(crate::PROGRAM)
        .config(&sections)
        .start()
        .await?;
    node.until("replica ls", |it| !it[0].is_null()).await?;
    write(&node, &format!("{shop}ddl = true\n[consumer.'fixed/app']"))?;
    let upgrade = format!(
        "APPLY --prune # applied 2 step(s)
         upgrade start shop --to {} # following
         APPLY --prune --check
         export # source fixed belongs to the node's configuration file … replica shop-upgrade belongs",
        new.url("postgres")
    );
    let exported = run(&node, &upgrade).await?;
    assert!(
        !exported.contains("[replica") && !exported.contains("[source.fixed]"),
        "{exported}"
    );
    for (file, words) in [
        (
            format!("[source.fixed]\nurl = '{url}'\n{shop}"),
            "configuration file",
        ),
        (
            format!("{shop}tables = ['public.t']"),
            "upgrade finish shop",
        ),
        ("version = 1".to_owned(), "belongs to the upgrade"),
    ] {
        write(&node, &file)?;
        run(&node, &format!("APPLY --prune --yes # 7: {words}")).await?;
    }
    Ok(())
}
