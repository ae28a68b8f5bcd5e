//! Formats a change as one line, either with a template or as JSON.
//!
//! A column that an UPDATE omitted because it is unchanged is always shown. JSON lists it next to
//! the values. Text shows an unquoted placeholder instead of its value.

use std::borrow::Cow;

use pgcapture_engine::lsn::{Lsn, PgTime};
use pgcapture_proto::pgcapture::{CaptureMessage, Change, Checkpoint, Field};
use pgcapture_values::{Value, guess::Guess, json};

use super::{
    template::{Part, Template},
    types::TypeCache,
};
use crate::show::plain::plain;

/// Placeholder for an unchanged column that PostgreSQL did not send.
const UNCHANGED: &str = "<unchanged-toast>";

/// The JSON placeholder, kept for compatibility. The line's `unchanged` list distinguishes it from
/// a real document with the same content.
const UNCHANGED_JSON: &str = "{\"unchanged\":true}";

/// Maximum characters per value on a terminal. Longer values would push other columns off the
/// screen.
pub(super) const VALUE_CHARS_MAX: usize = 1_000;

/// Formats messages as output lines.
#[derive(Debug)]
pub(super) struct Lines {
    pub(super) types: TypeCache,
    template: Option<Template>,
    guess: Guess,
    /// Values are truncated to this many characters, except in JSON output.
    value_max: Option<usize>,
}

impl Lines {
    /// Without a template, each line is a JSON object.
    pub(super) fn new(template: Option<Template>, value_max: Option<usize>) -> Self {
        Self {
            types: TypeCache::default(),
            template,
            guess: Guess::default(),
            value_max,
        }
    }

    /// Appends the line for `message`. Returns false if the message has nothing to show.
    pub(super) fn write(&mut self, out: &mut String, message: &CaptureMessage) -> bool {
        let Some(change) = &message.change else {
            return self.write_other(out, message);
        };
        let (key, unchanged) = self.guess.key_and_unchanged(change);
        let Some(Template(parts)) = &self.template else {
            self.write_json(out, message, change, &key, &unchanged);
            return true;
        };
        let checkpoint = message.checkpoint.clone().unwrap_or_default();
        for part in parts {
            match part {
                Part::Literal(text) => out.push_str(text),
                Part::Time => out.push_str(&time_text(message.commit_time)),
                Part::Operation => out.push_str(operation(change)),
                Part::Table => out.push_str(&plain(&table_text(&change.schema, &change.table))),
                Part::Key => self.write_key(out, &key),
                Part::Row => self.write_row(out, &change.new, &unchanged),
                Part::Old => self.write_row(out, &change.old, &[]),
                Part::Lsn => out.push_str(&Lsn(checkpoint.lsn).to_string()),
                Part::Seq => out.push_str(&checkpoint.seq.to_string()),
                Part::Checkpoint => out.push_str(&checkpoint_text(&checkpoint)),
            }
        }
        true
    }

    fn write_json(
        &self,
        out: &mut String,
        message: &CaptureMessage,
        change: &Change,
        key: &[&Field],
        unchanged: &[String],
    ) {
        let checkpoint = message.checkpoint.as_ref().map(checkpoint_text);
        let texts = [
            ("time", Some(time_text(message.commit_time))),
            ("op", Some(operation(change).to_owned())),
            ("schema", Some(change.schema.clone())),
            ("table", Some(change.table.clone())),
            ("checkpoint", checkpoint),
        ];
        write_texts(out, texts);
        out.push_str(",\"key\":");
        self.write_object(out, key.iter().copied(), &[], UNCHANGED_JSON, None);
        out.push_str(",\"new\":");
        self.write_object(out, &change.new, unchanged, UNCHANGED_JSON, None);
        out.push_str(",\"old\":");
        self.write_object(out, &change.old, &[], UNCHANGED_JSON, None);
        out.push_str(",\"unchanged\":[");
        for (at, name) in unchanged.iter().enumerate() {
            out.push_str(if at == 0 { "" } else { "," });
            write_text(name, out);
        }
        out.push_str("]}\n");
    }

    /// Writes a TRUNCATE or a gap. They have no row, so the template does not apply.
    fn write_other(&self, out: &mut String, message: &CaptureMessage) -> bool {
        let (op, detail) = if let Some(truncate) = &message.truncate {
            let relations = truncate.relations.iter();
            let names = relations.map(|r| table_text(&r.schema, &r.table));
            ("TRUNCATE", names.collect::<Vec<_>>().join(","))
        } else if let Some(gap) = &message.gap {
            let to = if gap.to_lsn == 0 {
                "?".to_owned()
            } else {
                Lsn(gap.to_lsn).to_string()
            };
            let from = Lsn(gap.from_lsn);
            ("GAP", format!("{from}..{to} {} {}", gap.reason, gap.detail))
        } else {
            return false;
        };
        let time = time_text(message.commit_time);
        if self.template.is_some() {
            out.push_str(&format!("{time} {op} {}\n", plain(&detail)));
        } else {
            let texts = [
                ("time", Some(time)),
                ("op", Some(op.to_owned())),
                ("detail", Some(detail)),
                (
                    "checkpoint",
                    message.checkpoint.as_ref().map(checkpoint_text),
                ),
            ];
            write_texts(out, texts);
            out.push_str("}\n");
        }
        true
    }

    fn write_key(&self, out: &mut String, key: &[&Field]) {
        let types = &self.types.known;
        for (at, field) in key.iter().enumerate() {
            out.push_str(if at == 0 { "" } else { "," });
            out.push_str(&plain(&field.name));
            out.push('=');
            let start = out.len();
            json::write_unquoted(types, Value::from_field(types, field), out);
            escape_controls(out, start);
            truncate(out, start, self.value_max);
        }
    }

    /// Writes a row as human-readable JSON. The markers for unchanged and truncated values are
    /// unquoted, so they cannot be mistaken for data.
    fn write_row(&self, out: &mut String, row: &[Field], unchanged: &[String]) {
        self.write_object(out, row, unchanged, UNCHANGED, self.value_max);
    }

    /// Writes a row as a JSON object. Each `unchanged` column has `placeholder` as its value.
    fn write_object<'a>(
        &self,
        out: &mut String,
        row: impl IntoIterator<Item = &'a Field>,
        unchanged: &'a [String],
        placeholder: &str,
        value_max: Option<usize>,
    ) {
        let types = &self.types.known;
        let sent = row.into_iter().map(|field| (&field.name, Some(field)));
        let omitted = unchanged.iter().map(|name| (name, None));
        out.push('{');
        for (at, (name, field)) in sent.chain(omitted).enumerate() {
            out.push_str(if at == 0 { "" } else { "," });
            write_text(name, out);
            out.push(':');
            let Some(field) = field else {
                out.push_str(placeholder);
                continue;
            };
            let start = out.len();
            json::write(types, Value::from_field(types, field), out);
            escape_controls(out, start);
            truncate(out, start, value_max);
        }
        out.push('}');
    }
}

/// Truncates the value that begins at `start` to `max` characters.
fn truncate(out: &mut String, start: usize, max: Option<usize>) {
    let value = out.get(start..).unwrap_or_default();
    let Some((end, _)) = max.and_then(|max| value.char_indices().nth(max)) else {
        return;
    };
    let count = value.chars().count();
    out.truncate(start + end);
    out.push_str(&format!("…<{count} characters; --full shows them>"));
}

/// Escapes the terminal control characters in `out[start..]`. The escapes are JSON's, so JSON stays equivalent.
fn escape_controls(out: &mut String, start: usize) {
    if let Cow::Owned(escaped) = plain(out.get(start..).unwrap_or_default()) {
        out.replace_range(start.., &escaped);
    }
}

/// Appends `text` as a JSON string that is safe for a terminal.
fn write_text(text: &str, out: &mut String) {
    let start = out.len();
    json::write_string(text, out);
    escape_controls(out, start);
}

/// Opens a JSON object and writes string fields into it.
fn write_texts<const N: usize>(out: &mut String, texts: [(&str, Option<String>); N]) {
    for (at, (name, text)) in texts.into_iter().enumerate() {
        out.push(if at == 0 { '{' } else { ',' });
        write_text(name, out);
        out.push(':');
        match text {
            Some(text) => write_text(&text, out),
            None => out.push_str("null"),
        }
    }
}

fn operation(change: &Change) -> &'static str {
    change.op().as_str_name()
}

fn table_text(schema: &str, table: &str) -> String {
    format!("{schema}.{table}")
}

fn time_text(commit_time: u64) -> String {
    let micros = i64::try_from(commit_time).unwrap_or_default();
    let moment = jiff::Timestamp::from_microsecond(PgTime(micros).unix_micros());
    match moment {
        Ok(moment) if commit_time != 0 => format!("{moment:.3}"),
        _ => "-".to_owned(),
    }
}

/// Formats a checkpoint, for example `16/B374D848|1f`.
fn checkpoint_text(checkpoint: &Checkpoint) -> String {
    let lsn = pgcapture_engine::lsn::Lsn(checkpoint.lsn);
    pgcapture_engine::checkpoint::Checkpoint::new(lsn, checkpoint.seq).to_string()
}

#[cfg(test)]
mod tests;
