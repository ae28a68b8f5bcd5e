//! Tests of the file format: decoding, validation, and reading an export back.

use std::path::Path;

use pgcapture_engine::manifest::object::{Existing, Kind, ObjectId, Value};
use pgcapture_proto::admin::v1::SinkKind;

use super::{document::Document, export, input::decode, sink_options, snapshot::Snapshot};

const SHOP: &str = "[source.shop]\nurl = \"postgres://me@db/shop\"\n";
const HOOK: &str = "[sink.k]\nsource = \"shop\"\nto = \"https://h/p\"\n";

const EVERYTHING: &str = r#"
[source."eu.shop"]
url = "host=db1,db2 user=me dbname='my shop' sslmode=require"
password = "${PASSWORD}"
stream = "orders"
publication = "Größe \"neu\" it's"
tables = ['"my.app".*', "public.größe", "\"a\\b\".\"c\u007f\u202e\n\""]
exclude = ["public.tmp_*"]
ddl = false
plugin = "pgoutput"
on_gap = "continue"
wal_guard = { limit = "2048MiB", alert = "40%", policy = "spill" }
options = { reader = "log", poll_slot = false }

[source.topic]
log = "follow:pulsar://broker:6650/public/default/shop"

[replica.copy]
source = "eu.shop"
url = "postgres://me@copy/shop"
follow = true
whole_schema = true

[replica.standby]
source = "eu.shop"
url = "postgres://me@standby/shop"
rate = "50MiB/s"
max_lag = "60s"
max_ranges = 2

[sink.k]
source = "eu.shop"
to = "file:///data"
filter = ["public.a: v = 'x'", "public.b: n > 1"]
batch_rows = 1_000

[consumer."orders/s'earch \"ü\".v2"]
start = 2026-01-31T08:00:00Z
"#;

/// Returns the errors that `apply` prints for a file.
fn errors(text: &str) -> String {
    let webhook = SinkKind {
        schemes: vec!["https".to_owned()],
        options: vec!["secret".to_owned(), "timeout".to_owned()],
        secret_options: vec!["secret".to_owned()],
    };
    let checked = Document::parse("m.toml", text)
        .and_then(|it| it.fail_on(sink_options::problems(&it, &[webhook])));
    checked.expect_err(text).to_string()
}

#[test]
fn an_export_is_read_back_unchanged() {
    let manifest = Document::parse("m.toml", EVERYTHING).unwrap().manifest;
    let source = &manifest[&ObjectId::new(Kind::Source, "eu.shop")];
    for (key, canonical) in [
        ("password", "env:PASSWORD"),
        ("slot", "eu_shop_pgcapture"),
        ("wal_guard.limit", "2GiB"),
        ("reader", "log"),
        ("options.poll_slot", "false"),
    ] {
        assert_eq!(source.text(key), canonical);
    }
    let sink = &manifest[&ObjectId::new(Kind::Sink, "k")];
    assert_eq!(sink.text("filter"), "public.a: v = 'x';public.b: n > 1");
    assert_eq!(sink.get("batch_rows"), Some(&Value::Text("1000".into())));

    let mut snapshot = Snapshot::default();
    for (id, settings) in manifest.clone() {
        let existing = Existing {
            settings,
            ..Existing::default()
        };
        snapshot.cluster.objects.insert(id, existing);
    }
    let (text, warnings) = export::render(&snapshot, Path::new("/var/lib/pgcapture"));
    assert_eq!(warnings, [""; 0]);
    assert!(!text.contains(['\u{7f}', '\u{202e}']), "{text}");
    assert_eq!(Document::parse("export", &text).unwrap().manifest, manifest);
}

#[test]
fn each_mistake_is_reported_at_its_line_with_a_fix() {
    let replica = "[replica.r]\nsource = \"shop\"\nurl = \"postgres://me@db/shop\"\n";
    for (head, rest, line, words) in [
        (SHOP, "tabels = [\"a.b\"]", 3, "did you mean \"tables\"?"),
        (
            SHOP,
            "on_gap = \"contnue\"",
            3,
            "did you mean \"continue\"?",
        ),
        (SHOP, "wal_guard.limt = \"1GiB\"", 3, "\"wal_guard.limit\"?"),
        (SHOP, "wal_gaurd.limit = \"1GiB\"", 3, "\"wal_guard\"?"),
        (SHOP, "options.pol_slot = true", 3, "known options: "),
        (
            SHOP,
            "options.reader = 'log'\nreader = 'log'",
            4,
            "set twice",
        ),
        (SHOP, "tables = \"public.*\"", 3, "expected a list"),
        (SHOP, "tables = []", 3, "the list is empty"),
        (SHOP, "ddl = \"true\"", 3, "without quotes"),
        (SHOP, "slot = \"Shop\"", 3, "a-z"),
        (
            SHOP,
            "log = 'follow:pulsar://b:6650/t/n/x'",
            2,
            "no database",
        ),
        (SHOP, "url = \"again\"", 3, "duplicate key"),
        (SHOP, "[sources.b]", 3, "did you mean \"source\"?"),
        (SHOP, "[source.eu.shop]", 3, "[source.\"eu.shop\"]"),
        (SHOP, "[source.\"a b\"]", 3, "invalid source name"),
        (SHOP, "[source.b]", 3, "missing key \"url\""),
        (SHOP, "[[sink]]", 3, "[sink.NAME]"),
        (SHOP, "[consumer.shop]\n[consumer.'shop/shop']", 4, "twice"),
        (SHOP, "[consumer.shop]\nstart = \"now\"", 4, "earliest"),
        (SHOP, "[consumer.'shop/replica:r']", 3, "logical replicas"),
        (replica, "on_conflict = \"skip\"", 4, "needs follow = true"),
        (replica, "max_ranges = 0", 4, "from 1 to 64"),
        (replica, "max_lag = \"0s\"", 4, "greater than 0"),
        (HOOK, "timeuot = \"1s\"", 4, "did you mean \"timeout\"?"),
        (HOOK, "retry_for = \"long\"", 4, "not a duration"),
        (HOOK, "mask = []", 4, "it is empty"),
        (
            "",
            "[sink.k]\nsource = 's'\nto = 'ftp://h'",
            3,
            "one of https",
        ),
        ("", "version = 2", 1, "unsupported version"),
    ] {
        let errors = errors(&format!("{head}{rest}\n"));
        assert!(errors.contains(&format!("[m.toml:{line}:")), "{errors}");
        assert!(errors.contains(words), "{errors}");
        assert_eq!(errors.matches("Error PGC-F01").count(), 1, "{errors}");
    }
    let several = errors(&format!("{SHOP}slto = 1\nddl = 1\n[source.a]\n"));
    let at = ["slto", "\"ddl\"", "\"url\""].map(|it| several.find(it).unwrap());
    assert!(at.is_sorted(), "{several}");
}

#[test]
fn an_empty_file_is_rejected_unless_it_has_a_version() {
    assert!(errors("# nothing\n").contains("version = 1"));
    let explicit = Document::parse("m.toml", "version = 1").unwrap();
    assert!(explicit.manifest.is_empty());
}

#[test]
fn no_error_quotes_a_secret() {
    for text in [
        "[source.s]\nurl = \"postgres://me:canary@db/shop\"".to_owned(),
        "[source.s]\nurl = \"host=db user=me password=canary\"".to_owned(),
        "[source.s]\nurl = \"postgres://me:canary@db/shop".to_owned(),
        "[source]\ns = { url = \"u\", pw = \"canary\" }".to_owned(),
        "[source.\"postgres://me:canary@db\"]".to_owned(),
        "postgres://me:canary@db/shop?sslmode=require".to_owned(),
        format!("{SHOP}password = \"canary\""),
        format!("{SHOP}pasword = \"canary\"\nddl = 1"),
        format!("{SHOP}pass = canary"),
        format!("{SHOP}pass = '''\ncanary'''\nddl = 1"),
        format!("{SHOP}# canary\nddl = 1 # canary"),
        format!("{SHOP}log = \"pulsar://me:canary@broker/t/n/x\""),
        format!("{HOOK}secret = \"canary\""),
        format!("{HOOK}mask_key = \"canary\""),
        format!("{HOOK}dead_letter = \"https://h?key=canary\"\nunknown = 1"),
        "[sink.k]\nsource = \"s\"\nto = \"https://me:canary@h\"".to_owned(),
    ] {
        let errors = errors(&text);
        assert!(!errors.contains("canary"), "{errors}");
    }
}

#[test]
fn files_are_decoded_as_editors_save_them() {
    let (text, windows) = ("a = \"ü\"\nb = 1\n", "\u{feff}a = \"ü\"\r\nb = 1\r\n");
    let utf16 = |bytes: fn(u16) -> [u8; 2]| windows.encode_utf16().flat_map(bytes).collect();
    let files: [Vec<u8>; 4] = [
        windows.into(),
        text.replace('\n', "\r").into(),
        utf16(u16::to_le_bytes),
        utf16(u16::to_be_bytes),
    ];
    for file in &files {
        assert_eq!(decode(file).unwrap(), text);
    }
    assert!(decode(&files[2][2..]).unwrap_err().contains("byte order"));
    let latin1 = decode(b"a = 1\nb = \"\xfc\"\n").unwrap_err();
    assert_eq!(latin1, "line 2 is not valid UTF-8");
}
