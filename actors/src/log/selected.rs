//! A view of a change log that contains only selected tables.
//!
//! Every transaction keeps its Begin and Commit, even if no change remains between them. Entries
//! that do not belong to a table are omitted, except gaps and the reports of stale tables. Such a report may name a
//! partition, so only the applier can tell whether it concerns a selected table.

use std::sync::Arc;

use async_trait::async_trait;
use pgcapture_engine::{
    apply::{
        change,
        ddl::tag_of,
        effects::{Effects, NOTICE_TAG, stale_message},
    },
    delivery::{
        capture_options::CaptureOptions,
        filter::{Filter, is_ddl_row, peek_change},
    },
    log::batch::{Batch, BatchBuilder, Entry, EntryKind, MalformedBatch},
    tables::{coverage::OWN_SCHEMA, pattern::TablePattern},
};
use pgcapture_proto::pgcapture::{LogicalMessage, Message, Truncate, message::Type};
use prost::Message as _;

use super::{ChangeLog, LogError, LogReader, view::View};

/// Returns a view of `log` that contains only the tables matching one of the patterns.
#[must_use]
pub fn selected(log: Arc<dyn ChangeLog>, tables: Vec<TablePattern>) -> Arc<dyn ChangeLog> {
    Arc::new(View {
        log,
        with: tables,
        wrap: |reader, _, tables| wrap(reader, tables),
    })
}

fn wrap(reader: Box<dyn LogReader>, tables: Vec<TablePattern>) -> Box<dyn LogReader> {
    let options = CaptureOptions {
        tables: tables.clone(),
        with_boundaries: true,
        with_truncate: true,
        with_gaps: true,
        ..CaptureOptions::default()
    };
    Box::new(SelectedReader {
        reader,
        filter: Filter::new(options),
        tables,
    })
}

fn is_stale_report(entry: &Entry<'_>) -> Result<bool, MalformedBatch> {
    if entry.kind == EntryKind::Logical {
        let message = LogicalMessage::decode(entry.inner()?).map_err(|_| MalformedBatch)?;
        return Ok(stale_message(&message.prefix, &message.content).is_some());
    }
    if entry.kind != EntryKind::Change
        || peek_change(entry.inner()?)?.schema != OWN_SCHEMA.as_bytes()
    {
        return Ok(false);
    }
    let row = change::Change::parse(entry.inner()?)?;
    let has_stale = || Effects::of(&row).is_ok_and(|it| it.is_some_and(|it| it.stale.is_some()));
    Ok(is_ddl_row(&row) && tag_of(&row) == NOTICE_TAG && has_stale())
}

struct SelectedReader {
    reader: Box<dyn LogReader>,
    filter: Filter,
    tables: Vec<TablePattern>,
}

impl SelectedReader {
    fn select(&mut self, batch: &Batch) -> Result<Batch, LogError> {
        let damaged = |_: MalformedBatch| LogError::Closed {
            reason: "an entry is malformed".to_owned(),
        };
        let mut selected = BatchBuilder::default();
        for entry in batch {
            let entry = entry.map_err(damaged)?;
            if !self.filter.wants(&entry).map_err(damaged)?
                && !is_stale_report(&entry).map_err(damaged)?
            {
                continue;
            }
            if entry.kind == EntryKind::Truncate {
                let truncate = self.filter_truncate(entry.inner().map_err(damaged)?);
                let truncate = truncate.map_err(damaged)?;
                selected.push(entry.checkpoint, entry.kind, &truncate);
            } else {
                selected.push(entry.checkpoint, entry.kind, entry.payload);
            }
        }
        Ok(selected.finish(batch.resume_lsn, batch.commit_time))
    }

    /// Removes the unselected tables from a TRUNCATE.
    fn filter_truncate(&self, truncate: &[u8]) -> Result<Vec<u8>, MalformedBatch> {
        let mut truncate = Truncate::decode(truncate).map_err(|_| MalformedBatch)?;
        truncate.relations.retain(|relation| {
            let mut tables = self.tables.iter();
            tables.any(|it| it.matches(&relation.schema, &relation.table))
        });
        let message = Message {
            r#type: Some(Type::Truncate(truncate)),
        };
        Ok(message.encode_to_vec())
    }
}

#[async_trait]
impl LogReader for SelectedReader {
    async fn next(&mut self) -> Result<Batch, LogError> {
        loop {
            let batch = self.reader.next().await?;
            let selected = self.select(&batch)?;
            if selected.entry_count > 0 {
                return Ok(selected);
            }
        }
    }

    async fn try_next(&mut self) -> Result<Option<Batch>, LogError> {
        while let Some(batch) = self.reader.try_next().await? {
            let selected = self.select(&batch)?;
            if selected.entry_count > 0 {
                return Ok(Some(selected));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::{
        checkpoint::{Checkpoint, Epoch},
        lsn::{Lsn, PgTime},
    };
    use pgcapture_proto::pgcapture::{Begin, Change, Commit, Relation};

    use super::*;
    use crate::log::{
        Start,
        memory::{MemoryLog, MemoryLogOptions},
    };

    fn truncate(tables: &[&str]) -> Type {
        let relation = |table: &&str| Relation {
            schema: "public".to_owned(),
            table: (*table).to_owned(),
        };
        Type::Truncate(Truncate {
            relations: tables.iter().map(relation).collect(),
            ..Truncate::default()
        })
    }

    fn change(table: &str) -> Type {
        Type::Change(Change {
            schema: "public".to_owned(),
            table: table.to_owned(),
            ..Change::default()
        })
    }

    #[tokio::test]
    async fn a_transaction_stays_whole_without_the_other_tables() {
        let log: Arc<dyn ChangeLog> = MemoryLog::new(MemoryLogOptions::default());
        let mut writer = log.open_writer(Epoch(1)).await.unwrap();
        let entries = [
            (EntryKind::Begin, Type::Begin(Begin::default())),
            (EntryKind::Change, change("orders")),
            (EntryKind::Change, change("secrets")),
            (EntryKind::Truncate, truncate(&["secrets", "orders"])),
            (EntryKind::Truncate, truncate(&["secrets"])),
            (EntryKind::Commit, Type::Commit(Commit::default())),
        ];
        let mut batch = BatchBuilder::default();
        for ((kind, message), seq) in entries.into_iter().zip(0..) {
            let message = Message {
                r#type: Some(message),
            };
            let payload = message.encode_to_vec();
            batch.push(Checkpoint::new(Lsn(8), seq), kind, &payload);
        }
        let batch = batch.finish(Lsn(9), PgTime(1));
        writer.append(batch).await.unwrap();
        writer.flush().await.unwrap();
        let tables = vec![TablePattern::parse("public.orders").unwrap()];
        let selected = selected(log, tables);
        let mut reader = selected.open_reader(Start::Earliest).await.unwrap();
        let batch = reader.next().await.unwrap();
        let entries: Vec<_> = batch.iter().map(Result::unwrap).collect();
        let seqs: Vec<_> = entries.iter().map(|entry| entry.checkpoint.seq).collect();
        assert_eq!(seqs, [0, 1, 3, 5]);
        let left = Truncate::decode(entries[2].inner().unwrap()).unwrap();
        assert_eq!(left.relations.len(), 1);
        assert_eq!(left.relations[0].table, "orders");
    }
}
