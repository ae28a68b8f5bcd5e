//! Renders views as tables, JSON, YAML or shell variables.
//!
//! Data goes to stdout and messages go to stderr. Terminal control characters are escaped in both
//! (see `plain`). Colour is used only on a terminal, and only if the user has not disabled it.

use std::io::{self, IsTerminal, Write as _};

use serde::Serialize;
use serde_json::Value;

use crate::{
    Format, Global,
    show::plain::{plain, plain_lines},
};

/// A longer cell is printed in full, but does not widen its column.
const PADDED_WIDTH_MAX: usize = 512;

/// A column heading, and whether the column appears only with `-o wide`.
pub type Column = (&'static str, bool);

/// A value that can be rendered in every output format.
pub trait View: Serialize {
    const COLUMNS: &'static [Column];
    /// Cells in the order of the columns.
    fn cells(&self) -> Vec<String>;
    /// Text printed below the table when something needs attention.
    fn hint(&self) -> Option<String> {
        None
    }
    /// Text that replaces the `name: value` lines of a single item.
    fn explanation(&self) -> Option<String> {
        None
    }
}

/// Prints a list.
pub fn list<T: View>(global: &Global, items: &[T]) -> io::Result<()> {
    match global.output {
        Format::Table | Format::Wide => {
            data(&table(items, global.output == Format::Wide))?;
            let hints = items.iter().filter_map(View::hint);
            notice(global, &hints.map(|hint| hint + "\n").collect::<String>());
            Ok(())
        }
        Format::Json | Format::Ndjson | Format::Yaml | Format::Env => value(global, items),
    }
}

/// Prints a single item. The table formats print it as `name: value` lines.
pub fn one<T: View>(global: &Global, item: &T) -> io::Result<()> {
    match global.output {
        Format::Table | Format::Wide => {
            if let Some(text) = item.explanation() {
                return data(&text);
            }
            let cells = item.cells();
            let width = T::COLUMNS.iter().map(|(name, _)| name.len()).max();
            let width = width.unwrap_or_default() + 1;
            let mut out = String::new();
            for ((name, _), cell) in T::COLUMNS.iter().zip(&cells) {
                let label = format!("{}:", name.to_lowercase());
                line(&mut out, &format!("{label:width$} {}", plain(cell)));
            }
            data(&out)?;
            if let Some(hint) = item.hint().filter(|_| !global.quiet) {
                stderr(&format!("{hint}\n"));
            }
            Ok(())
        }
        Format::Json | Format::Ndjson | Format::Yaml | Format::Env => value(global, item),
    }
}

/// Prints any value in a machine-readable format. The table formats fall back to JSON.
pub fn value<T: Serialize + ?Sized>(global: &Global, value: &T) -> io::Result<()> {
    let json = serde_json::to_value(value).map_err(io::Error::other)?;
    let mut out = String::new();
    match global.output {
        Format::Table | Format::Wide | Format::Json => {
            out = serde_json::to_string_pretty(&json).map_err(io::Error::other)?;
            out.push('\n');
        }
        Format::Ndjson => match json {
            Value::Array(items) => items
                .iter()
                .for_each(|item| line(&mut out, &item.to_string())),
            one @ (Value::Null
            | Value::Bool(_)
            | Value::Number(_)
            | Value::String(_)
            | Value::Object(_)) => line(&mut out, &one.to_string()),
        },
        Format::Yaml => yaml(&mut out, &json, 0),
        Format::Env => env(&mut out, "PGCAPTURE", &json),
    }
    data(&out)
}

/// Formats `lines` as an indented list.
pub fn bullets(lines: &[String]) -> String {
    let lines = lines.iter().map(|line| plain(line));
    lines.map(|line| format!("  {line}\n")).collect()
}

/// Joins names for a table cell. Returns a dash if there are none.
pub fn joined(names: &[String]) -> String {
    if names.is_empty() {
        "–".to_owned()
    } else {
        names.join(",")
    }
}

/// Writes to stdout.
pub fn data(text: &str) -> io::Result<()> {
    raw(&plain_lines(text))
}

/// Writes to stdout without escaping. Use it for intentional control sequences or text that is
/// already escaped.
pub(crate) fn raw(text: &str) -> io::Result<()> {
    let mut stdout = io::stdout().lock();
    stdout.write_all(text.as_bytes())?;
    stdout.flush()
}

/// Writes to stderr. Write errors are ignored because there is nowhere to report them.
pub fn stderr(text: &str) {
    stderr_with_prefix("", text);
}

/// Writes to stderr unless `--quiet` is set.
pub(crate) fn notice(global: &Global, text: &str) {
    if !global.quiet {
        stderr(text);
    }
}

/// Prints a command's plan: to stdout in a dry run, otherwise to stderr.
pub(crate) fn plan(
    global: &Global,
    dry_run: bool,
    view: &impl Serialize,
    text: &str,
) -> io::Result<()> {
    if !dry_run {
        notice(global, text);
        Ok(())
    } else if global.output.is_human_readable() {
        data(text)
    } else {
        value(global, view)
    }
}

/// Writes `text` to stderr after an unescaped prefix produced by [`style`].
pub(crate) fn stderr_with_prefix(styled: &str, text: &str) {
    let text = format!("{styled}{}", plain_lines(text));
    drop(io::stderr().lock().write_all(text.as_bytes()));
}

/// Colours `text` if stderr is a terminal and colour is enabled.
pub(crate) fn style(global: &Global, sgr: &str, text: &str) -> String {
    let is_plain = global.no_color
        || std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
        || std::env::var_os("CI").is_some()
        || !io::stderr().is_terminal();
    if is_plain {
        text.to_owned()
    } else {
        format!("\u{1b}[{sgr}m{text}\u{1b}[0m")
    }
}

/// Warns that a list is incomplete because `nodes` did not respond.
pub(crate) fn report_unreachable(global: &Global, nodes: &[String], what: &str) {
    if !nodes.is_empty() && !global.quiet {
        let nodes = nodes.join(", ");
        stderr(&format!(
            "! no response from {nodes}: {what}\n  next: pgcapture cluster status\n"
        ));
    }
}

fn table<T: View>(items: &[T], is_wide: bool) -> String {
    let columns: Vec<usize> = (0..T::COLUMNS.len())
        .filter(|at| {
            T::COLUMNS
                .get(*at)
                .is_some_and(|(_, wide)| is_wide || !wide)
        })
        .collect();
    let pick = |cells: &[String]| -> Vec<String> {
        let cells = columns.iter().map(|at| cells.get(*at));
        let cells =
            cells.map(|cell| cell.map_or_else(String::new, |cell| plain(cell).into_owned()));
        cells.collect()
    };
    let heads: Vec<String> = T::COLUMNS
        .iter()
        .map(|(name, _)| (*name).to_owned())
        .collect();
    let mut rows = vec![pick(&heads)];
    rows.extend(items.iter().map(|item| pick(&item.cells())));
    let width_of = |at: usize| {
        let cells = rows.iter().filter_map(|row| row.get(at));
        cells
            .map(|cell| cell.chars().count())
            .max()
            .unwrap_or(0)
            .min(PADDED_WIDTH_MAX)
    };
    let widths: Vec<usize> = (0..columns.len()).map(width_of).collect();
    let mut out = String::new();
    for row in &rows {
        let padded: Vec<String> = row
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("{cell:width$}"))
            .collect();
        line(&mut out, padded.join("  ").trim_end());
    }
    out
}

fn line(out: &mut String, text: &str) {
    out.push_str(text);
    out.push('\n');
}

fn yaml(out: &mut String, value: &Value, depth: usize) {
    let indent = "  ".repeat(depth);
    let mut entry = |head: String, value: &Value| match value {
        Value::Object(map) if !map.is_empty() => {
            line(out, &head);
            yaml(out, value, depth + 1);
        }
        Value::Array(items) if !items.is_empty() => {
            line(out, &head);
            yaml(out, value, depth + 1);
        }
        // JSON scalars and empty collections are already valid YAML.
        Value::Null
        | Value::Bool(_)
        | Value::Number(_)
        | Value::String(_)
        | Value::Array(_)
        | Value::Object(_) => line(out, &format!("{head} {value}")),
    };
    match value {
        Value::Object(map) => map
            .iter()
            .for_each(|(key, value)| entry(format!("{indent}{key}:"), value)),
        Value::Array(items) => items
            .iter()
            .for_each(|item| entry(format!("{indent}-"), item)),
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => {
            line(out, &format!("{indent}{value}"));
        }
    }
}

fn env(out: &mut String, name: &str, value: &Value) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                env(out, &format!("{name}_{}", key.to_ascii_uppercase()), value);
            }
        }
        Value::Array(items) => {
            for (at, value) in items.iter().enumerate() {
                env(out, &format!("{name}_{at}"), value);
            }
        }
        Value::String(text) => {
            line(out, &format!("{name}='{}'", text.replace('\'', "'\\''")));
        }
        Value::Null => line(out, &format!("{name}=")),
        Value::Bool(_) | Value::Number(_) => line(out, &format!("{name}={value}")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[derive(Serialize)]
    struct Slot {
        slot: &'static str,
        lag: u64,
    }

    impl View for Slot {
        const COLUMNS: &'static [Column] = &[("SLOT", false), ("SECRETLY", true), ("LAG", false)];
        fn cells(&self) -> Vec<String> {
            vec![
                self.slot.to_owned(),
                "wide".to_owned(),
                self.lag.to_string(),
            ]
        }
    }

    const SLOTS: [Slot; 2] = [
        Slot { slot: "a", lag: 1 },
        Slot {
            slot: "longer",
            lag: 22,
        },
    ];

    #[test]
    fn columns_are_aligned_and_wide_shows_all() {
        assert_eq!(table(&SLOTS, false), "SLOT    LAG\na       1\nlonger  22\n");
        assert!(table(&SLOTS, true).starts_with("SLOT    SECRETLY  LAG\n"));
    }

    #[test]
    fn control_characters_in_a_name_are_escaped() {
        let slot = "a\nb\u{1b}[2J";
        let rendered = table(&[Slot { slot, lag: 1 }], false);
        assert_eq!(rendered, "SLOT           LAG\na\\nb\\u001b[2J  1\n");
        assert_eq!(bullets(&[slot.to_owned()]), "  a\\nb\\u001b[2J\n");
    }

    #[test]
    fn yaml_nests_and_quotes() {
        let value =
            json!([{"name": "a: b", "tables": ["x", "y"], "none": [], "lag": {"bytes": 1}}]);
        let mut out = String::new();
        yaml(&mut out, &value, 0);
        let wanted = "-\n  name: \"a: b\"\n  tables:\n    - \"x\"\n    - \"y\"\n  none: []\n  lag:\n    bytes: 1\n";
        assert_eq!(out, wanted);
    }

    #[test]
    fn env_is_safe_for_a_shell() {
        let mut out = String::new();
        env(
            &mut out,
            "PGCAPTURE",
            &json!({"url": "it's", "port": 7700, "none": null}),
        );
        assert_eq!(
            out,
            "PGCAPTURE_URL='it'\\''s'\nPGCAPTURE_PORT=7700\nPGCAPTURE_NONE=\n"
        );
    }
}
