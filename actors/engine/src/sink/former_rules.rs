//! Keeps the rules of renamed and dropped names in force for a sink's backlog.
//!
//! After a rename, an operator replaces a rule for the old name with a rule for the new one. The
//! changes that the sink has not written yet still have the old name, and must stay masked.

use std::cmp::Reverse;

use pgcapture_proto::pgcapture::TableSchema;

use super::{error::SinkError, rules::Rules, words};
use crate::{
    cluster::{OPTION_VALUE_BYTES_MAX, OptionChanges, Options},
    dump::TableName,
    lsn::PgTime,
};

/// The options that restrict columns or rows, and the separators of their entries.
const LISTS: [(&str, char); 4] = [
    ("columns", ','),
    ("exclude_columns", ','),
    ("filter", ';'),
    ("mask", ','),
];

/// Returns the option that stores the removed entries of a list, newest first. Each entry starts
/// with the source's time of its removal, in microseconds since 1970, and a space.
fn stored_name(list: &str) -> String {
    format!("internal.former.{list}")
}

/// Rules that were removed when their table or column no longer existed, newest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FormerRules(Vec<FormerRule>);

#[derive(Clone, Debug, PartialEq)]
pub struct FormerRule {
    /// The option that had the rule.
    pub option: &'static str,
    pub text: String,
    /// Has exactly one column rule or filter.
    pub(super) rule: Rules,
    pub removed_at: PgTime,
}

/// The outcome of removing rules.
#[derive(Debug, Default)]
pub struct Removal {
    pub changes: OptionChanges,
    /// The removed rules that still apply to pending changes.
    pub retained: Vec<String>,
    /// The former rules that exceed the size limit of an option.
    pub forgotten: Vec<String>,
}

/// The names in a source's catalog.
#[derive(Clone, Debug)]
pub struct SourceNames {
    pub captured: Vec<TableName>,
    /// The schemas of the tables that the sink selects.
    pub schemas: Vec<TableSchema>,
    /// The source's time after the names were read.
    pub read_at: PgTime,
}

impl SourceNames {
    fn lacks_name_of(&self, rule: &Rules) -> bool {
        let lacks_table = self.captured.iter().all(|it| rule.is_exempt(it));
        // An entry of `columns` also hides the table's other columns, which still exist.
        let lacks_column =
            rule.columns.is_empty() && !rule.unmatched_columns(&self.schemas).is_empty();
        let lacks_filter_column = rule.filters.iter().any(|(pattern, predicate)| {
            let mut tables = self
                .schemas
                .iter()
                .filter(|it| pattern.matches(&it.schema, &it.table));
            tables.any(|table| {
                predicate.names_any(|name| table.columns.iter().all(|it| it.name != name))
            })
        });
        lacks_table || lacks_column || lacks_filter_column
    }
}

/// Returns the entries of a list. A list that cannot be split has never been in force.
fn entries(list: Option<&String>, separator: char) -> Vec<&str> {
    let entries = list.and_then(|text| words::split(text, separator).ok());
    entries
        .into_iter()
        .flatten()
        .filter(|it| !it.is_empty())
        .collect()
}

fn parse_entry(list: &str, text: &str) -> Result<Rules, SinkError> {
    Rules::parse(&[(list.to_owned(), text.to_owned())].into())
}

impl FormerRules {
    /// Reads the former rules from all options of a sink, including the node's own.
    ///
    /// # Errors
    ///
    /// Fails if one is malformed.
    pub fn parse(stored: &Options) -> Result<Self, SinkError> {
        let mut rules = Vec::new();
        for (list, separator) in LISTS {
            let name = stored_name(list);
            for entry in entries(stored.get(&name), separator) {
                let (time, text) = entry.split_once(' ').unwrap_or_default();
                let time = time
                    .parse::<i64>()
                    .map_err(|it| SinkError::option(&name, it.to_string()))?;
                rules.push(FormerRule {
                    option: list,
                    text: text.to_owned(),
                    rule: parse_entry(list, text)?,
                    removed_at: PgTime::from_unix_micros(time),
                });
            }
        }
        rules.sort_by_key(|it| Reverse(it.removed_at));
        Ok(Self(rules))
    }

    #[must_use]
    pub fn all(&self) -> &[FormerRule] {
        &self.0
    }

    /// Retains the rules that are in `stored` but not in `after`, and whose table or column no longer
    /// exists on the source.
    #[must_use]
    pub fn retain(stored: &Options, after: &Options, source: &SourceNames) -> Removal {
        let mut removal = Removal::default();
        let now = source.read_at.unix_micros().to_string();
        for (list, separator) in LISTS {
            let remaining = entries(after.get(list), separator);
            let mut removed = entries(stored.get(list), separator);
            removed.retain(|text| {
                !remaining.contains(text)
                    && parse_entry(list, text).is_ok_and(|it| source.lacks_name_of(&it))
            });
            if removed.is_empty() {
                continue;
            }
            let earlier = entries(stored.get(&stored_name(list)), separator).into_iter();
            let earlier = earlier
                .filter_map(|it| it.split_once(' '))
                .filter(|it| !removed.contains(&it.1));
            let mut value = String::new();
            for (time, text) in removed.iter().map(|it| (now.as_str(), *it)).chain(earlier) {
                let entry = format!("{time} {text}{separator}");
                if value.len() + entry.len() > OPTION_VALUE_BYTES_MAX {
                    removal.forgotten.push(text.to_owned());
                    continue;
                }
                value += &entry;
                removal
                    .retained
                    .extend(removed.contains(&text).then(|| text.to_owned()));
            }
            removal.changes.insert(stored_name(list), Some(value));
        }
        removal
    }

    /// Returns the rules that apply to a change with this commit time. None applies without a time.
    pub(super) fn at(&self, commit_time: Option<PgTime>) -> &[FormerRule] {
        let count = self
            .0
            .partition_point(|it| commit_time.is_some_and(|time| time <= it.removed_at));
        self.0.get(..count).unwrap_or_default()
    }
}

/// Returns `current` plus the former rules for `table`. Omits a former rule that `is_valid` rejects,
/// because removing a rule must let a sink get past a halt that the rule caused.
pub(super) fn combine(
    current: &Rules,
    former: &[FormerRule],
    table: &TableName,
    is_valid: impl Fn(&Rules) -> bool,
) -> Rules {
    let mut rules = current.clone();
    for FormerRule { rule, .. } in former.iter().filter(|it| !it.rule.is_exempt(table)) {
        let mut extended = rules.clone();
        // If the current rules list this table's `columns`, adding former entries would expose more columns.
        if !current.lists_columns_of(table) {
            extended.columns.extend_from_slice(&rule.columns);
        }
        extended
            .exclude_columns
            .extend_from_slice(&rule.exclude_columns);
        extended.masks.extend_from_slice(&rule.masks);
        extended.filters.extend_from_slice(&rule.filters);
        if is_valid(&extended) {
            rules = extended;
        }
    }
    rules
}
