//! Snapshots of storage tables, which `sink verify` compares with the source.
//!
//! A snapshot is a clone of a storage table. It shares the table's files through hard links, so its
//! creation copies no rows. Its name has the position, so no other verification can replace it with
//! other rows.

use std::{collections::HashMap, sync::Arc};

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pgcapture_engine::{
    codes::sink,
    dump::TableName,
    lsn::Lsn,
    sink::{
        error::SinkError,
        event::Row,
        table::Table,
        verify::{StoredRow, format_key},
    },
};

use super::{
    catalog::{self, Catalog},
    check,
    client::Client,
    config::Config,
    layout::{Layout, snapshot_prefix, view_name},
    position,
    reconcile::{has_same_columns, has_same_key},
    rows::{Binding, ROW_BYTES_MAX},
    sql,
    value::Years,
};
use crate::verify::{FrozenTable, Inspector};

/// How many tables are cloned concurrently, while the sink waits.
const CLONES_MAX: usize = 4;

pub(super) struct Snapshots {
    client: Client,
    config: Config,
    years: Years,
    tables: HashMap<TableName, Snapshot>,
}

struct Snapshot {
    /// The qualified name of the clone.
    clone: String,
    layout: Layout,
    has_view: bool,
}

impl Snapshots {
    pub(super) fn new(client: Client, config: Config) -> Self {
        Self {
            client,
            config,
            years: Years::From1900To2299,
            tables: HashMap::new(),
        }
    }

    /// Fails if another sink or a newer instance has opened the database, or if the target has reached `at`.
    async fn check_writer(&self, at: Lsn) -> Result<(), SinkError> {
        let latest = position::latest(&self.client, &self.config.database).await?;
        let stamp = latest.map(|(_, stamp)| stamp);
        match self.config.writer.resume(stamp.as_ref())? {
            Some(position) if position.lsn >= at => {
                let message = format!("the target is at {position}, past {at}");
                Err(SinkError::new(&sink::NOT_VERIFIED, message))
            }
            Some(_) | None => Ok(()),
        }
    }
}

#[async_trait]
impl Inspector for Snapshots {
    async fn freeze(&mut self, tables: &[TableName], at: Lsn) -> Result<(), SinkError> {
        let (client, database) = (&self.client, &self.config.database);
        self.years = check::server(client).await?;
        let comments = catalog::comments(client, database)
            .await?
            .unwrap_or_default();
        catalog::drop_snapshots(client, database, comments.keys()).await?;
        let catalog = Catalog::new(client.clone(), database, &comments)?;
        self.tables.clear();
        let (prefix, mut clones) = (snapshot_prefix(self.config.writer.epoch), Vec::new());
        for layout in tables
            .iter()
            .filter_map(|it| catalog.get(it))
            .filter(|it| !it.is_log())
        {
            let name = format!("{prefix}{:x}_{}", at.0, layout.id);
            let (clone, storage) = (
                sql::qualified(database, &name),
                sql::storage(database, layout),
            );
            clones.push(clone_table(client, storage, clone.clone()));
            let snapshot = Snapshot {
                clone,
                layout: layout.clone(),
                has_view: comments.get(&view_name(&layout.name))
                    == Some(&sql::view_comment(layout)),
            };
            self.tables.insert(layout.name.clone(), snapshot);
        }
        stream::iter(clones)
            .buffer_unordered(CLONES_MAX)
            .try_collect::<()>()
            .await?;
        self.check_writer(at).await
    }

    fn table(&self, table: &Arc<Table>) -> Result<Box<dyn FrozenTable>, String> {
        let Some(Snapshot {
            clone,
            layout,
            has_view,
        }) = self.tables.get(&table.name)
        else {
            return Ok(Box::new(Absent));
        };
        if !has_view {
            return Err("its view was dropped or replaced; drop any replacement, and pause and resume the sink".to_owned());
        }
        if !has_same_columns(layout, table) || !has_same_key(layout, table) {
            return Err(
                "the target has other columns or another key than the source; resync the table"
                    .to_owned(),
            );
        }
        Ok(Box::new(Cloned {
            client: self.client.clone(),
            query: sql::current_rows(clone, layout),
            binding: Binding::new(Arc::clone(table), layout.clone()),
            years: self.years,
        }))
    }

    async fn release(&mut self) -> Result<(), SinkError> {
        let (client, database) = (&self.client, &self.config.database);
        let comments = catalog::comments(client, database)
            .await?
            .unwrap_or_default();
        catalog::drop_snapshots(client, database, comments.keys()).await
    }
}

/// `CLONE AS` would be shorter, but in ClickHouse 25 it looks for `storage` in the session's database.
async fn clone_table(client: &Client, storage: String, clone: String) -> Result<(), SinkError> {
    for statement in [
        format!("CREATE TABLE {clone} AS {storage}"),
        // A merge would write the shared files again.
        format!("ALTER TABLE {clone} MODIFY SETTING max_bytes_to_merge_at_max_space_in_pool = 0"),
        format!("ALTER TABLE {clone} ATTACH PARTITION ALL FROM {storage}"),
    ] {
        client.execute(statement).await?;
    }
    Ok(())
}

fn malformed() -> SinkError {
    let message = "ClickHouse returned incomplete rows; its log has the details";
    SinkError::new(&sink::UNAVAILABLE, message)
}

struct Cloned {
    client: Client,
    query: String,
    binding: Binding,
    years: Years,
}

impl Cloned {
    /// Splits the first row off `input`. Returns `None` if the row is incomplete.
    fn first_row<'a>(&self, input: &'a [u8]) -> Option<(StoredRow<'a>, &'a [u8])> {
        let (mut rest, mut key_length) = (input, 0);
        for (index, field) in self.binding.fields.iter().enumerate() {
            field.target.take(&mut rest)?;
            if index < self.binding.layout.key.len() {
                key_length = input.len() - rest.len();
            }
        }
        let (key, values) = input.get(..input.len() - rest.len())?.split_at(key_length);
        Some((
            StoredRow {
                key,
                values: Some(values),
            },
            rest,
        ))
    }
}

#[async_trait]
impl FrozenTable for Cloned {
    fn encode(&self, rows: &[Row], each: &mut dyn FnMut(&Row, StoredRow<'_>)) {
        self.binding.encode_each(rows, self.years, each);
    }

    async fn scan(
        &self,
        each: &mut (dyn for<'a> FnMut(StoredRow<'a>) + Send),
    ) -> Result<(), SinkError> {
        let (mut buffer, mut row_count) = (Vec::new(), 0_u64);
        let scan = self.client.stream(self.query.clone(), |chunk| {
            buffer.extend_from_slice(chunk);
            let mut unread = buffer.as_slice();
            while let Some((row, rest)) = self.first_row(unread) {
                each(row);
                (unread, row_count) = (rest, row_count + 1);
            }
            buffer.drain(..buffer.len() - unread.len());
            (buffer.len() <= ROW_BYTES_MAX)
                .then_some(())
                .ok_or_else(malformed)
        });
        scan.await?;
        let count = format!("SELECT toString(count()) FROM ({})", self.query);
        let count = self.client.select::<[String; 1]>(&count).await?;
        let is_whole = buffer.is_empty() && count == [[row_count.to_string()]];
        is_whole.then_some(()).ok_or_else(malformed)
    }

    async fn format_key(&self, key: &[u8]) -> Result<String, SinkError> {
        let layout = &self.binding.layout;
        let query = sql::key_texts(layout, key).ok_or_else(malformed)?;
        let texts = self
            .client
            .select_values::<[Vec<String>; 1]>(&query)
            .await?;
        let names = layout.key_slots().map(|slot| slot.source.name.as_str());
        Ok(format_key(names.zip(texts.into_iter().flatten().flatten())))
    }
}

/// A table for which the sink has not created a storage table.
struct Absent;

#[async_trait]
impl FrozenTable for Absent {
    fn encode(&self, rows: &[Row], each: &mut dyn FnMut(&Row, StoredRow<'_>)) {
        for row in rows {
            each(
                row,
                StoredRow {
                    key: &[],
                    values: None,
                },
            );
        }
    }

    async fn scan(
        &self,
        _: &mut (dyn for<'a> FnMut(StoredRow<'a>) + Send),
    ) -> Result<(), SinkError> {
        Ok(())
    }

    async fn format_key(&self, _: &[u8]) -> Result<String, SinkError> {
        Err(malformed())
    }
}
