//! Keeps the rules of renamed and dropped names in force for a sink's backlog.
//!
//! After a rename, an operator replaces a rule for the old name with a rule for the new one. The
//! changes that the sink has not written yet still have the old name, and must stay masked.

use pgcapture_proto::pgcapture::TableSchema;

use super::{
    error::SinkError,
    rules::{Mask, Rules},
    words,
};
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

/// The source's time at the last removal of a rule, in microseconds since 1970.
const UNTIL: &str = "internal.former.until";

/// Returns the option that stores the removed entries of a list, newest first.
fn stored_name(list: &str) -> String {
    format!("internal.former.{list}")
}

/// Rules that were removed when their table or column no longer existed.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct FormerRules {
    /// Each element has one rule.
    rules: Vec<Rules>,
    until: PgTime,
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
        lacks_table || rule.columns.is_empty() && !rule.unmatched_columns(&self.schemas).is_empty()
    }
}

/// Returns the text and the rule of each entry. An invalid list has never been in force.
fn entries<'a>(text: Option<&'a String>, (list, separator): (&str, char)) -> Vec<(&'a str, Rules)> {
    let texts = text.and_then(|text| words::split(text, separator).ok());
    let texts = texts.into_iter().flatten().filter(|it| !it.is_empty());
    let parse = |text: &str| Rules::parse(&[(list.to_owned(), text.to_owned())].into()).ok();
    texts.filter_map(|it| Some((it, parse(it)?))).collect()
}

impl FormerRules {
    /// Reads the former rules from all options of a sink, including the node's own.
    ///
    /// # Errors
    ///
    /// Fails if their time is malformed.
    pub fn parse(stored: &Options) -> Result<Self, SinkError> {
        let until = stored.get(UNTIL).map_or(Ok(0), |it| it.parse::<i64>());
        let until = until.map_err(|error| SinkError::option(UNTIL, error.to_string()))?;
        let lists = LISTS.into_iter();
        let all = lists.flat_map(|list| entries(stored.get(&stored_name(list.0)), list));
        Ok(Self {
            rules: all.map(|(_, rule)| rule).collect(),
            until: PgTime::from_unix_micros(until),
        })
    }

    /// Returns the changes that store the rules which `after` removes and whose name is gone. A full
    /// list forgets its oldest entries.
    #[must_use]
    pub fn retain(stored: &Options, after: &Options, source: &SourceNames) -> OptionChanges {
        let mut changes = OptionChanges::new();
        for list @ (name, separator) in LISTS {
            let remaining = entries(after.get(name), list);
            let mut removed = entries(stored.get(name), list);
            removed.retain(|it| !remaining.contains(it) && source.lacks_name_of(&it.1));
            if removed.is_empty() {
                continue;
            }
            let mut earlier = entries(stored.get(&stored_name(name)), list);
            earlier.retain(|it| !removed.contains(it) && source.lacks_name_of(&it.1));
            let mut text = String::new();
            for (entry, _) in removed.into_iter().chain(earlier) {
                if text.len() + entry.len() <= OPTION_VALUE_BYTES_MAX {
                    text.push_str(entry);
                    text.push(separator);
                }
            }
            text.pop();
            changes.insert(stored_name(name), Some(text));
            let until = source.read_at.unix_micros().to_string();
            changes.insert(UNTIL.to_owned(), Some(until));
        }
        changes
    }

    /// Returns whether these rules apply to a change with this commit time.
    pub(super) fn cover(&self, commit_time: PgTime) -> bool {
        !self.rules.is_empty() && commit_time <= self.until
    }

    /// Returns `current` with the former rules of a table. It omits those that `is_valid` rejects,
    /// because removing a rule must get a sink past the halt that the rule has caused.
    pub(super) fn added_to(
        &self,
        current: &Rules,
        table: &TableName,
        has_hash_key: bool,
        is_valid: impl Fn(&Rules) -> bool,
    ) -> Rules {
        let mut rules = current.clone();
        for former in self.rules.iter().filter(|it| !it.is_exempt(table)) {
            let (mut extended, mut former) = (rules.clone(), former.clone());
            for (_, mask) in &mut former.masks {
                if *mask == Mask::Hash && !has_hash_key {
                    *mask = Mask::Null;
                }
            }
            extended.columns.extend(former.columns);
            extended.exclude_columns.extend(former.exclude_columns);
            extended.masks.extend(former.masks);
            extended.filters.extend(former.filters);
            if is_valid(&extended) {
                rules = extended;
            }
        }
        rules
    }
}
