//! Halts a sink at a rename that would take a table, a column or an enum label out of its rules.

use std::fmt::Display;

use crate::{
    apply::{
        change::Change,
        ddl::{Kind, Tokens},
        effects::{Effects, Object},
    },
    codes::sink::{NO_STREAM, RULE_MISMATCH},
    delivery::schemas::Statement,
    dump::TableName,
    sink::{error::SinkError, former_rules::FormerRule, rules::Rules},
};

/// Fails if renaming `former` to `name` takes the table out of a rule or an exclusion. `former.schema`
/// is empty if it is unknown.
pub(super) fn check_table(
    rules: &Rules,
    former: Option<&TableName>,
    name: &TableName,
) -> Result<(), SinkError> {
    if let Some(former) = former.filter(|former| rules.leaves_exclusion(former, name)) {
        let message = format!(
            "the excluded table \"{}\" is now {name}; add that name to exclude_tables, or remove the former one",
            former.table
        );
        return Err(SinkError::new(&RULE_MISMATCH, message));
    }
    let Some(former) = former.filter(|former| rules.is_escaped(former, name)) else {
        return Ok(());
    };
    let message = match former.schema.is_empty() {
        true => format!(
            "{name} was moved from an unknown schema, in which it may have had more column rules or filters"
        ),
        false => format!(
            "{former} was renamed to {name}, which its column rules or filters do not match"
        ),
    };
    Err(SinkError::new(&RULE_MISMATCH, message))
}

/// Returns the sink's tables that the statement in a row of `pgcapture.ddl_logs` has touched.
pub(super) fn selected_tables(
    rules: &Rules,
    row: &Change<'_>,
) -> Result<Vec<TableName>, SinkError> {
    let mut tables = capturable_tables(row)?;
    tables.retain(|it| rules.selects(it));
    Ok(tables)
}

fn capturable_tables(row: &Change<'_>) -> Result<Vec<TableName>, SinkError> {
    let effects = Effects::of(row)
        .map_err(|_| SinkError::new(&NO_STREAM, "the record of a statement is malformed"))?
        .unwrap_or_default();
    let objects = effects.objects.iter().filter(|it| !it.is_uncapturable);
    Ok(objects.filter_map(Object::relation).collect())
}

/// Checks a row of `pgcapture.ddl_logs`. Unlike a comparison of schemas, this also works after a
/// restart, and for a transaction that records no schemas.
pub(super) fn check_statement(
    rules: &Rules,
    former_rules: &[FormerRule],
    statement: &Statement,
    row: &Change<'_>,
) -> Result<(), SinkError> {
    if let Statement::RenameLabel { from, to } = statement
        && rules.lacks_label(from, to)
    {
        let message = format!(
            "the enum label '{from}' was renamed to '{to}', but a filter has only '{from}'; use '{to}' in that filter, or see \
             docs/sinks.md if its column has another type"
        );
        return Err(SinkError::new(&RULE_MISMATCH, message));
    }
    if let Statement::RenameSchema { from, to } = statement
        && rules.is_schema_escaped(from, to)
    {
        let message = format!(
            "the schema \"{from}\" was renamed to \"{to}\", which its exclusions, column rules or filters do not match"
        );
        return Err(SinkError::new(&RULE_MISMATCH, message));
    }
    if let Statement::RenameSchema { from, to } = statement {
        check_former_rules(rules, former_rules, to, |rule, other| {
            let mut tables = rule.restrictions().flat_map(|it| it.tables_in(from));
            tables.all(|table| {
                let (schema, table) = (to.clone(), table.to_owned());
                other.replaces(rule, &TableName { schema, table })
            })
        })?;
    }
    if let Statement::RenameColumn { from, to } = statement {
        return check_column(rules, former_rules, (from, to), row);
    }
    let Statement::Rename { from, to } = statement else {
        return Ok(());
    };
    for name in selected_tables(rules, row)?
        .into_iter()
        .filter(|it| it.table == to.table)
    {
        let is_moved = from.table == to.table;
        let former = TableName {
            schema: if is_moved { &from.schema } else { &name.schema }.clone(),
            table: from.table.clone(),
        };
        check_table(rules, Some(&former), &name)?;
        check_former_rules(rules, former_rules, &name.to_string(), |rule, other| {
            !rule.is_escaped(&former, &name) || other.replaces(rule, &name)
        })?;
    }
    Ok(())
}

fn check_column(
    rules: &Rules,
    former_rules: &[FormerRule],
    (from, to): (&str, &str),
    row: &Change<'_>,
) -> Result<(), SinkError> {
    let escapes = |subject: &dyn Display, lost: &str| {
        let message = format!(
            "the column \"{from}\" of {subject} was renamed to \"{to}\", which is not {lost}"
        );
        Err(SinkError::new(&RULE_MISMATCH, message))
    };
    // A statement that alters typed tables records their composite type instead of the tables.
    if rules.reveals_anywhere(from, to) && alters_typed_tables(row)? {
        return escapes(&"a typed table", "masked or excluded");
    }
    for name in selected_tables(rules, row)? {
        if rules.hides(&name, from) && !rules.hides(&name, to) {
            return escapes(&name, "masked or excluded");
        } else if rules.unlists(&name, from, to) {
            return escapes(&name, "listed in the option columns");
        }
        check_former_rules(
            rules,
            former_rules,
            &format!("{name}.{to}"),
            |rule, other| !rule.hides(&name, from) || other.hides(&name, to),
        )?;
    }
    Ok(())
}

fn alters_typed_tables(row: &Change<'_>) -> Result<bool, SinkError> {
    let query = row.text("query").unwrap_or_default();
    let object = Tokens(&query).filter(|it| it.kind == Kind::Word).nth(1);
    Ok(
        object.is_some_and(|it| it.text.eq_ignore_ascii_case("type"))
            && !capturable_tables(row)?.is_empty(),
    )
}

/// Fails unless each removed (former) rule has a replacement under the new name, which may itself be renamed later.
///
/// `is_replaced(rule, others)` returns whether `others` protect under the new name what `rule` protected under the old
/// name.
fn check_former_rules(
    current: &Rules,
    former: &[FormerRule],
    new_name: &str,
    is_replaced: impl Fn(&Rules, &Rules) -> bool,
) -> Result<(), SinkError> {
    let all = || {
        [current]
            .into_iter()
            .chain(former.iter().map(|it| &it.rule))
    };
    let Some(lost) = former
        .iter()
        .find(|it| !all().any(|other| is_replaced(&it.rule, other)))
    else {
        return Ok(());
    };
    let message = format!(
        "after a rename to {new_name}, no rule replaces the removed rule {}",
        lost.text
    );
    Err(SinkError::new(&RULE_MISMATCH, message))
}
