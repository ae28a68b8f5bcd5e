//! The options that all sinks share.
//!
//! The cluster state stores a sink's options as text. A released option must keep accepting its
//! stored values.

use std::time::Duration;

use prost_types::{ListValue, Struct, Value, value::Kind};
use url::Url;

use super::{allow::parse_destination, error::SinkError, former_rules::FormerRules, rules::Rules};
use crate::{
    cluster::{Options, SecretRef},
    delivery::capture_options::{BATCH_SIZE_MAX, duration},
    tables::pattern::TablePattern,
};

/// The kind of a sink's spec in the cluster state.
pub const SINK_KIND: &str = "sink";

/// The name of a sink's subscription is this prefix and the name of the sink.
pub const CONSUMER_PREFIX: &str = "sink.";

/// The names of the shared options.
pub const OPTION_NAMES: &[&str] = &[
    "batch_rows",
    "columns",
    "dead_letter",
    "dead_letter_secret",
    "debezium_schema",
    "exclude_columns",
    "exclude_tables",
    "filter",
    "flush_interval",
    "format",
    "mask",
    "mask_key",
    "messages",
    "resync",
    "retry_for",
    "tables",
    "to",
    "truncate",
    "unchanged",
];

/// The options whose change makes the rows in the target differ from those that a dump would write.
pub const RULE_OPTIONS: &[&str] = &[
    "columns",
    "exclude_columns",
    "exclude_tables",
    "filter",
    "mask",
    "mask_key",
    "tables",
];

const BATCH_ROWS_MAX: usize = 1_000_000;

/// A longer interval would hold the rows in memory, and the WAL on the source, for too long.
const FLUSH_INTERVAL_MAX: Duration = Duration::from_mins(15);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// pgcapture's own JSON events.
    Json,
    Debezium,
    Parquet,
}

/// What a sink does at a TRUNCATE.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OnTruncate {
    Apply,
    Ignore,
    Halt,
}

/// The parsed shared options of a sink. `None` leaves the choice to the kind of target.
#[derive(Clone, Debug, PartialEq)]
pub struct Settings {
    pub to: Url,
    pub format: Option<Format>,
    /// Whether Debezium's events have the `schema` part.
    pub has_debezium_schema: Option<bool>,
    pub rules: Rules,
    /// Rules that were removed after their table or column ceased to exist. Set by the node, not by the user.
    pub former_rules: FormerRules,
    pub mask_key: Option<SecretRef>,
    pub dead_letter: Option<Url>,
    /// The signing secret, if the dead letters go to a webhook.
    pub dead_letter_secret: Option<SecretRef>,
    pub on_truncate: OnTruncate,
    /// Whether a row with an unchanged TOASTed value is rejected instead of written.
    pub rejects_unchanged: bool,
    pub forwards_messages: bool,
    /// Whether stale tables are dumped again without a command.
    pub resyncs_automatically: bool,
    /// How long the sink retries without any success before it halts.
    pub retry_for: Duration,
    pub batch_rows: Option<usize>,
    pub flush_interval: Option<Duration>,
}

/// Parses the option `name` if it is set.
///
/// # Errors
///
/// Returns the parser's reason, with the option's name.
pub fn option<T>(
    options: &Options,
    name: &str,
    parse: impl FnOnce(&str) -> Result<T, String>,
) -> Result<Option<T>, SinkError> {
    let parsed = options.get(name).map(|text| parse(text)).transpose();
    parsed.map_err(|reason| SinkError::option(name, reason))
}

/// Parses the option `name`, whose values are `choices`.
///
/// # Errors
///
/// Fails for any other value, and lists the choices.
pub fn choice<T: Copy>(
    options: &Options,
    name: &str,
    choices: &[(&str, T)],
) -> Result<Option<T>, SinkError> {
    option(options, name, |text| {
        let found = choices.iter().find(|(word, _)| *word == text);
        found.map(|(_, value)| *value).ok_or_else(|| {
            let words: Vec<_> = choices.iter().map(|(word, _)| *word).collect();
            format!("expected one of {}", words.join(", "))
        })
    })
}

/// Parses the option `name`, which is `true` or `false`.
///
/// # Errors
///
/// Fails for any other value.
pub fn flag(options: &Options, name: &str) -> Result<Option<bool>, SinkError> {
    choice(options, name, &[("true", true), ("false", false)])
}

/// Parses a reference to a secret.
///
/// # Errors
///
/// Fails for any other text, without quoting it.
pub fn secret_ref(text: &str) -> Result<SecretRef, String> {
    text.parse::<SecretRef>().map_err(|error| error.to_string())
}

impl Settings {
    /// Parses the shared options, and ignores all others.
    ///
    /// # Errors
    ///
    /// Fails at the first invalid option.
    pub fn parse(options: &Options) -> Result<Self, SinkError> {
        let to = option(options, "to", parse_destination)?;
        let formats = [
            ("json", Format::Json),
            ("jsonl", Format::Json),
            ("debezium", Format::Debezium),
            ("parquet", Format::Parquet),
        ];
        let on_truncate = [
            ("apply", OnTruncate::Apply),
            ("ignore", OnTruncate::Ignore),
            ("halt", OnTruncate::Halt),
        ];
        let unchanged = choice(options, "unchanged", &[("keep", false), ("reject", true)])?;
        let resync = choice(options, "resync", &[("auto", true), ("manual", false)])?;
        let settings = Self {
            to: to.ok_or_else(|| SinkError::option("to", "it is required"))?,
            format: choice(options, "format", &formats)?,
            has_debezium_schema: flag(options, "debezium_schema")?,
            rules: Rules::parse(options)?,
            former_rules: FormerRules::default(),
            mask_key: option(options, "mask_key", secret_ref)?,
            dead_letter: option(options, "dead_letter", parse_destination)?,
            dead_letter_secret: option(options, "dead_letter_secret", secret_ref)?,
            on_truncate: choice(options, "truncate", &on_truncate)?.unwrap_or(OnTruncate::Apply),
            rejects_unchanged: unchanged.unwrap_or(false),
            forwards_messages: flag(options, "messages")?.unwrap_or(false),
            resyncs_automatically: resync.unwrap_or(true),
            retry_for: option(options, "retry_for", duration)?.unwrap_or(Duration::from_hours(72)),
            batch_rows: option(options, "batch_rows", batch_rows)?,
            flush_interval: option(options, "flush_interval", flush_interval)?,
        };
        if settings.rules.needs_hash_key() && settings.mask_key.is_none() {
            let reason = "a hash needs the option mask_key, such as mask_key=file:/path";
            return Err(SinkError::option("mask", reason));
        }
        Ok(settings)
    }

    /// Returns the parameters of the sink's session.
    #[must_use]
    pub fn session_parameters(&self, with_transaction_ids: bool) -> Struct {
        let text = |text: String| Value::from(Kind::StringValue(text));
        let list = |patterns: &[TablePattern]| {
            let values = patterns.iter().map(|it| text(it.to_string())).collect();
            Kind::ListValue(ListValue { values })
        };
        let flags = [
            "Schemas",
            // The statements show whether a rename escapes a rule, and whether a key from before the session is replaced.
            "Ddl",
            "DumpMarks",
            "Truncate",
            "Gaps",
            "LogicalMessages",
            "CommitTime",
        ];
        let mut fields: Vec<_> = flags.map(|name| (name, Kind::BoolValue(true))).into();
        fields.extend([
            ("Client", Kind::StringValue("sink".to_owned())),
            ("Mode", Kind::StringValue("ordered".to_owned())),
            ("BatchSize", Kind::NumberValue(BATCH_SIZE_MAX.into())),
            ("Boundaries", Kind::BoolValue(with_transaction_ids)),
            ("Tables", list(&self.rules.tables)),
            ("ExcludeTables", list(&self.rules.exclude_tables)),
        ]);
        let fields = fields.into_iter();
        Struct {
            fields: fields
                .map(|(name, kind)| (name.to_owned(), kind.into()))
                .collect(),
        }
    }
}

fn batch_rows(text: &str) -> Result<usize, String> {
    let rows = text
        .parse()
        .ok()
        .filter(|it| (1..=BATCH_ROWS_MAX).contains(it));
    rows.ok_or_else(|| format!("expected a number from 1 to {BATCH_ROWS_MAX}"))
}

fn flush_interval(text: &str) -> Result<Duration, String> {
    let interval = Some(duration(text)?).filter(|it| *it <= FLUSH_INTERVAL_MAX);
    interval.ok_or_else(|| "the maximum is 15m".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{delivery::capture_options::CaptureOptions, sink::testing::options};

    #[test]
    fn an_invalid_option_is_named_in_the_error() {
        for (name, value) in [
            ("batch_rows", "0"),
            ("columns", "users.email"),
            ("columns", "public.users.*"),
            ("dead_letter", "/tmp/x"),
            ("exclude_columns", "public.users.\"a"),
            ("filter", "total > 1"),
            ("filter", "orders: total >"),
            ("flush_interval", "1h"),
            ("format", "avro"),
            ("mask", "public.users.email"),
            ("mask", "public.users.email=md5"),
            ("mask", "public.users.email=hash"),
            ("mask_key", "hunter2"),
            ("retry_for", "3"),
            ("tables", "public."),
        ] {
            let error = Settings::parse(&options(&[(name, value)])).unwrap_err();
            assert_eq!(error.code.code, "PGC-K01");
            assert!(error.message.contains(&format!("\"{name}\"")), "{error}");
            assert!(!error.message.contains("hunter2"), "{error}");
        }
    }

    #[test]
    fn the_gateway_accepts_the_session_parameters() {
        for (tables, count) in [("", 0), ("public.a, \"x,y\".*", 2)] {
            let settings = Settings::parse(&options(&[("tables", tables)])).unwrap();
            let (parsed, unknown) =
                CaptureOptions::parse(&settings.session_parameters(true)).unwrap();
            assert!(unknown.is_empty() && parsed.with_schemas && parsed.with_boundaries);
            assert_eq!(parsed.tables.len(), count);
        }
    }
}
