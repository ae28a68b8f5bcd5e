//! Checks that a server and a table suit the sink, without changing anything.

use std::{collections::HashMap, sync::Arc};

use pgcapture_engine::{
    codes::sink,
    sink::{error::SinkError, stamp::Stamp, table::Table},
};
use pgcapture_values::oid;

use super::{
    catalog::{self, Catalog},
    client::Client,
    config::Config,
    layout::{OWN_PREFIX, view_name},
    position, sql,
    types::{Scalar, Type},
    value::Years,
};

/// The first release in which the type `Variant` is not experimental.
const VERSION_MIN: (u32, u32) = (25, 3);

const PRIVILEGES: &str =
    "SELECT, INSERT, ALTER TABLE, CREATE TABLE, CREATE VIEW, DROP TABLE, DROP VIEW";

/// The most columns that one warning names.
const NAMED_COLUMNS_MAX: usize = 10;

/// Checks the server's version, and returns the dates that it handles.
pub(super) async fn server(client: &Client) -> Result<Years, SinkError> {
    let query = "SELECT version(), concat(\
        toString(toDate32OrZero('0001-01-01')), toString(toDate32OrZero('9999-12-31')), \
        toString(toDateTime64OrZero('0001-01-01 00:00:00', 6, 'UTC')), \
        toString(toDateTime64OrZero('9999-12-31 23:59:59', 6, 'UTC')))";
    let (version, dates) = client
        .select::<(String, String)>(query)
        .await?
        .pop()
        .unwrap_or_default();
    let mut numbers = version.split('.').map_while(|it| it.parse::<u32>().ok());
    if numbers.next().zip(numbers.next()) < Some(VERSION_MIN) {
        let (major, minor) = VERSION_MIN;
        let message = format!(
            "the sink needs ClickHouse {major}.{minor} or later, and the server has \"{version}\""
        );
        return Err(SinkError::new(&sink::INCOMPATIBLE, message));
    }
    Ok(match dates.as_str() {
        "0001-01-019999-12-310001-01-01 00:00:00.0000009999-12-31 23:59:59.000000" => {
            Years::From1To9999
        }
        _ => Years::From1900To2299,
    })
}

/// Fails for a table that the sink cannot write.
pub(super) fn table(table: &Table, config: &Config) -> Result<(), SinkError> {
    let reserved = table
        .columns
        .iter()
        .find(|it| it.name.starts_with(OWN_PREFIX));
    let problem = match reserved {
        Some(column) => format!(
            "has the column \"{}\", whose name is reserved; exclude it",
            column.name
        ),
        None if table.key.is_empty() && !config.appends_keyless => {
            "has no key; add a primary key, exclude the table, or set the option keyless=append to \
             store a log of its changes"
                .to_owned()
        }
        None => return Ok(()),
    };
    Err(SinkError::new(
        &sink::INCOMPATIBLE,
        format!("{} {problem}", table.name),
    ))
}

pub(super) async fn check(
    client: &Client,
    config: &Config,
    tables: &[Arc<Table>],
) -> Result<Vec<String>, SinkError> {
    let years = server(client).await?;
    let comments = catalog::comments(client, &config.database).await?;
    let create = if comments.is_none() {
        ", CREATE DATABASE"
    } else {
        ""
    };
    let grant = format!(
        "{PRIVILEGES}{create} ON {}.*",
        sql::identifier(&config.database)
    );
    if client
        .select::<[u8; 1]>(&format!("CHECK GRANT {grant}"))
        .await?
        != [[1]]
    {
        let message = format!("the ClickHouse user needs {grant}");
        return Err(SinkError::new(&sink::DENIED, message));
    }
    let comments = comments.unwrap_or_default();
    if comments.contains_key(position::TABLE) {
        let stamp = position::latest(client, &config.database)
            .await?
            .map(|it| it.1);
        // The node that checks a sink need not have the epoch of the node that runs it.
        config
            .writer
            .resume(stamp.map(|it| Stamp { epoch: 0, ..it }).as_ref())?;
    }
    let catalog = Catalog::new(client.clone(), &config.database, &comments)?;
    let mut views = HashMap::new();
    for it in tables {
        table(it, config)?;
        let view = view_name(&it.name);
        catalog.check_name(&it.name, comments.get(&view))?;
        if let Some(other) = views.insert(view, &it.name) {
            let message = format!(
                "{other} and {} would be the same ClickHouse view; exclude one",
                it.name
            );
            return Err(SinkError::new(&sink::INCOMPATIBLE, message));
        }
    }
    Ok(warnings(config, tables, years))
}

/// Returns one warning for each kind of risk, with the columns that have it.
fn warnings(config: &Config, tables: &[Arc<Table>], years: Years) -> Vec<String> {
    let rejects =
        |what: &str| format!("a row with {what} is rejected, unless text_columns names its column");
    let mut risks = [
        rejects(years.describe()),
        rejects("NaN in a decimal"),
        rejects("an array of several dimensions"),
        "a numeric without a precision, or with more than 76 digits, is stored as String"
            .to_owned(),
        "a table without a key is stored as a log of changes".to_owned(),
    ]
    .map(|risk| (risk, Vec::new()));
    for table in tables {
        let [dates, decimals, arrays, numerics, logs] = risks.each_mut().map(|(_, names)| names);
        logs.extend(table.key.is_empty().then(|| table.name.to_string()));
        for (index, column) in table.columns.iter().enumerate() {
            if config.is_text(&table.name, &column.name) {
                continue;
            }
            let target = Type::of(column, table.key.contains(&index), false);
            let name = || format!("{}.{}", table.name, column.name);
            dates.extend(matches!(target.scalar, Scalar::Date | Scalar::Timestamp).then(name));
            decimals.extend(matches!(target.scalar, Scalar::Decimal(..)).then(name));
            arrays.extend(target.is_array.then(name));
            numerics.extend(
                (column.base_type_oid == oid::NUMERIC && target.scalar == Scalar::Text).then(name),
            );
        }
    }
    let risks = risks.into_iter().filter(|(_, names)| !names.is_empty());
    let describe = |(risk, mut names): (String, Vec<String>)| {
        if let more @ 1.. = names.len().saturating_sub(NAMED_COLUMNS_MAX) {
            names.truncate(NAMED_COLUMNS_MAX);
            names.push(format!("and {more} more"));
        }
        format!("{risk}: {}", names.join(", "))
    };
    risks.map(describe).collect()
}
