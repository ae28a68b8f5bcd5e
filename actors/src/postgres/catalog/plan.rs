//! The statements of `source add`, in the order that does not poison the slot, and those that bring the tables
//! of a publication to what is wanted now.

use pgcapture_engine::{
    coverage::{
        Changes, Coverage, OWN_SCHEMA, Publication, Why, Wish, changes, create_publication, judge,
    },
    dump::TableName,
    plugin::Plugin,
};

use super::{SlotState, published_tables, slots::create_slot_sql};
use crate::postgres::{
    Connection, PgError,
    ddl::{DdlRecorder, ddl_capture},
};

/// What a source captures of which nobody says anything.
pub const EVERYTHING: &str = "public.*";

/// What a source should have.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SourceRequest {
    /// Name of the slot.
    pub slot: String,
    /// Its plugin, if it has to be made.
    pub plugin: Plugin,
    /// Name of the publication.
    pub publication: String,
    /// Patterns of tables to capture. None: what a publication that is there holds, of a new one
    /// [`EVERYTHING`].
    pub tables: Vec<String>,
    /// Patterns of tables to leave out.
    pub excludes: Vec<String>,
}

/// What has to be done for it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SourcePlan {
    /// Statements to run, in this order, each for itself: a slot cannot be made in a transaction
    /// that has written.
    pub statements: Vec<String>,
    /// Patterns of tables to capture, as they hold from now on; none: what the publication holds.
    pub tables: Vec<String>,
    /// What the publication holds before they run, and what it lacks.
    pub coverage: Coverage,
    /// The publication that is there already.
    pub publication: Option<Publication>,
    /// The slot that is there already.
    pub slot: Option<SlotState>,
}

/// What has to be done for other tables.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TablePlan {
    /// Statements to run, in this order.
    pub statements: Vec<String>,
    /// What the publication holds before they run, and what it lacks.
    pub coverage: Coverage,
    /// The publication.
    pub publication: Publication,
}

/// Plans a source: looks, changes nothing. The publication comes **before** the slot, else a
/// change in between would be decoded from a moment without publication, and 14 to 17 would fail
/// there for ever. A new one includes `pgcapture.ddl_logs` if it exists. What is there already is left
/// alone: tables are added and none is taken away.
///
/// # Errors
///
/// A lost connection.
pub async fn plan_source(
    connection: &mut Connection,
    request: &SourceRequest,
) -> Result<SourcePlan, PgError> {
    let (publication, tables) = published_tables(connection, &request.publication).await?;
    let mut patterns = request.tables.clone();
    if patterns.is_empty() && publication.is_none() {
        patterns.push(EVERYTHING.to_owned());
    }
    let wish = Wish::new(&patterns, &request.excludes);
    let mut coverage = judge(publication.as_ref(), &wish, &tables);
    // The table for DDL is published by whoever has made it, and not to those who read a publication of theirs.
    // Of the extension they expect it.
    let recorder = ddl_capture(connection, &request.publication)
        .await?
        .recorder;
    let is_wanted = publication.is_none() || recorder == DdlRecorder::Extension;
    coverage.missing.retain(|missing| {
        missing.table.schema != OWN_SCHEMA
            || is_wanted && !matches!(missing.why, Why::OtherOwner(_))
    });
    let slot = super::slot(connection, &request.slot).await?;
    // With those of other owners, who may run the statements themselves.
    let add: Vec<TableName> = coverage.publishable().cloned().collect();
    let mut statements = match &publication {
        None => vec![create_publication(&request.publication, &add)],
        Some(publication) => {
            let drop = Vec::new();
            Changes { add, drop }.statements(&publication.name)
        }
    };
    if slot.is_none() {
        statements.push(create_slot_sql(
            connection.server_version(),
            &request.slot,
            request.plugin,
        ));
    }
    Ok(SourcePlan {
        statements,
        tables: patterns,
        coverage,
        publication,
        slot,
    })
}

/// Plans the tables of a publication that is there, from what it holds to what is wanted. With `only_add` none
/// is taken away. `None` when there is no such publication.
///
/// # Errors
///
/// A lost connection.
pub async fn plan_tables(
    connection: &mut Connection,
    publication: &str,
    wish: &Wish,
    only_add: bool,
) -> Result<Option<TablePlan>, PgError> {
    let (found, tables) = published_tables(connection, publication).await?;
    let Some(publication) = found else {
        return Ok(None);
    };
    let mut changes = changes(&publication, wish, &tables);
    if only_add {
        changes.drop.clear();
    }
    Ok(Some(TablePlan {
        statements: changes.statements(&publication.name),
        coverage: judge(Some(&publication), wish, &tables),
        publication,
    }))
}
