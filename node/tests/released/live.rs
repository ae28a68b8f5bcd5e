//! Compatibility of the interfaces that need a running node: metrics, HTTP paths and the keys of
//! JSON output.

use futures_util::future::try_join_all;
use pgcapture_harness::{Consumer, Result, until};
use serde_json::Value;

use super::{
    fixture::{ONE, ReleaseFixture},
    lists::{List, assert_compatible, list},
    releases::{RELEASES, V0_2},
};

/// Every command that has its own output format.
const COMMANDS: [&str; 20] = [
    "source ls",
    "source show shop",
    "source add x --dry-run --url postgres://capture@127.0.0.1:24110/bank --password env:COMPAT_PASSWORD",
    "slot ls",
    "stream ls",
    "stream show shopping",
    "consumer ls",
    "consumer show shopping",
    "dump ls",
    "dump show d-2",
    "replica ls",
    "replica show near",
    "replica verify near",
    "cluster status",
    "cluster members",
    "cluster hash",
    "cluster health",
    "explain",
    "tail shopping --from earliest --exit-at-end",
    "tail lost --from earliest --exit-at-end",
];

/// Returns each metric with its type and label names.
fn metrics(text: &str) -> List {
    let kinds = text.lines().filter_map(|line| {
        let (name, kind) = line.strip_prefix("# TYPE ")?.split_once(' ')?;
        Some((name, kind))
    });
    let labels = |name: &str| {
        let lines = text.lines().filter_map(|line| line.split_once('{'));
        let of_it =
            lines.filter(|(it, _)| it.trim_end_matches("_bucket").trim_end_matches("_sum") == name);
        let labels = of_it.filter_map(|(_, rest)| Some(rest.rsplit_once('}')?.0));
        let parts = labels.flat_map(|labels| labels.split("=\""));
        let names = parts.filter_map(|part| {
            let name = part.rsplit(['"', ',', ' ']).next()?;
            let is_name =
                !name.is_empty() && name.bytes().all(|it| it.is_ascii_lowercase() || it == b'_');
            (is_name && !["le", "quantile"].contains(&name)).then(|| name.to_owned())
        });
        names.collect::<std::collections::BTreeSet<_>>()
    };
    kinds
        .map(|(name, kind)| {
            let labels = labels(name).into_iter();
            let how: Vec<String> = std::iter::once(kind.to_owned()).chain(labels).collect();
            (name.to_owned(), how.join(" "))
        })
        .collect()
}

/// Collects the keys of a JSON value with their types. Skips the keys of table rows, which are
/// user-defined.
pub(super) fn keys(path: &str, value: &Value, now: &mut List) {
    let kind = match value {
        Value::Object(map) => {
            for (key, it) in map {
                let is_row = path == "tail" && it.is_object();
                if !is_row {
                    keys(&format!("{path}.{key}"), it, now);
                }
            }
            return;
        }
        Value::Array(items) => {
            for it in items {
                keys(&format!("{path}[]"), it, now);
            }
            return;
        }
        Value::Null => return,
        Value::Bool(_) => "bool",
        Value::String(_) => "str",
        Value::Number(number) if number.is_f64() => "float",
        Value::Number(_) => "int",
    };
    now.insert(path.to_owned(), kind.to_owned());
}

#[tokio::test(flavor = "multi_thread")]
async fn response_keys_and_metric_names_stay_compatible() -> Result<()> {
    let Some(fixture) = ReleaseFixture::start(V0_2, "one", &ONE).await? else {
        return Ok(());
    };
    fixture.caught_up(&["shop", "bank", "lost"]).await?;
    let row = "INSERT INTO item (id) VALUES (90001)";
    fixture.server.session("shop").await?.sql(row).await?;
    let row = "INSERT INTO crate (content) VALUES ('new')";
    fixture.server.session("depot").await?.sql(row).await?;
    // One consumer lags and has a half-finished dump.
    let consumers = ["shopping/dumped", "shopping"].map(|uri| async {
        let consumer = Consumer::of(uri).legacy().open(&[fixture.node()]).await?;
        let change = consumer.until("a change", |got| (!got.is_empty()).then_some(()));
        change.await?;
        anyhow::Ok(consumer)
    });
    let _consumers = try_join_all(consumers).await?;
    fixture
        .finished(fixture.expected["half"].as_str().expect("an id"))
        .await?;
    let mut last = List::new();
    let json = RELEASES.map(|release| release.surface("json.txt"));
    let is_whole = until("all keys", async || {
        for command in COMMANDS {
            let words: Vec<&str> = command.split(' ').collect();
            let is_lone = ["tail", "explain"].contains(&words[0]);
            let name = words[..if is_lone { 1 } else { 2 }].join(" ");
            let rows = fixture.node().rows(command).await;
            for row in rows.map_err(|error| format!("{error:#}"))? {
                keys(&name, &row, &mut last);
            }
        }
        let missing: Vec<String> = json
            .iter()
            .flat_map(|released| list(released).into_keys())
            .filter(|key| !last.contains_key(key))
            .collect();
        missing
            .is_empty()
            .then_some(())
            .ok_or_else(|| format!("{missing:?}"))
    });
    is_whole.await?;
    for released in &json {
        assert_compatible(released, &last);
    }
    for path in ["/healthz", "/readyz"] {
        let response = fixture.node().page(path).await?;
        assert!(response.starts_with("HTTP/1.1 200"), "{path}: {response}");
    }
    // Some gauges appear only after the node has polled its sources.
    until("all metrics", async || {
        let page = fixture.node().page("/metrics").await;
        let missing = missing_metrics(&metrics(&page.map_err(|error| format!("{error:#}"))?));
        missing.is_empty().then_some(()).ok_or(missing.join(", "))
    })
    .await
}

/// Returns the released metrics that are missing, have changed type or have lost a label. New
/// labels are allowed.
fn missing_metrics(now: &List) -> Vec<String> {
    let released = RELEASES.map(|release| list(&release.surface("metrics.txt")));
    let is_kept = |name: &str, before: &str| {
        let words = now.get(name).map(|it| it.split(' ').collect::<Vec<_>>());
        words.is_some_and(|words| before.split(' ').all(|word| words.contains(&word)))
    };
    // Releases up to 0.2.0 declared this counter as a gauge. Its samples are the same.
    let released = released
        .into_iter()
        .flatten()
        .map(|(name, before)| match name.as_str() {
            "process_cpu_seconds_total" => (name, "counter".to_owned()),
            _ => (name, before),
        });
    let missing = released.filter(|(name, before)| !is_kept(name, before));
    missing.map(|(name, how)| format!("{name} {how}")).collect()
}
