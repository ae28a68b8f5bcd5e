//! A change as the console shows it: the values of each column before and after, shortened.

use std::{
    collections::HashMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use jiff::Timestamp;
use pgcapture_config::units::human_bytes;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    lsn::{Lsn, PgTime},
};
use pgcapture_proto::pgcapture::{CaptureMessage, Change, Field, change::Operation, field};
use pgcapture_values::{Types, Value, growth, text};

/// A larger value is not converted to text.
const VALUE_BYTES_MAX: usize = 1 << 20;

/// Total number of characters shown for a row's values. Each value gets an equal share, clamped to `VALUE_CHARS`.
const ROW_CHARS: usize = 8_000;
const VALUE_CHARS: std::ops::RangeInclusive<usize> = 40..=2_000;

const SUMMARY_CHARS_MAX: usize = 160;

/// The columns of `pgcapture.ddl_logs` that are of interest to a person.
const DDL_COLUMNS: [&str; 3] = ["query", "role", "search_path"];

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Cell {
    /// The value's text, possibly shortened, and a hash of the whole value.
    Value(String, u64),
    Null,
    /// A TOASTed value that an UPDATE did not change, which PostgreSQL omits.
    Unchanged,
    /// An old value that is unknown. PostgreSQL sends old values only with `REPLICA IDENTITY FULL`.
    NotSent,
    /// The row does not exist on this side of the change: before an INSERT, or after a DELETE.
    Absent,
}

#[derive(Clone, Debug)]
pub(crate) struct Column {
    pub(crate) name: String,
    pub(crate) is_key: bool,
    pub(crate) before: Cell,
    pub(crate) after: Cell,
}

#[derive(Clone, Debug)]
pub(crate) struct Row {
    pub(crate) checkpoint: Checkpoint,
    pub(crate) committed: Option<Timestamp>,
    /// INSERT, UPDATE, DELETE, TRUNCATE, DDL or GAP.
    pub(crate) operation: &'static str,
    pub(crate) table: String,
    /// `column=value` pairs, or a description for a message without a row.
    pub(crate) key: String,
    pub(crate) columns: Vec<Column>,
    /// Whether some old values were filled in from the previous change of the same row.
    pub(crate) has_earlier_values: bool,
}

impl Column {
    pub(crate) fn is_changed(&self) -> bool {
        let is_known = |cell: &Cell| matches!(cell, Cell::Value(..) | Cell::Null);
        is_known(&self.before) && is_known(&self.after) && self.before != self.after
    }
}

impl Row {
    fn new(message: &CaptureMessage, operation: &'static str, table: String, key: String) -> Self {
        let checkpoint = message
            .checkpoint
            .as_ref()
            .map(|it| Checkpoint::new(Lsn(it.lsn), it.seq));
        let committed = i64::try_from(message.commit_time)
            .ok()
            .filter(|it| *it != 0);
        Self {
            checkpoint: checkpoint.unwrap_or_default(),
            committed: committed
                .and_then(|it| Timestamp::from_microsecond(PgTime(it).unix_micros()).ok()),
            operation,
            table,
            key,
            columns: Vec::new(),
            has_earlier_values: false,
        }
    }

    /// Converts a TRUNCATE or a gap.
    pub(super) fn of_event(message: &CaptureMessage) -> Option<Self> {
        if let Some(truncate) = &message.truncate {
            let tables = truncate
                .relations
                .iter()
                .map(|it| format!("{}.{}", it.schema, it.table));
            let tables = shortened(&tables.collect::<Vec<_>>().join(", "), *VALUE_CHARS.end());
            return Some(Self::new(message, "TRUNCATE", tables, String::new()));
        }
        let gap = message.gap.as_ref()?;
        let text = format!(
            "changes after {} may be missing: {} {}",
            Lsn(gap.from_lsn),
            gap.reason,
            gap.detail
        );
        Some(Self::new(message, "GAP", String::new(), text))
    }

    pub(super) fn of_change(
        message: &CaptureMessage,
        change: &Change,
        key: &[&Field],
        unchanged: &[String],
        types: &Types,
    ) -> Self {
        if (change.schema.as_str(), change.table.as_str()) == ("pgcapture", "ddl_logs") {
            let fields = change
                .new
                .iter()
                .filter(|it| DDL_COLUMNS.contains(&it.name.as_str()));
            let columns = fields.map(|it| Column {
                name: it.name.clone(),
                is_key: false,
                before: Cell::Absent,
                after: cell(it, types, ROW_CHARS),
            });
            return Self {
                columns: columns.collect(),
                ..Self::new(message, "DDL", String::new(), String::new())
            };
        }
        let pairs = key.iter().map(|it| {
            let value = text_of(it, types).unwrap_or_else(|| "NULL".to_owned());
            format!("{}={}", it.name, shortened(&value, SUMMARY_CHARS_MAX))
        });
        let (table, pairs) = (
            format!("{}.{}", change.schema, change.table),
            pairs.collect::<Vec<_>>(),
        );
        Self {
            columns: columns(change, key, unchanged, types),
            ..Self::new(message, change.op().as_str_name(), table, pairs.join(","))
        }
    }

    pub(crate) fn lacks_old_values(&self) -> bool {
        self.columns.iter().any(|it| it.before == Cell::NotSent)
    }

    /// Returns one line: the statement, the changed columns if they are known, or else the new values.
    pub(crate) fn summary(&self) -> String {
        let text = |cell: &Cell| match cell {
            Cell::Value(text, _) => Some(text.clone()),
            Cell::Null => Some("NULL".to_owned()),
            Cell::Unchanged | Cell::NotSent | Cell::Absent => None,
        };
        let has_changes = self.columns.iter().any(Column::is_changed);
        let parts = self.columns.iter().filter_map(|it| match self.operation {
            "DDL" => text(&it.after).filter(|_| it.name == "query"),
            _ if it.is_changed() => Some(format!(
                "{}: {} → {}",
                it.name,
                text(&it.before)?,
                text(&it.after)?
            )),
            _ if has_changes || it.is_key => None,
            _ => Some(format!("{}: {}", it.name, text(&it.after)?)),
        });
        shortened(
            &parts.take(8).collect::<Vec<_>>().join(", "),
            SUMMARY_CHARS_MAX,
        )
    }
}

fn columns(change: &Change, key: &[&Field], unchanged: &[String], types: &Types) -> Vec<Column> {
    let is_key = |name: &str| key.iter().any(|it| it.name == name);
    let count = change.new.len().max(change.old.len()).max(1);
    let chars_max = (ROW_CHARS / count).clamp(*VALUE_CHARS.start(), *VALUE_CHARS.end());
    let old: HashMap<_, _> = change.old.iter().map(|it| (it.name.as_str(), it)).collect();
    // If the old row has a non-key column, PostgreSQL sent the whole row, so its missing columns are NULL.
    let is_old_whole = !change.old.iter().all(|it| is_key(&it.name));
    let column = |name: &str, after: Cell| {
        let before = match (change.op(), old.get(name)) {
            (Operation::Insert, _) => Cell::Absent,
            (_, Some(field)) => cell(field, types, chars_max),
            (_, None) if is_old_whole => Cell::Null,
            // PostgreSQL sends the old key whenever it changes, so this key column is unchanged.
            (_, None) if is_key(name) => after.clone(),
            (_, None) => Cell::NotSent,
        };
        Column {
            name: name.to_owned(),
            is_key: is_key(name),
            before,
            after,
        }
    };
    if change.op() == Operation::Delete {
        return change
            .old
            .iter()
            .map(|it| column(&it.name, Cell::Absent))
            .collect();
    }
    let sent = change
        .new
        .iter()
        .map(|it| column(&it.name, cell(it, types, chars_max)));
    sent.chain(unchanged.iter().map(|name| column(name, Cell::Unchanged)))
        .collect()
}

/// Fills in old values that PostgreSQL did not send, from the previous change of the same row. `rows` must
/// be ordered newest first, and must not skip any change of a row that it contains.
pub(super) fn fill_earlier_values(rows: &mut [Row]) {
    let mut latest: HashMap<(String, String), Vec<Column>> = HashMap::new();
    for row in rows.iter_mut().rev() {
        // A TRUNCATE, gap, DDL or key change can alter a row without a change under its key, so forget all values.
        if row.columns.is_empty()
            || row.operation == "DDL"
            || row.columns.iter().any(|it| it.is_key && it.is_changed())
        {
            latest.clear();
        }
        let id = (row.table.clone(), row.key.clone());
        let earlier = latest
            .remove(&id)
            .filter(|_| row.operation != "INSERT" && !row.key.is_empty());
        for known in earlier
            .into_iter()
            .flatten()
            .filter(|it| matches!(it.after, Cell::Value(..) | Cell::Null))
        {
            match row.columns.iter_mut().find(|it| it.name == known.name) {
                Some(column) if column.before == Cell::NotSent => column.before = known.after,
                None if row.operation == "DELETE" => row.columns.push(Column {
                    before: known.after,
                    after: Cell::Absent,
                    ..known
                }),
                Some(_) | None => continue,
            }
            row.has_earlier_values = true;
        }
        latest.insert(id, row.columns.clone());
    }
}

fn bytes_of(field: &Field) -> Option<&[u8]> {
    Some(match field.value.as_ref()? {
        field::Value::Binary(bytes) => bytes,
        field::Value::Text(text) => text.as_bytes(),
    })
}

/// Returns the value as PostgreSQL prints it, or `None` for NULL.
pub(super) fn text_of(field: &Field, types: &Types) -> Option<String> {
    let value = Value::from_field(types, field);
    let length = match field.value.as_ref()? {
        field::Value::Binary(bytes) => {
            growth::of(types, field.oid, bytes).saturating_add(bytes.len())
        }
        field::Value::Text(text) => text.len(),
    };
    if length > VALUE_BYTES_MAX {
        return Some(format!("… ({})", human_bytes(length as u64)));
    }
    let mut out = String::new();
    text::write(types, value, &mut out);
    Some(out)
}

fn cell(field: &Field, types: &Types, chars_max: usize) -> Cell {
    let Some(text) = text_of(field, types) else {
        return Cell::Null;
    };
    let mut hasher = DefaultHasher::new();
    bytes_of(field).hash(&mut hasher);
    Cell::Value(shortened(&text, chars_max), hasher.finish())
}

fn shortened(text: &str, chars_max: usize) -> String {
    match text.char_indices().nth(chars_max) {
        Some((end, _)) => format!("{}…", text.get(..end).unwrap_or_default()),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn field(name: &str, value: &str) -> Field {
        Field {
            name: name.to_owned(),
            oid: 25,
            value: Some(field::Value::Text(value.to_owned())),
            key: name == "id",
        }
    }

    fn row(operation: Operation, new: Vec<Field>, old: Vec<Field>) -> Row {
        let change = Change {
            op: operation.into(),
            new,
            old,
            ..Change::default()
        };
        let (key, _) = pgcapture_values::guess::Guess::default().key_and_unchanged(&change);
        Row::of_change(
            &CaptureMessage::default(),
            &change,
            &key,
            &[],
            &Types::default(),
        )
    }

    fn order(operation: Operation, state: &str) -> Row {
        row(
            operation,
            vec![field("id", "7"), field("state", state)],
            Vec::new(),
        )
    }

    #[test]
    fn a_small_value_with_a_huge_text_is_shown_by_its_size() {
        let header = [1, 0, 1700, 100, 1].map(i32::to_be_bytes).concat();
        let number = [0, 10, 1, 25_000, 0, 0, 1].map(i16::to_be_bytes).concat();
        let array = [header, number.repeat(100)].concat();
        let field = Field {
            oid: 1231,
            value: Some(field::Value::Binary(array.into())),
            ..Field::default()
        };
        let text = text_of(&field, &Types::default()).unwrap();
        assert!(text.starts_with("… (9.5 MiB"), "{text:.40}");
    }

    #[test]
    fn old_values_come_from_the_previous_change_of_the_row() {
        let delete = row(Operation::Delete, Vec::new(), vec![field("id", "7")]);
        let mut rows = [
            delete,
            order(Operation::Update, "paid"),
            order(Operation::Insert, "new"),
        ];
        assert_eq!(rows[1].columns[1].before, Cell::NotSent);
        fill_earlier_values(&mut rows);
        assert_eq!(rows[1].summary(), "state: new → paid");
        assert_eq!(rows[0].columns[1].before, rows[1].columns[1].after);
    }

    #[test]
    fn old_values_are_not_taken_from_before_a_gap() {
        let gap = Row::new(
            &CaptureMessage::default(),
            "GAP",
            String::new(),
            String::new(),
        );
        let mut rows = [
            order(Operation::Update, "paid"),
            gap,
            order(Operation::Insert, "new"),
        ];
        fill_earlier_values(&mut rows);
        assert_eq!(rows[0].columns[1].before, Cell::NotSent);
    }

    #[test]
    fn a_whole_old_row_omits_only_nulls_and_long_values_are_compared_whole() {
        let long = "x".repeat(ROW_CHARS);
        let new = vec![
            field("id", "7"),
            field("note", &format!("{long}b")),
            field("state", "paid"),
        ];
        let row = row(
            Operation::Update,
            new,
            vec![field("id", "7"), field("note", &format!("{long}a"))],
        );
        let changed: Vec<_> = row.columns.iter().map(Column::is_changed).collect();
        assert_eq!(
            (changed, &row.columns[2].before),
            (vec![false, true, true], &Cell::Null)
        );
    }
}
