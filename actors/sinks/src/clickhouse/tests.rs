//! Tests against the real ClickHouse engine. Each scenario has its own database.

mod fixture;
mod rows;
mod schemas;
mod target;
mod values;

use anyhow::Result;
use pgcapture_engine::sink::settings::Format;
use pgcapture_harness::targets::clickhouse::ClickHouse;

use super::config::Config;
use crate::testing::{name, target};

#[tokio::test]
async fn rows_and_values_arrive_unchanged() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let server = ClickHouse::start().await?;
    rows::changes_and_removals(&server).await?;
    rows::unchanged_values(&server).await?;
    rows::unchanged_values_beyond_one_step(&server).await?;
    rows::incomplete_rows(&server).await?;
    rows::keyless_tables(&server).await?;
    values::edge_values(&server).await
}

#[tokio::test]
async fn the_target_follows_schemas_and_survives_failures() -> Result<()> {
    if !ClickHouse::available()? {
        return Ok(());
    }
    let mut server = ClickHouse::start().await?;
    schemas::columns(&server).await?;
    schemas::tables(&server).await?;
    schemas::switchovers(&server).await?;
    schemas::inexact_schemas(&server).await?;
    schemas::text_columns(&server).await?;
    schemas::widened_arrays(&server).await?;
    schemas::interrupted_changes(&server).await?;
    target::late_statement(&server).await?;
    target::checks(&server).await?;
    target::long_names(&server).await?;
    target::ownership(&server).await?;
    target::errors(&mut server).await
}

#[test]
fn the_url_and_the_options_are_validated() {
    let parse = |url, options| Config::parse(&target(url, Format::Json, options));
    let config = parse(
        "clickhouses://a%40b+c@[::1]/my%20db",
        &[("text_columns", "*.t.a, s.u.*")],
    )
    .unwrap();
    assert_eq!(config.endpoint.as_str(), "https://[::1]:8443/");
    assert_eq!(
        (config.user.as_str(), config.database.as_str()),
        ("a@b+c", "my db")
    );
    assert!(config.is_text(&name("t"), "a") && !config.is_text(&name("t"), "b"));
    assert_eq!(
        parse("clickhouse://h/d", &[]).unwrap().endpoint.as_str(),
        "http://h:8123/"
    );
    for (url, options) in [
        ("clickhouse://h", &[][..]),
        ("clickhouse://h/a/b", &[]),
        ("clickhouse://h/a?password=x", &[]),
        ("clickhouse://h/a", &[("keyless", "yes")]),
        ("clickhouse://h/a", &[("text_columns", "t.a")]),
    ] {
        assert_eq!(parse(url, options).unwrap_err().code.code, "PGC-K01");
    }
}
