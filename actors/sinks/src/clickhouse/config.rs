//! The URL and the options of a ClickHouse sink.

use pgcapture_engine::{
    dump::TableName,
    sink::{
        error::SinkError,
        rules::ColumnList,
        settings::{choice, option},
        stamp::Writer,
    },
};
use url::{Url, form_urlencoded};

use crate::{http::TLS_CA, sink::Target};

pub(super) const KEYLESS: &str = "keyless";
pub(super) const PASSWORD: &str = "password";
pub(super) const TEXT_COLUMNS: &str = "text_columns";

#[derive(Clone, Debug)]
pub(super) struct Config {
    pub(super) endpoint: Url,
    pub(super) user: String,
    pub(super) database: String,
    pub(super) writer: Writer,
    /// Whether a table without a key becomes a log of changes.
    pub(super) appends_keyless: bool,
    text_columns: ColumnList,
}

impl Config {
    pub(super) fn parse(target: &Target) -> Result<Self, SinkError> {
        let url = &target.url;
        let invalid = || SinkError::option("to", "expected clickhouse://USER@HOST:PORT/DATABASE");
        let (scheme, port) = match url.scheme() {
            "clickhouses" => ("https", 8443),
            _ if target.secrets.get(TLS_CA).is_some() => {
                return Err(SinkError::option(TLS_CA, "it needs a clickhouses:// URL"));
            }
            _ => ("http", 8123),
        };
        let (host, port) = (
            url.host_str().ok_or_else(invalid)?,
            url.port().unwrap_or(port),
        );
        let endpoint = Url::parse(&format!("{scheme}://{host}:{port}/")).map_err(|_| invalid())?;
        let database = url.path().trim_matches('/');
        if database.is_empty() || database.contains('/') || url.query().is_some() {
            return Err(invalid());
        }
        let keyless = choice(
            &target.options,
            KEYLESS,
            &[("halt", false), ("append", true)],
        )?;
        Ok(Self {
            endpoint,
            user: match url.username() {
                "" => "default".to_owned(),
                user => percent_decoded(user),
            },
            database: percent_decoded(database),
            writer: target.writer.clone(),
            appends_keyless: keyless.unwrap_or(false),
            text_columns: option(&target.options, TEXT_COLUMNS, ColumnList::parse)?
                .unwrap_or_default(),
        })
    }

    /// Returns whether the option `text_columns` names a column.
    pub(super) fn is_text(&self, table: &TableName, column: &str) -> bool {
        self.text_columns.contains(table, column)
    }
}

fn percent_decoded(text: &str) -> String {
    // Escape the characters that the form decoder treats specially. They are literal in a path or user name.
    let text = text
        .replace('+', "%2B")
        .replace('&', "%26")
        .replace('=', "%3D");
    form_urlencoded::parse(text.as_bytes())
        .map(|(name, _)| name)
        .collect()
}
