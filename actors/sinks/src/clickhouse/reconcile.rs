//! Decides how the target must change for a table's schema, and whether the table needs a resync.
//!
//! After the decided change is applied, the same schema needs no further change. A crash can
//! therefore repeat a decision at any point.

use std::collections::BTreeMap;

use pgcapture_engine::{
    lsn::PgTime,
    sink::table::{Column, Exactness, SWITCHED, Table},
};
use pgcapture_values::oid;

use super::{
    config::Config,
    layout::{Details, FORMAT, Layout, Slot, stored_column},
    sql,
    types::{Scalar, Type},
    value::Years,
};

const REPLACED: &str = "the table may have been renamed or replaced";
const RETYPED: &str = "a column's type changed";
const REMASKED: &str =
    "a column was renamed into or out of a mask, or a hashed column's type changed";
const RELABELLED: &str = "an enum label was renamed";
const UNCERTAIN: &str = "the table changed, and the stream does not show exactly how";

pub(super) struct Context<'a> {
    pub(super) config: &'a Config,
    pub(super) years: Years,
    pub(super) now: PgTime,
    /// The commit time of the event that has the schema.
    pub(super) commit_time: Option<PgTime>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan {
    /// The ID is 0 for a new storage table. The revision is not yet increased.
    pub(super) layout: Layout,
    /// The SQL values of added slots in existing rows, by slot ID.
    pub(super) defaults: BTreeMap<u32, String>,
    /// The reason for a resync, which must be requested before the change.
    pub(super) resync: Option<&'static str>,
}

impl Context<'_> {
    /// Returns whether a layout's OID and numbers describe the table as it was before this event.
    fn trusts(&self, layout: &Layout) -> bool {
        layout.observed_at.is_none() || layout.observed_at < self.commit_time
    }

    fn slot(&self, id: u32, table: &Table, index: usize, column: &Column) -> Slot {
        let is_text = self.config.is_text(&table.name, &column.name);
        let mut target = Type::of(column, table.key.contains(&index), is_text);
        // The append-only log of a keyless table also has entries without values, such as a truncation.
        target.is_nullable |= table.key.is_empty();
        Slot {
            id,
            target,
            is_text,
            source: stored_column(column),
        }
    }
}

/// Plans for a table whose schema lists all columns. `layouts` has one layout per name.
pub(super) fn reconcile(layouts: &[&Layout], table: &Table, context: &Context<'_>) -> Plan {
    let is_exact = table.exactness == Exactness::Exact;
    let is_own = |it: &&Layout| it.writer == context.config.writer.id;
    let all = || layouts.iter().copied();
    let by_name = all().find(|it| it.name == table.name);
    let by_oid = all().filter(is_own).filter(|it| it.has_oid_of(table));
    let by_oid = by_oid.max_by_key(|it| (!is_exact || context.trusts(it), it.revision));
    if is_exact && let Some(stored) = by_oid {
        return alter(stored, table, context, true);
    }
    match by_name {
        Some(stored) if !is_own(&stored) => {
            create(table, context, Some("another sink wrote the table"))
        }
        Some(stored) if stored.incarnation != table.incarnation => {
            carry_over(stored, table, context)
        }
        // A keyless table's log is not replaced: it keeps its entries, and a resync adds the new rows.
        Some(stored)
            if is_exact && context.trusts(stored) && stored.oid != 0 && !stored.is_log() =>
        {
            create(table, context, Some("another table took its name"))
        }
        Some(stored) if is_exact => alter(stored, table, context, false),
        Some(stored) => {
            // The table may have had another name since this layout was written.
            let was_away = by_oid.is_some_and(|it| it.revision > stored.revision);
            match has_same_shape(stored, table, context) && !was_away {
                true => note_details(stored, table, context),
                false => {
                    let mut plan = alter(stored, table, context, false);
                    plan.resync = plan.resync.or(was_away.then_some(REPLACED));
                    plan
                }
            }
        }
        None => {
            // A layout from a newer catalog has the wrong OID if its table was renamed to this one.
            let is_foreign = |it: &Layout| it.incarnation != table.incarnation;
            let is_doubtful =
                |it: &Layout| it.oid == 0 || is_foreign(it) || (is_exact && !context.trusts(it));
            let mut former = all().filter(|it| is_doubtful(it) || table.oid == 0);
            let has_noted_oid = |it: &Layout| {
                it.noted
                    .as_ref()
                    .is_some_and(|it| it.oid != 0 && it.oid == table.oid)
            };
            let may_be_renamed = by_oid.is_some()
                || all().any(has_noted_oid)
                || (table.is_renamed && all().any(is_foreign))
                || former.any(|it| has_same_columns(it, table));
            create(table, context, may_be_renamed.then_some(REPLACED))
        }
    }
}

/// Plans for a table whose layout describes another database of the source. Only the names are comparable, and the rows stay
/// readable until the resync ends.
fn carry_over(stored: &Layout, table: &Table, context: &Context<'_>) -> Plan {
    let mut stored = stored.clone();
    stored.incarnation = table.incarnation;
    // A failover of PostgreSQL also starts an incarnation, and keeps the OIDs.
    if table.exactness != Exactness::Exact
        && stored.details() == Details::of(table)
        && has_same_shape(&stored, table, context)
    {
        return note_details(&stored, table, context);
    }
    (stored.oid, stored.last_number, stored.noted) = (0, 0, None);
    for slot in &mut stored.slots {
        slot.source.number = 0;
    }
    Plan {
        resync: Some(SWITCHED),
        ..alter(&stored, table, context, false)
    }
}

/// Plans an empty storage table, which replaces any other with the table's name.
pub(super) fn create(table: &Table, context: &Context<'_>, resync: Option<&'static str>) -> Plan {
    let columns = table.columns.iter().enumerate().zip(1..);
    let slots = columns.map(|((index, column), id)| context.slot(id, table, index, column));
    let slots: Vec<_> = slots.collect();
    let layout = Layout {
        format: FORMAT,
        id: 0,
        revision: 0,
        writer: context.config.writer.id.clone(),
        name: table.name.clone(),
        oid: table.oid,
        incarnation: table.incarnation,
        key: key_of(table, &slots),
        last_slot: slots.last().map_or(0, |slot| slot.id),
        last_number: table.last_number,
        slots,
        observed_at: (table.exactness != Exactness::Exact).then_some(context.now),
        noted: None,
        min_version: 0,
    };
    let defaults = BTreeMap::new();
    Plan {
        layout,
        defaults,
        resync,
    }
}

fn key_of(table: &Table, slots: &[Slot]) -> Vec<u32> {
    let key = table.key.iter().filter_map(|index| slots.get(*index));
    key.map(|slot| slot.id).collect()
}

/// Returns whether a slot has this column's name and type. An unknown type matches any.
pub(super) fn is_same_column(slot: &Slot, column: &Column) -> bool {
    slot.source.name == column.name && [0, slot.source.type_oid].contains(&column.type_oid)
}

pub(super) fn has_same_columns(stored: &Layout, table: &Table) -> bool {
    let is_stored = |column| stored.slots.iter().any(|it| is_same_column(it, column));
    stored.slots.len() == table.columns.len() && table.columns.iter().all(is_stored)
}

/// Returns whether the key has the stored names and types, in any order.
pub(super) fn has_same_key(stored: &Layout, table: &Table) -> bool {
    let mut key = table.key.iter().filter_map(|it| table.columns.get(*it));
    stored.key.len() == table.key.len()
        && key.all(|column| stored.key_slots().any(|it| is_same_column(it, column)))
}

fn has_same_shape(stored: &Layout, table: &Table, context: &Context<'_>) -> bool {
    let is_text = |slot: &Slot| context.config.is_text(&table.name, &slot.source.name);
    has_same_columns(stored, table)
        && has_same_key(stored, table)
        && stored
            .slots
            .iter()
            .all(|slot| slot.is_text == is_text(slot))
}

fn has_lost_label(before: &Column, after: &Column) -> bool {
    let mut labels = before.enum_labels.iter();
    after.number != 0 && labels.any(|label| !after.enum_labels.contains(label))
}

/// Returns a resync reason if the source's catalog suggests a change since `before` that the rows do not show.
fn suspicion(before: &Details, table: &Table) -> Option<&'static str> {
    if before.oid != table.oid && table.oid != 0 {
        return Some(REPLACED);
    }
    let known = table.columns.iter().filter(|column| column.number != 0);
    let mut pairs = known.filter_map(|after| {
        let before = before.columns.iter().find(|it| it.name == after.name)?;
        Some((before, after))
    });
    pairs.find_map(|(before, after)| match before.number == after.number {
        false => Some(UNCERTAIN),
        true => value_change(before, after),
    })
}

/// Returns why a column's stored values are outdated.
fn value_change(before: &Column, after: &Column) -> Option<&'static str> {
    if before.mask != after.mask {
        Some(REMASKED)
    } else if keeps_values(before, after) {
        has_lost_label(before, after).then_some(RELABELLED)
    } else {
        Some(RETYPED)
    }
}

/// Returns whether a column's type is the same, or is a string type with a higher limit.
fn keeps_values(before: &Column, after: &Column) -> bool {
    let is_string = |it: &Column| matches!(it.type_oid, oid::TEXT | oid::VARCHAR);
    let limit = |it: &Column| it.type_modifier.cast_unsigned();
    (before.type_oid, before.type_modifier) == (after.type_oid, after.type_modifier)
        || (is_string(before) && is_string(after) && limit(before) <= limit(after))
}

/// Plans the changes to a storage table for a schema from the source's catalog whose column names
/// and types match `stored`. The catalog may be newer than the rows, so the plan renames and
/// renumbers no column. It may widen a decimal column, convert one to text, or request a resync.
fn note_details(stored: &Layout, table: &Table, context: &Context<'_>) -> Plan {
    let mut layout = stored.clone();
    let before = stored.noted.clone().unwrap_or_else(|| stored.details());
    let resync = suspicion(&before, table);
    let details = Details::of(table);
    let is_complete = table.oid != 0 && table.columns.iter().all(|it| it.number != 0);
    if details != before && (is_complete || resync.is_some()) {
        layout.noted = Some(details);
    }
    for slot in &mut layout.slots {
        let column = table.columns.iter().find(|it| it.name == slot.source.name);
        let wanted = column
            .filter(|it| it.number != 0)
            .map(|it| Type::of(it, false, false).scalar);
        if let (Scalar::Decimal(precision, scale), Some(wanted)) = (slot.target.scalar, wanted)
            && !slot.target.scalar.holds(wanted)
        {
            let mut wider = Scalar::Text;
            if let Scalar::Decimal(other, finer) = wanted
                && !stored.key.contains(&slot.id)
                && !is_variant(slot.target)
            {
                wider = Scalar::decimal((precision - scale).max(other - finer), scale.max(finer));
            }
            if wider == Scalar::Text {
                return alter(stored, table, context, false);
            }
            slot.target.scalar = wider;
        }
    }
    let defaults = BTreeMap::new();
    Plan {
        layout,
        defaults,
        resync,
    }
}

/// Returns whether `table` may be newer than a renumbering of columns that was seen only in the source's
/// catalog (`stored.noted`). A resync has then already filled the slots by name.
fn may_follow_noted(stored: &Layout, table: &Table) -> bool {
    let is_renumbered = |noted: &Column| {
        let mut slots = stored.slots.iter().map(|it| &it.source);
        noted.number != 0 && slots.any(|it| it.name == noted.name && it.number != noted.number)
    };
    let mut noted = stored.noted.iter().flat_map(|it| &it.columns);
    noted.any(is_renumbered) && Details::of(table) != stored.details()
}

/// Plans the changes to a storage table. Columns are matched by number if `has_same_oid` is set
/// and the stored numbers are trusted, and otherwise by name.
fn alter(stored: &Layout, table: &Table, context: &Context<'_>, has_same_oid: bool) -> Plan {
    let is_exact = table.exactness == Exactness::Exact;
    let has_numbers = has_same_oid && stored.slots.iter().all(|it| it.source.number != 0);
    let is_certain = has_numbers && context.trusts(stored) && !may_follow_noted(stored, table);
    let mut plan = create(table, context, None);
    let wanted = std::mem::take(&mut plan.layout.slots);
    (plan.layout.id, plan.layout.revision) = (stored.id, stored.revision);
    (plan.layout.last_slot, plan.layout.min_version) = (stored.last_slot, stored.min_version);
    if !is_certain && (is_exact || suspicion(&stored.details(), table).is_some() || table.oid == 0)
    {
        plan.resync = Some(UNCERTAIN);
    }
    // A column that a rename has brought into the sink's selection is not new.
    let numbers = stored.slots.iter().map(|it| it.source.number);
    let last_number = numbers.fold(stored.last_number, u32::max);
    plan.layout.last_number = last_number.max(table.last_number);
    for (wanted, column) in wanted.into_iter().zip(&table.columns) {
        let before = stored.slots.iter().find(|slot| match has_numbers {
            true => slot.source.number == column.number,
            false => slot.source.name == column.name,
        });
        let (slot, resync) = match before {
            Some(before) => change_slot(before, wanted, stored, &mut plan.layout.last_slot),
            None => {
                let is_new = is_certain && column.number > last_number;
                let (slot, is_known) = add_slot(wanted, column, table, context.years, &mut plan);
                let reason = "a column was added, and its value in existing rows is unknown";
                (slot, (!is_new || !is_known).then_some(reason))
            }
        };
        plan.resync = plan.resync.or(resync);
        plan.layout.slots.push(slot);
    }
    let key = key_of(table, &plan.layout.slots);
    if key.len() != stored.key.len() || !key.iter().all(|id| stored.key.contains(id)) {
        return create(table, context, Some("the table's key changed"));
    }
    plan.layout.key.clone_from(&stored.key);
    // Keep `noted`, so that a repeated statement does not discard the newer details from the catalog.
    if plan.layout.details() == stored.details() {
        plan.layout.noted.clone_from(&stored.noted);
    }
    plan
}

const fn is_variant(target: Type) -> bool {
    target.is_array && target.is_nullable
}

fn change_slot(
    before: &Slot,
    mut slot: Slot,
    stored: &Layout,
    last_slot: &mut u32,
) -> (Slot, Option<&'static str>) {
    let (old, new) = (&before.source, &slot.source);
    if new.number == 0 && is_same_column(before, new) && before.is_text == slot.is_text {
        return (before.clone(), Some(UNCERTAIN));
    }
    let resync = value_change(old, new);
    let (from, to) = (before.target, &mut slot.target);
    let is_widened_decimal =
        matches!(to.scalar, Scalar::Decimal(..)) && from.scalar.holds(to.scalar);
    if is_widened_decimal && resync.is_none() {
        to.scalar = from.scalar;
    }
    // ClickHouse cannot convert a column of the sorting key, or the elements in a `Variant`.
    let is_fixed = stored.key.contains(&before.id) || is_variant(from) || is_variant(*to);
    let is_convertible = match is_fixed {
        true => to.scalar == from.scalar,
        false => to.scalar.holds(from.scalar),
    };
    if is_convertible && to.is_array == from.is_array {
        // Older versions of rows can still have NULL.
        to.is_nullable |= from.is_nullable;
        slot.id = before.id;
        return (slot, resync);
    }
    *last_slot += 1;
    (slot.id, slot.target.is_nullable) = (*last_slot, true);
    (slot, Some(RETYPED))
}

/// Returns the slot of an added column, and whether its value in existing rows is known.
fn add_slot(
    mut slot: Slot,
    column: &Column,
    table: &Table,
    years: Years,
    plan: &mut Plan,
) -> (Slot, bool) {
    plan.layout.last_slot += 1;
    slot.id = plan.layout.last_slot;
    // The earlier entries of a log stay as they were written.
    let text = column.existing_rows_value.as_ref().filter(|_| {
        !table.key.is_empty() && (column.has_portable_text() || slot.target.scalar != Scalar::Text)
    });
    match text.and_then(|text| sql::constant(table, column, slot.target, text, years)) {
        Some(value) => {
            plan.defaults.insert(slot.id, value);
            (slot, true)
        }
        None => {
            slot.target.is_nullable = true;
            let has_value = column.may_fill_existing_rows() || column.is_not_null;
            (slot, !has_value)
        }
    }
}

#[cfg(test)]
mod tests;
