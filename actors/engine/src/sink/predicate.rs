//! Row filters: conditions on a row's columns, with SQL's three-valued logic.
//!
//! A comparison is accepted only for types where it has the same result as in PostgreSQL. Text
//! therefore has no `<` or `>`, which depend on a collation.

mod constant;
mod syntax;

use pgcapture_values::Value;

use self::{
    constant::Constant,
    syntax::{Comparison, Condition, Literal},
};
use super::{cells::Cells, table::Table};

/// A parsed condition.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Predicate(Condition<String, Literal>);

/// A condition on the columns of one table. A column is `None` if the schema is incomplete and
/// lacks it.
#[derive(Debug)]
pub(super) struct BoundPredicate(Condition<Option<usize>, Option<Constant>>);

/// The results that a condition can have. There is more than one if a value is absent.
#[derive(Clone, Copy, Debug)]
struct Outcomes {
    can_be_true: bool,
    can_be_false: bool,
    can_be_null: bool,
}

impl Outcomes {
    const ANY: Self = Self {
        can_be_true: true,
        can_be_false: true,
        can_be_null: true,
    };

    fn of(result: Option<bool>) -> Self {
        Self {
            can_be_true: result == Some(true),
            can_be_false: result == Some(false),
            can_be_null: result.is_none(),
        }
    }

    const fn not(self) -> Self {
        Self {
            can_be_true: self.can_be_false,
            can_be_false: self.can_be_true,
            can_be_null: self.can_be_null,
        }
    }

    const fn and(self, other: Self) -> Self {
        Self {
            can_be_true: self.can_be_true && other.can_be_true,
            can_be_false: self.can_be_false || other.can_be_false,
            can_be_null: (self.can_be_null && (other.can_be_true || other.can_be_null))
                || (other.can_be_null && self.can_be_true),
        }
    }
}

impl Predicate {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        syntax::parse(text).map(Self)
    }

    /// Returns whether `test` holds for any column in the condition.
    pub(super) fn names_any(&self, test: impl Fn(&str) -> bool) -> bool {
        self.any(|name, _| test(name))
    }

    /// Returns whether the condition has this text as a constant.
    pub(super) fn has_text(&self, text: &str) -> bool {
        self.any(|_, literal| matches!(literal, Some(Literal::Text(it)) if it == text))
    }

    fn any(&self, test: impl Fn(&str, Option<&Literal>) -> bool) -> bool {
        let mut pending = vec![&self.0];
        while let Some(condition) = pending.pop() {
            match condition {
                Condition::And(parts) => pending.extend(parts),
                Condition::Not(inner) => pending.push(inner),
                Condition::IsNull(name) if test(name, None) => return true,
                Condition::Compare(name, _, literal) if test(name, Some(literal)) => return true,
                Condition::IsNull(_) | Condition::Compare(..) => {}
            }
        }
        false
    }

    /// Resolves the columns and converts the literals to their types.
    pub(super) fn bind(&self, table: &Table, is_complete: bool) -> Result<BoundPredicate, String> {
        bind(&self.0, table, is_complete).map(BoundPredicate)
    }
}

fn bind(
    condition: &Condition<String, Literal>,
    table: &Table,
    is_complete: bool,
) -> Result<Condition<Option<usize>, Option<Constant>>, String> {
    let position = |name: &str| match table.position(name) {
        None if is_complete => Err(format!("the table has no column \"{name}\"")),
        found => Ok(found),
    };
    Ok(match condition {
        Condition::And(parts) => {
            let parts = parts.iter().map(|part| bind(part, table, is_complete));
            Condition::And(parts.collect::<Result<_, _>>()?)
        }
        Condition::Not(inner) => Condition::Not(Box::new(bind(inner, table, is_complete)?)),
        Condition::IsNull(name) => Condition::IsNull(position(name)?),
        Condition::Compare(name, comparison, literal) => {
            let index = position(name)?;
            let column = index.and_then(|index| table.columns.get(index));
            let column = column.filter(|column| column.type_oid != 0);
            let is_ordering = !matches!(comparison, Comparison::Equal);
            let constant = column.map(|it| Constant::new(table, it, literal, is_ordering));
            Condition::Compare(index, *comparison, constant.transpose()?)
        }
    })
}

impl BoundPredicate {
    /// Fails if the condition compares an enum with a text that is not one of its labels.
    pub(super) fn check_labels(&self, table: &Table) -> Result<(), String> {
        check_labels(&self.0, table)
    }

    /// Returns whether the condition is true for a row, or `None` if that depends on an absent value.
    pub(super) fn matches(&self, table: &Table, cells: &Cells) -> Option<bool> {
        let outcomes = evaluate(&self.0, table, cells);
        let can_fail = outcomes.can_be_false || outcomes.can_be_null;
        (outcomes.can_be_true != can_fail).then_some(outcomes.can_be_true)
    }
}

fn check_labels(
    condition: &Condition<Option<usize>, Option<Constant>>,
    table: &Table,
) -> Result<(), String> {
    match condition {
        Condition::And(parts) => parts.iter().try_for_each(|part| check_labels(part, table)),
        Condition::Not(inner) => check_labels(inner, table),
        Condition::Compare(Some(index), _, Some(Constant::Text(text))) => {
            let column = table.columns.get(*index);
            match column.filter(|it| !it.enum_labels.is_empty() && !it.enum_labels.contains(text)) {
                None => Ok(()),
                Some(column) => Err(format!(
                    "the enum of column \"{}\" has no label '{text}'; its labels are {}",
                    column.name,
                    column.enum_labels.join(", ")
                )),
            }
        }
        Condition::IsNull(_) | Condition::Compare(..) => Ok(()),
    }
}

fn evaluate(
    condition: &Condition<Option<usize>, Option<Constant>>,
    table: &Table,
    cells: &Cells,
) -> Outcomes {
    let value = |index: Option<usize>| table.value(table.columns.get(index?)?, cells.get(index?)?);
    match condition {
        Condition::And(parts) => {
            let parts = parts.iter().map(|part| evaluate(part, table, cells));
            parts.fold(Outcomes::of(Some(true)), Outcomes::and)
        }
        Condition::Not(inner) => evaluate(inner, table, cells).not(),
        Condition::IsNull(index) => match value(*index) {
            Some(value) => Outcomes::of(Some(value == Value::Null)),
            None => Outcomes::ANY,
        },
        Condition::Compare(index, comparison, constant) => match (value(*index), constant) {
            (Some(Value::Null), _) => Outcomes::of(None),
            (Some(value), Some(constant)) => match constant.compare(table, value) {
                Some(ordering) => Outcomes::of(Some(comparison.holds(ordering))),
                None => Outcomes::ANY,
            },
            (None, _) | (_, None) => Outcomes::ANY,
        },
    }
}

#[cfg(test)]
mod tests;
