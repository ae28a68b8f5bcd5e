//! The filters of a search: stream, table, operation and key.

use pgcapture_proto::pgcapture::{Change, Field};
use pgcapture_values::Types;
use prost_types::{ListValue, Struct, Value, value::Kind};

use super::row::text_of;
use crate::{error::Error, params::Params};

pub(crate) const OPERATIONS: [&str; 4] = ["INSERT", "UPDATE", "DELETE", "DDL"];

/// An empty filter matches everything.
#[derive(Clone, Debug, Default)]
pub(crate) struct Query {
    pub(crate) stream: String,
    pub(crate) table: String,
    pub(crate) operation: String,
    /// The value of any key column, or `column=value` pairs that are separated by commas.
    pub(crate) key: String,
}

impl Query {
    pub(crate) fn parse(params: &Params) -> Result<Self, Error> {
        let operation = params.get("op").to_ascii_uppercase();
        if !operation.is_empty() && !OPERATIONS.contains(&operation.as_str()) {
            return Err(Error::bad_request(format!(
                "the operation must be one of {}",
                OPERATIONS.join(", ")
            )));
        }
        Ok(Self {
            stream: params.get("stream").to_owned(),
            table: params.get("table").trim().to_owned(),
            operation,
            key: params.get("key").trim().to_owned(),
        })
    }

    pub(crate) fn parameters(&self) -> [(&'static str, &str); 4] {
        [
            ("stream", &self.stream),
            ("table", &self.table),
            ("op", &self.operation),
            ("key", &self.key),
        ]
    }

    /// Returns the options of a peek from `start` to `end`. The node applies all filters but the key.
    pub(super) fn options(&self, start: String, end: String) -> Struct {
        let list = |text: String| {
            let kind = Some(Kind::StringValue(text));
            Kind::ListValue(ListValue {
                values: vec![Value { kind }],
            })
        };
        let (is_ddl, has_operation) = (self.operation == "DDL", !self.operation.is_empty());
        let table = match self.table.as_str() {
            _ if is_ddl => Some("pgcapture.ddl_logs".to_owned()),
            "" => None,
            table if table.contains('.') => Some(table.to_owned()),
            table => Some(format!("*.{table}")),
        };
        let shows_ddl = is_ddl || (table.is_none() && !has_operation && self.key.is_empty());
        let mut options = vec![
            ("Client", Kind::StringValue("console".to_owned())),
            ("Peek", Kind::BoolValue(true)),
            ("CommitTime", Kind::BoolValue(true)),
            ("Gaps", Kind::BoolValue(true)),
            ("Truncate", Kind::BoolValue(!has_operation)),
            ("Ddl", Kind::BoolValue(shows_ddl)),
            ("BatchSize", Kind::NumberValue(256.0)),
            ("Start", Kind::StringValue(start)),
            ("End", Kind::StringValue(end)),
        ];
        options.extend(table.map(|it| ("Tables", list(it))));
        options.extend(
            (has_operation && !is_ddl).then(|| ("Operations", list(self.operation.clone()))),
        );
        let fields = options
            .into_iter()
            .map(|(name, kind)| (name.to_owned(), Value { kind: Some(kind) }));
        Struct {
            fields: fields.collect(),
        }
    }

    /// Whether `change` matches the key filter. The old row is checked too, so that an UPDATE that changes
    /// the key is found under both keys.
    pub(super) fn matches_key(&self, change: &Change, key: &[&Field], types: &Types) -> bool {
        if self.key.is_empty() {
            return true;
        }
        // Compare trimmed values, because the query is trimmed and `char(n)` values are padded.
        let has_value = |field: &Field, value: &str| {
            text_of(field, types).is_some_and(|it| it.trim() == value.trim())
        };
        let fields = || change.new.iter().chain(&change.old);
        let is_key = |field: &&Field| key.iter().any(|it| it.name == field.name);
        let has_pair = |pair: &str| {
            pair.split_once('=').is_some_and(|(name, value)| {
                fields().any(|it| it.name == name.trim() && has_value(it, value))
            })
        };
        fields().filter(is_key).any(|it| has_value(it, &self.key))
            || has_pair(&self.key)
            || self.key.split(',').all(has_pair)
    }

    /// Returns the first column that is named in the key filter but missing from `change`.
    pub(super) fn unknown_column(&self, change: &Change) -> Option<&str> {
        let mut names = self
            .key
            .split(',')
            .filter_map(|it| Some(it.split_once('=')?.0.trim()));
        names.find(|name| {
            change
                .new
                .iter()
                .chain(&change.old)
                .all(|it| it.name != *name)
        })
    }
}
