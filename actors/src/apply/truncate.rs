//! Applies a `TRUNCATE` from the change log.

use pgcapture_engine::{
    apply::{SchemaMismatch, conflict::ConflictKind, lock_for_truncate, truncate},
    checkpoint::Checkpoint,
    dump::TableName,
    log::batch::MalformedBatch,
};
use pgcapture_proto::pgcapture::{Relation, Truncate};
use prost::Message as _;

use super::{
    row_by_row::{RELEASE_SAVEPOINT, SAVEPOINT, redacted},
    writer::{Abort, Writer, into_data_error},
};
use crate::postgres::apply::PipelineError;

pub(super) async fn apply_truncate(
    writer: &mut Writer<'_>,
    at: Checkpoint,
    message: &[u8],
) -> Result<(), Abort> {
    let message = Truncate::decode(message).map_err(|_| MalformedBatch)?;
    writer.open();
    let relations = message
        .relations
        .into_iter()
        .filter(|it| it.schema != "pgcapture");
    let mut names =
        Vec::from_iter(relations.map(|Relation { schema, table }| TableName { schema, table }));
    if writer.options.is_partial_copy() {
        writer.flush_and_wait().await?;
        names.extend(writer.session.empty_referencing_tables(&names).await?);
    }
    let mut tables = Vec::new();
    for name in &names {
        writer.flush_and_wait().await?;
        if let Some(known) = writer.session.describe(&name.schema, &name.table).await? {
            Box::pin(writer.session.before_truncate(name)).await?;
            writer.session.mute(&name.schema, &name.table);
            tables.push(known);
        } else {
            let found = ConflictKind::SchemaMismatch(SchemaMismatch::TableMissing);
            let name = format!("{}.{}", name.schema, name.table);
            writer.handle_conflict(at, "TRUNCATE", name, found).await?;
        }
    }
    if tables.is_empty() {
        return Ok(());
    }
    let tables: Vec<_> = tables.iter().collect();
    // The source truncated every table that references these tables, but lists only the published ones.
    // Use `CASCADE` only on a complete copy, where the referencing tables are known to come from the
    // source. On other replicas, the list already includes the empty referencing tables.
    let cascades = writer.options.is_full_copy();
    if cascades {
        writer.flush_and_wait().await?;
        for name in writer.session.tables_with_truncate_triggers(&names).await? {
            writer.session.mute(&name.schema, &name.table);
        }
    }
    writer.session.run(SAVEPOINT);
    let lock = lock_for_truncate(&tables);
    writer
        .session
        .reject_untrusted_truncate_triggers(&lock, &names, cascades);
    let cascade = if cascades { " CASCADE" } else { "" };
    writer
        .session
        .run(&(truncate(&tables, message.restart_identity) + cascade));
    match writer.session.sync().await {
        Ok(()) => {
            writer.session.run(RELEASE_SAVEPOINT);
            Ok(())
        }
        Err(PipelineError::Rejected(error)) => {
            let what = redacted(&*into_data_error(error)?);
            writer.roll_back_to_savepoint();
            let names = tables.iter().map(|it| format!("{}.{}", it.schema, it.name));
            let names = Vec::from_iter(names);
            writer
                .handle_conflict(
                    at,
                    "TRUNCATE",
                    names.join(", "),
                    ConflictKind::Rejected { what },
                )
                .await
        }
        Err(PipelineError::Connection(error)) => Err(error.into()),
        Err(PipelineError::RowCountMismatch { .. }) => Ok(()),
    }
}
