//! Decides whether a table's new schema needs a resync.

use pgcapture_proto::pgcapture::TableSchema;

use super::{
    options::Collecting,
    tables::{Difference, Tables},
};
use crate::{
    dump::TableName,
    lsn::Lsn,
    sink::request::{Hold, Request},
};

pub(super) fn former_name(schema: &TableSchema) -> Option<TableName> {
    schema.former_name.as_ref().map(|it| TableName {
        schema: it.schema.clone(),
        table: it.table.clone(),
    })
}

/// Returns the request for a table whose rows in the target no longer match its name or schema.
pub(super) fn request_for(
    options: &Collecting,
    tables: &Tables,
    schema: &TableSchema,
    difference: Difference,
    after: Lsn,
) -> Option<Request> {
    let (settings, follows) = (&options.settings, options.follows_schemas);
    let name = TableName {
        schema: schema.schema.clone(),
        table: schema.table.clone(),
    };
    let former = former_name(schema);
    let has_joined = former
        .as_ref()
        .is_some_and(|it| !settings.rules.selected(it));
    let reason = if has_joined {
        "the table was renamed into the sink's tables"
    } else if !follows && (difference == Difference::Renamed || former.is_some()) {
        "the table was renamed"
    } else if !follows && (difference == Difference::Replaced || schema.reuses_name) {
        "another table took its name"
    } else if !follows && difference == Difference::Rekeyed {
        "the table's key has other columns"
    } else if difference == Difference::KeyValues {
        "the table's key has another type, or rows changed while it was dropped"
    } else if difference == Difference::MaybeRekeyed {
        "the table's key may have other columns"
    } else if difference == Difference::Refiltered {
        "another column took the name of a column in a filter"
    } else if difference == Difference::Relabelled {
        "an enum label was renamed"
    } else if schema.converts_rows {
        "a statement converted the values of a column"
    } else if tables.has_lost_type(schema) {
        "values are written in binary format, because the source no longer has their type"
    } else if schema.lost_partition {
        return Some(Request::held(name, Hold::DetachedPartition, after));
    } else {
        return None;
    };
    // Such a sink may empty the table and request a resync itself, which a hold would block.
    if follows && !has_joined && difference == Difference::MaybeRekeyed && former.is_none() {
        let is_approved = settings.resyncs_automatically && !settings.rules.is_exempt(&name);
        return Some(Request::new(Some(name), reason, after, is_approved));
    }
    // A table that the session has not seen may be a detached partition that awaits approval.
    let is_unseen = has_joined
        || difference == Difference::MaybeRekeyed
        || (former.is_some() && difference == Difference::New);
    Some(Request::for_table(name, is_unseen, reason, after, settings))
}
