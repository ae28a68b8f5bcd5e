//! Halts a sink at a rename that would take a table, a column or an enum label out of its rules.

use crate::{
    apply::{
        change::Change,
        effects::{Effects, Object},
    },
    codes::sink::{NO_STREAM, RULE_MISMATCH},
    delivery::schemas::Statement,
    dump::TableName,
    sink::{error::SinkError, former_rules::FormerRule, rules::Rules},
};

/// Fails if a table's new name has fewer column rules or filters than a former name, whose schema is
/// empty if it is unknown.
pub(super) fn check_table(
    rules: &Rules,
    former: Option<&TableName>,
    name: &TableName,
) -> Result<(), SinkError> {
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
    let effects = Effects::of(row)
        .map_err(|_| SinkError::new(&NO_STREAM, "the record of a statement is malformed"))?
        .unwrap_or_default();
    let objects = effects.objects.iter().filter(|it| !it.is_uncapturable);
    let tables = objects.filter_map(Object::relation);
    Ok(tables.filter(|it| rules.selects(it)).collect())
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
            "the schema \"{from}\" was renamed to \"{to}\", which its column rules or filters do not match"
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
    if !matches!(
        statement,
        Statement::Rename { .. } | Statement::RenameColumn { .. }
    ) {
        return Ok(());
    }
    for name in selected_tables(rules, row)? {
        if let Statement::RenameColumn { from, to } = statement
            && rules.hides(&name, from)
            && !rules.hides(&name, to)
        {
            let message = format!(
                "the column \"{from}\" of {name} was renamed to \"{to}\", which is not masked or excluded"
            );
            return Err(SinkError::new(&RULE_MISMATCH, message));
        } else if let Statement::RenameColumn { from, to } = statement {
            check_former_rules(
                rules,
                former_rules,
                &format!("{name}.{to}"),
                |rule, other| !rule.hides(&name, from) || other.hides(&name, to),
            )?;
        } else if let Statement::Rename { from, to } = statement
            && to.table == name.table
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
    }
    Ok(())
}

/// Fails unless each former rule has a successor under the new name, which may be only the first of
/// several. `is_replaced(rule, others)` returns whether `others` protect under the new name what the
/// former `rule` protected under the old one.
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
