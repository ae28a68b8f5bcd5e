//! Parses and validates the options with which a consumer opens a Capture stream.
//!
//! The options are the `parameters` of `CaptureInit`. Old clients send an empty struct, which
//! selects exactly the behaviour they expect. Every other feature is opt-in.
//!
//! An unknown parameter is an error if the client sets `Client`, and is ignored otherwise. Unnamed
//! clients were written for servers that ignore unknown parameters, and must keep working.

use std::time::Duration;

use prost_types::{Struct, Value, value::Kind};
use regex::Regex;

use crate::{
    checkpoint::Checkpoint,
    delivery::filter::go_regex,
    excerpt::excerpt,
    lsn::{Lsn, PgTime},
    tables::pattern::TablePattern,
};

/// Maximum patterns per list, so that matching a new table takes only microseconds.
pub const PATTERNS_MAX: usize = 1_000;

/// Maximum changes per `CaptureBatch`. Change log batches have the same limit.
pub const BATCH_SIZE_MAX: u32 = 1_024;

/// Maximum length of a client name, in characters. Longer names are truncated.
pub const CLIENT_NAME_MAX: usize = 64;

/// The names of all parameters. `pgcapture.proto` documents each one.
pub const PARAMETERS: [&str; 21] = [
    "AckTimeout",
    "BatchSize",
    "Boundaries",
    "Client",
    "CommitTime",
    "Credits",
    "Ddl",
    "DumpMarks",
    "End",
    "ExcludeTables",
    "Gaps",
    "LogicalMessages",
    "MaxUnacked",
    "Mode",
    "Operations",
    "Peek",
    "Schemas",
    "Start",
    "TableRegex",
    "Tables",
    "Truncate",
];

/// The options of one session.
#[derive(Clone, Debug)]
pub struct CaptureOptions {
    /// The client program's name. Empty for old clients, which send none.
    pub client: String,
    /// Deliver only tables whose name contains a match.
    pub table_regex: Option<Regex>,
    /// Deliver only tables that match one of these patterns. Empty means all tables.
    pub tables: Vec<TablePattern>,
    /// Skip tables that match any of these patterns.
    pub exclude_tables: Vec<TablePattern>,
    /// Deliver only these operations.
    pub operations: Operations,
    /// Where a new subscription, or a peek, begins.
    pub start: StartAt,
    /// Deliver Begin and Commit.
    pub with_boundaries: bool,
    /// Deliver DDL, regardless of the table filters.
    pub with_ddl: bool,
    /// Deliver TRUNCATE.
    pub with_truncate: bool,
    /// Deliver `pg_logical_emit_message`.
    pub with_logical: bool,
    /// Deliver declared gaps.
    pub with_gaps: bool,
    /// Attach the commit time to every message.
    pub with_commit_time: bool,
    /// Attach table schemas to the messages at which they change.
    pub with_schemas: bool,
    /// Attach positions to dump rows, and mark the beginning and the end of each table's dump.
    pub with_dump_marks: bool,
    /// Maximum messages per batch. 0 disables batching.
    pub batch_size: u32,
    /// Deliver no more than this many messages until the consumer grants more.
    pub credits: Option<u64>,
    pub mode: Mode,
    /// Redeliver a message that is not acknowledged within this time.
    pub ack_timeout: Option<Duration>,
    /// Maximum unacknowledged messages, capped by the node's limit.
    pub max_unacked: Option<u32>,
    /// Read without a subscription and without acknowledgements.
    pub peek: bool,
    /// Where a peek ends.
    pub end: Option<EndAt>,
}

impl Default for CaptureOptions {
    fn default() -> Self {
        Self {
            client: String::new(),
            table_regex: None,
            tables: Vec::new(),
            exclude_tables: Vec::new(),
            operations: Operations::ALL,
            start: StartAt::Latest,
            with_boundaries: false,
            with_ddl: false,
            with_truncate: false,
            with_logical: false,
            with_gaps: false,
            with_commit_time: false,
            with_schemas: false,
            with_dump_marks: false,
            batch_size: 0,
            credits: None,
            mode: Mode::Shared,
            ack_timeout: None,
            max_unacked: None,
            peek: false,
            end: None,
        }
    }
}

/// How the sessions of one subscription share its messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Messages are distributed across all sessions.
    #[default]
    Shared,
    /// The oldest session receives all messages in order. Another session takes over when it ends.
    Ordered,
}

impl Mode {
    /// Returns the value as written in the `Mode` parameter.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Shared => "shared",
            Self::Ordered => "ordered",
        }
    }
}

/// A set of row operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operations(u8);

impl Operations {
    /// INSERT, UPDATE and DELETE.
    pub const ALL: Self = Self(0b111);

    #[must_use]
    pub const fn has_updates(self) -> bool {
        self.contains(1)
    }

    /// Returns whether the set contains the operation with this protobuf enum number.
    #[must_use]
    pub const fn contains(self, operation: u32) -> bool {
        operation < 8 && self.0 & (1 << operation) != 0
    }
}

/// The start position that the consumer requested. The caller resolves it to a change log position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StartAt {
    /// The oldest entry.
    Earliest,
    /// Only new changes.
    Latest,
    /// The first transaction that commits at or after this LSN.
    Lsn(Lsn),
    /// The change that follows this checkpoint.
    After(Checkpoint),
    /// The first transaction that committed at or after this time.
    Time(PgTime),
    /// Like `Time`, but this long before now.
    Ago(Duration),
}

/// Where a peek ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EndAt {
    /// At the durable end of the change log at the time the stream opens.
    Tail,
    /// After the last transaction that commits at or before this LSN.
    Lsn(Lsn),
    /// After the entry at this checkpoint.
    Checkpoint(Checkpoint),
}

/// An invalid parameter.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("parameter {name}: {reason}")]
pub struct OptionError {
    pub name: String,
    /// The problem, and the expected value.
    pub reason: String,
}

impl CaptureOptions {
    /// Parses `parameters`. Also returns the names of the unknown parameters that were ignored.
    ///
    /// # Errors
    ///
    /// Returns [`OptionError`] for the first invalid value, for incompatible parameters, and for an
    /// unknown parameter from a client that sets `Client`.
    pub fn parse(parameters: &Struct) -> Result<(Self, Vec<String>), OptionError> {
        let mut options = Self::default();
        let mut unknown = Vec::new();
        for (name, value) in &parameters.fields {
            let wrap = |reason| OptionError {
                name: name.clone(),
                reason,
            };
            // An explicit null selects the default.
            if matches!(value.kind, None | Some(Kind::NullValue(_))) {
                continue;
            }
            if !options.set(name, value).map_err(wrap)? {
                unknown.push(name.clone());
            }
        }
        options.check_relations()?;
        if let Some(name) = unknown.first().filter(|_| !options.client.is_empty()) {
            let nearest = nearest(name);
            let reason = format!("unknown parameter; the closest match is {nearest}");
            let name = name.clone();
            return Err(OptionError { name, reason });
        }
        Ok((options, unknown))
    }

    fn set(&mut self, name: &str, value: &Value) -> Result<bool, String> {
        match name {
            "Client" => self.client = text(value)?.chars().take(CLIENT_NAME_MAX).collect(),
            // Old clients send an empty string when they have no filter.
            "TableRegex" => match text(value)? {
                "" => self.table_regex = None,
                pattern => self.table_regex = Some(go_regex::compile(pattern)?),
            },
            "Tables" => self.tables = patterns(value)?,
            "ExcludeTables" => self.exclude_tables = patterns(value)?,
            "Operations" => self.operations = operations(value)?,
            "Start" => self.start = start(text(value)?)?,
            "Boundaries" => self.with_boundaries = flag(value)?,
            "Ddl" => self.with_ddl = flag(value)?,
            "Truncate" => self.with_truncate = flag(value)?,
            "LogicalMessages" => self.with_logical = flag(value)?,
            "Gaps" => self.with_gaps = flag(value)?,
            "CommitTime" => self.with_commit_time = flag(value)?,
            "Schemas" => self.with_schemas = flag(value)?,
            "DumpMarks" => self.with_dump_marks = flag(value)?,
            "BatchSize" => {
                let size = count(value, u32::MAX)?;
                self.batch_size = size.min(BATCH_SIZE_MAX);
            }
            "Credits" => self.credits = Some(u64::from(count(value, u32::MAX)?)),
            "Mode" => {
                self.mode = match text(value)? {
                    "shared" => Mode::Shared,
                    "ordered" => Mode::Ordered,
                    other => return Err(format!("\"{other}\" is neither shared nor ordered")),
                }
            }
            "AckTimeout" => {
                let timeout = duration(text(value)?)?;
                self.ack_timeout = (!timeout.is_zero()).then_some(timeout);
            }
            "MaxUnacked" => {
                let most = count(value, u32::MAX)?;
                self.max_unacked = (most > 0).then_some(most);
            }
            "Peek" => self.peek = flag(value)?,
            "End" => self.end = Some(end(text(value)?)?),
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn check_relations(&self) -> Result<(), OptionError> {
        const NEEDS_ORDER: &str =
            "works only if one session receives all messages; set Mode to ordered";
        let is_shared = self.mode == Mode::Shared && !self.peek;
        let (name, reason) = if self.end.is_some() && !self.peek {
            ("End", "works only with Peek: a subscription has no end")
        } else if self.with_dump_marks && self.peek {
            (
                "DumpMarks",
                "does not work with Peek, which receives no dumps",
            )
        } else if self.with_dump_marks && is_shared {
            ("DumpMarks", NEEDS_ORDER)
        } else if self.with_schemas && is_shared {
            ("Schemas", NEEDS_ORDER)
        } else {
            return Ok(());
        };
        Err(OptionError {
            name: name.to_owned(),
            reason: reason.to_owned(),
        })
    }
}

/// Returns the known parameter whose name is most similar to `name`.
#[must_use]
pub fn nearest(name: &str) -> &'static str {
    let name = name.to_ascii_lowercase();
    let likeness = |known: &str| strsim::jaro_winkler(&known.to_ascii_lowercase(), &name);
    let likest = PARAMETERS
        .into_iter()
        .max_by(|a, b| likeness(a).total_cmp(&likeness(b)));
    likest.unwrap_or_default()
}

fn text(value: &Value) -> Result<&str, String> {
    match &value.kind {
        Some(Kind::StringValue(text)) => Ok(text),
        other => Err(format!(
            "expected a string, got {}",
            kind_name(other.as_ref())
        )),
    }
}

fn flag(value: &Value) -> Result<bool, String> {
    match &value.kind {
        Some(Kind::BoolValue(flag)) => Ok(*flag),
        other => Err(format!(
            "expected true or false, got {}",
            kind_name(other.as_ref())
        )),
    }
}

fn count(value: &Value, most: u32) -> Result<u32, String> {
    let Some(Kind::NumberValue(number)) = value.kind else {
        return Err(format!(
            "expected a number, got {}",
            kind_name(value.kind.as_ref())
        ));
    };
    if number.fract() != 0.0 || !(0.0..=f64::from(most)).contains(&number) {
        return Err(format!("{number} is not a whole number from 0 to {most}"));
    }
    #[expect(
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "checked above: whole and within u32"
    )]
    Ok(number as u32)
}

fn texts(value: &Value) -> Result<Vec<&str>, String> {
    match &value.kind {
        Some(Kind::ListValue(list)) if list.values.len() > PATTERNS_MAX => {
            Err(format!("more than {PATTERNS_MAX} entries"))
        }
        Some(Kind::ListValue(list)) => list.values.iter().map(text).collect(),
        Some(Kind::StringValue(one)) => Ok(vec![one]),
        other => Err(format!(
            "expected a list of strings, got {}",
            kind_name(other.as_ref())
        )),
    }
}

fn patterns(value: &Value) -> Result<Vec<TablePattern>, String> {
    texts(value)?
        .into_iter()
        .map(|pattern| TablePattern::parse(pattern).map_err(|error| error.to_string()))
        .collect()
}

fn operations(value: &Value) -> Result<Operations, String> {
    let mut set = 0;
    for word in texts(value)? {
        set |= match word.to_ascii_uppercase().as_str() {
            "INSERT" => 1,
            "UPDATE" => 2,
            "DELETE" => 4,
            _ => return Err(format!("\"{word}\" is not INSERT, UPDATE or DELETE")),
        };
    }
    if set == 0 {
        return Err("the list is empty; omit it to receive every operation".to_owned());
    }
    Ok(Operations(set))
}

/// Parses a start position: `earliest`, `latest`, an LSN, a checkpoint, an RFC 3339 time or a
/// relative time such as `-10m`. The error message lists the accepted formats.
pub fn start(text: &str) -> Result<StartAt, String> {
    match text {
        "earliest" => return Ok(StartAt::Earliest),
        "latest" => return Ok(StartAt::Latest),
        _ => {}
    }
    if let Some(ago) = text.strip_prefix('-') {
        return duration(ago).map(StartAt::Ago);
    }
    if let Ok(lsn) = text.parse() {
        return Ok(StartAt::Lsn(lsn));
    }
    if let Ok(checkpoint) = text.parse() {
        return Ok(StartAt::After(checkpoint));
    }
    let moment = text.parse::<jiff::Timestamp>().map_err(|_| {
        format!(
            "\"{}\" is not a start position; expected earliest, latest, an LSN such as \
             16/B374D848, a checkpoint such as 16/B374D848|1f, a time such as 2026-01-31T08:00:00Z, \
             or -10m",
            excerpt(text)
        )
    })?;
    Ok(StartAt::Time(PgTime::from_unix_micros(
        moment.as_microsecond(),
    )))
}

fn end(text: &str) -> Result<EndAt, String> {
    if text == "tail" {
        return Ok(EndAt::Tail);
    }
    if let Ok(lsn) = text.parse() {
        return Ok(EndAt::Lsn(lsn));
    }
    text.parse().map(EndAt::Checkpoint).map_err(|_| {
        let text = excerpt(text);
        format!("\"{text}\" is neither \"tail\" nor an LSN such as 16/B374D848, nor a checkpoint")
    })
}

/// Parses a duration: a number followed by `us`, `ms`, `s`, `m`, `h` or `d`. Parts can be combined,
/// as in `1h30m`. A plain `0` is also accepted.
pub fn duration(text: &str) -> Result<Duration, String> {
    let bad = || {
        let text = excerpt(text);
        format!("\"{text}\" is not a duration; expected one such as 500ms, 30s or 10m")
    };
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let mut total = Duration::ZERO;
    let mut rest = text;
    while !rest.is_empty() {
        let digits = rest
            .find(|c: char| !c.is_ascii_digit() && c != '.')
            .ok_or_else(bad)?;
        let (number, after) = rest.split_at(digits);
        let unit_end = after
            .find(|c: char| !c.is_ascii_alphabetic())
            .unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_end);
        let seconds = match unit {
            "us" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3_600.0,
            "d" => 86_400.0,
            _ => return Err(bad()),
        };
        let number: f64 = number.parse().map_err(|_| bad())?;
        let part = Duration::try_from_secs_f64(number * seconds).map_err(|_| bad())?;
        total = total.checked_add(part).ok_or_else(bad)?;
        rest = after;
    }
    (!text.is_empty()).then_some(total).ok_or_else(bad)
}

fn kind_name(kind: Option<&Kind>) -> &'static str {
    match kind {
        None | Some(Kind::NullValue(_)) => "null",
        Some(Kind::NumberValue(_)) => "a number",
        Some(Kind::StringValue(_)) => "a string",
        Some(Kind::BoolValue(_)) => "true or false",
        Some(Kind::StructValue(_)) => "a struct",
        Some(Kind::ListValue(_)) => "a list",
    }
}

#[cfg(test)]
mod tests;
