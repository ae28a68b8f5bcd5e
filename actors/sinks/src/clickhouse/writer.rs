//! Writes batches: follows schemas, inserts rows, removes obsolete rows, and stores the position.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use async_trait::async_trait;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    dump::TableName,
    sink::{
        error::SinkError,
        event::{Batch, Body, Event, Operation},
        table::{Exactness, SWITCHED, Table},
    },
};

use super::{
    catalog::{self, Catalog},
    check,
    client::Client,
    config::Config,
    insert::{self, INCOMPLETE, Inserter, TableRows},
    layout::{Layout, snapshot_prefix},
    position::{self, Claim},
    reconcile::{Context, has_same_key, reconcile},
    rows::{self, Binding, Encoded},
    sql,
    value::Years,
};
use crate::{
    clock,
    sink::{Opened, Repairs, Sink, WriteError},
};

struct Writer {
    client: Client,
    config: Config,
    years: Years,
    claim: Claim,
    catalog: Catalog,
    repairs: Arc<dyn Repairs>,
    /// The latest schema of each table in `catalog`.
    bindings: HashMap<TableName, Arc<Binding>>,
    output_bytes_max: usize,
}

pub(super) async fn open(
    client: Client,
    config: Config,
    repairs: Arc<dyn Repairs>,
) -> Result<Opened, SinkError> {
    let (years, database) = (check::server(&client).await?, &config.database);
    let existing = catalog::comments(&client, database).await?;
    if existing.is_none() {
        let name = sql::identifier(database);
        client
            .execute(format!("CREATE DATABASE IF NOT EXISTS {name}"))
            .await?;
    }
    if !existing.is_some_and(|it| it.contains_key(position::TABLE)) {
        position::create(&client, database).await?;
    }
    let (claim, position) = Claim::take(&client, &config).await?;
    // Read again, because the previous instance may have changed tables until the claim.
    let comments = catalog::comments(&client, database)
        .await?
        .unwrap_or_default();
    let mut catalog = Catalog::new(client.clone(), database, &comments)?;
    catalog.recover(&comments).await?;
    // A sink also opens its target for a retry, which must not end a running verification.
    let own = snapshot_prefix(config.writer.epoch);
    let abandoned: Vec<_> = comments.keys().filter(|it| !it.starts_with(&own)).collect();
    catalog::drop_snapshots(&client, database, abandoned).await?;
    let bindings = HashMap::new();
    Ok(Opened {
        sink: Box::new(Writer {
            client,
            config,
            years,
            claim,
            catalog,
            repairs,
            bindings,
            output_bytes_max: usize::MAX,
        }),
        position,
        stores_position: true,
    })
}

#[async_trait]
impl Sink for Writer {
    async fn write(&mut self, batch: &Arc<Batch>) -> Result<(), WriteError> {
        // Reserve half of the memory for the target rows that are read to fill in unchanged values.
        let bytes_max = self.output_bytes_max / 2;
        let groups = Vec::from_iter(rows_by_table(batch).into_iter().map(Arc::from));
        let ((), mut first) = tokio::try_join!(
            self.claim.verify(&self.client, &self.config.database),
            self.encode_if_ready(batch, groups.first(), bytes_max),
        )?;
        let mut rejected = Vec::new();
        for (index, event) in batch.events.iter().enumerate() {
            match &event.body {
                Body::Row(_) => {}
                Body::Message { .. } => {
                    let reason = "a ClickHouse sink stores no logical messages; set messages=false";
                    rejected.push((index, reason.to_owned()));
                }
                Body::Schema(table) if self.can_skip(table) => self.follow_name(table).await?,
                Body::Schema(table) => self.follow(table, event).await?,
                Body::Truncate(name) => self.remove_older(name, event.version, "truncate").await?,
                Body::DumpEnd(name) => self.end_dump(name, event.version).await?,
            }
        }
        let (mut tables, mut room) = (Vec::new(), bytes_max);
        for indexes in groups {
            let encoded = match first.take() {
                None => self.encode(batch, &indexes, bytes_max).await?,
                ready => ready,
            };
            if let Some((binding, mut encoded)) = encoded {
                rejected.append(&mut encoded.rejected);
                tables.push(TableRows::new(binding, &indexes, encoded, &mut room));
            }
        }
        if !rejected.is_empty() {
            rejected.sort_unstable();
            return Err(WriteError::Rejected {
                written: 0,
                events: rejected,
            });
        }
        let inserter = Inserter {
            client: &self.client,
            database: &self.config.database,
            repairs: &*self.repairs,
            years: self.years,
            bytes_max,
        };
        inserter.insert_all(batch, tables).await?;
        Ok(self.claim.store(&self.client, batch.position).await?)
    }

    fn limit_output(&mut self, bytes_max: usize) {
        self.output_bytes_max = bytes_max;
    }

    async fn needs_schema(&mut self, table: &TableName) -> Result<bool, SinkError> {
        match self.catalog.get(table) {
            Some(layout) if layout.is_log() => Ok(false),
            Some(layout) => Ok(!self
                .finds(&sql::any_current(&self.config.database, layout))
                .await?),
            None => Ok(true),
        }
    }
}

/// Returns the indexes of each table's row events.
fn rows_by_table(batch: &Batch) -> Vec<Vec<usize>> {
    let (mut groups, mut numbers) = (Vec::<Vec<usize>>::new(), HashMap::new());
    let mut last = None;
    for (index, event) in batch.events.iter().enumerate() {
        let Body::Row(row) = &event.body else {
            continue;
        };
        let table = Arc::as_ptr(&row.table);
        let number = match last {
            Some((same, number)) if same == table => number,
            _ => *numbers.entry(table).or_insert(groups.len()),
        };
        last = Some((table, number));
        match groups.get_mut(number) {
            Some(group) => group.push(index),
            None => groups.push(vec![index]),
        }
    }
    groups
}

fn first_row<'a>(batch: &'a Batch, indexes: &[usize]) -> Option<(&'a Event, &'a Arc<Table>)> {
    let event = batch.events.get(*indexes.first()?)?;
    let Body::Row(row) = &event.body else {
        return None;
    };
    Some((event, &row.table))
}

impl Writer {
    /// Returns whether a schema event is skipped instead of applied to the target.
    fn can_skip(&self, table: &Table) -> bool {
        // A migration often adds the key in a later statement, so wait for a row before treating the table as keyless.
        let is_its_log =
            |it: &&Layout| it.is_log() && (it.has_oid_of(table) || it.name == table.name);
        let awaits_key = table.key.is_empty() && !self.catalog.layouts().iter().any(is_its_log);
        table.exactness == Exactness::Key || awaits_key
    }

    /// Applies only the table rename from an otherwise skipped schema, because later statements may use either name.
    async fn follow_name(&mut self, table: &Table) -> Result<(), SinkError> {
        let layouts = self.catalog.layouts().into_iter();
        let own = layouts.filter(|it| it.writer == self.config.writer.id && it.has_oid_of(table));
        let latest = own.max_by_key(|it| it.revision);
        let Some(stored) = latest.filter(|it| table.is_renamed && it.name != table.name) else {
            return Ok(());
        };
        let layout = Layout {
            name: table.name.clone(),
            ..stored.clone()
        };
        self.store(layout, &BTreeMap::new()).await
    }

    /// Changes the target so that it can take the rows of a schema.
    async fn follow(&mut self, table: &Table, event: &Event) -> Result<(), SinkError> {
        check::table(table, &self.config)?;
        let context = Context {
            config: &self.config,
            years: self.years,
            now: clock::now(),
            commit_time: event.commit_time,
        };
        let plan = reconcile(&self.catalog.layouts(), table, &context);
        let has_view = self.catalog.check_view(&table.name).await?;
        let is_lost = has_view && self.catalog.get(&table.name).is_none();
        // No dump spans a switchover. If the first row after one is a dump row, the resync is already running.
        let is_dumped = matches!(&event.body, Body::Row(it) if it.operation == Operation::Read);
        if let Some(reason) = plan
            .resync
            .filter(|it| !(is_dumped && *it == SWITCHED))
            .or(is_lost.then_some("its storage table was dropped"))
        {
            self.repairs
                .request(&table.name, reason, event.version.lsn)
                .await?;
        }
        self.store(plan.layout, &plan.defaults).await
    }

    async fn store(
        &mut self,
        layout: Layout,
        defaults: &BTreeMap<u32, String>,
    ) -> Result<(), SinkError> {
        self.bindings
            .retain(|name, it| *name != layout.name && it.layout.id != layout.id);
        self.catalog.store(layout, defaults).await
    }

    fn binding_of(&self, table: &Arc<Table>) -> Option<Arc<Binding>> {
        let binding = self.bindings.get(&table.name);
        binding.filter(|it| Arc::ptr_eq(&it.table, table)).cloned()
    }

    /// Returns the mapping of a schema's rows to their storage table. Returns `None` for deletes that
    /// have nothing to delete, or that a resync replaces.
    async fn bind(
        &mut self,
        table: &Arc<Table>,
        event: &Event,
    ) -> Result<Option<Arc<Binding>>, SinkError> {
        let name = &table.name;
        if let Some(binding) = self.binding_of(table) {
            return Ok(Some(binding));
        }
        check::table(table, &self.config)?;
        let stored = self.catalog.get(name);
        let is_usable =
            stored.is_some_and(|it| it.writer == self.config.writer.id && has_same_key(it, table));
        if table.exactness != Exactness::Key || (table.key.is_empty() && stored.is_none()) {
            self.follow(table, event).await?;
        } else if !is_usable {
            let is_renamed = self.catalog.layouts().iter().any(|it| it.has_oid_of(table));
            if stored.is_some() || is_renamed {
                let reason = "a delete does not match the table in the target";
                self.repairs
                    .request(name, reason, event.version.lsn)
                    .await?;
            }
            return Ok(None);
        }
        let binding = self
            .catalog
            .get(name)
            .map(|it| Binding::new(Arc::clone(table), it.clone()));
        let binding = binding.map(Arc::new);
        self.bindings
            .extend(binding.clone().map(|it| (name.clone(), it)));
        Ok(binding)
    }

    /// Like [`Self::encode`], but returns `None` instead of changing the target. It can therefore run while the claim
    /// is being verified.
    async fn encode_if_ready(
        &self,
        batch: &Arc<Batch>,
        indexes: Option<&Arc<[usize]>>,
        bytes_max: usize,
    ) -> Result<Option<(Arc<Binding>, Encoded)>, SinkError> {
        let first = indexes.and_then(|it| first_row(batch, it));
        let binding = first.and_then(|(_, table)| self.binding_of(table));
        let Some((binding, indexes)) = binding.zip(indexes) else {
            return Ok(None);
        };
        let encoded = insert::encode(&binding, batch, indexes, self.years, bytes_max).await?;
        Ok(encoded.null_slots.is_empty().then_some((binding, encoded)))
    }

    /// Encodes the rows of one table, and makes columns nullable as the rows require.
    async fn encode(
        &mut self,
        batch: &Arc<Batch>,
        indexes: &Arc<[usize]>,
        bytes_max: usize,
    ) -> Result<Option<(Arc<Binding>, Encoded)>, SinkError> {
        let Some((event, table)) = first_row(batch, indexes) else {
            return Ok(None);
        };
        let Some(mut binding) = self.bind(table, event).await? else {
            return Ok(None);
        };
        // Each round makes at least one more column nullable.
        loop {
            let encoded = insert::encode(&binding, batch, indexes, self.years, bytes_max).await?;
            if encoded.null_slots.is_empty() {
                return Ok(Some((binding, encoded)));
            }
            binding = self.allow_null(&binding, &encoded.null_slots).await?;
        }
    }

    async fn allow_null(
        &mut self,
        binding: &Binding,
        slots: &BTreeSet<u32>,
    ) -> Result<Arc<Binding>, SinkError> {
        let mut layout = binding.layout.clone();
        for slot in &mut layout.slots {
            slot.target.is_nullable |= slots.contains(&slot.id);
        }
        self.store(layout.clone(), &BTreeMap::new()).await?;
        Ok(Arc::new(Binding::new(Arc::clone(&binding.table), layout)))
    }

    /// Removes a table's rows that are older than `version`. For a keyless table's log, appends an
    /// `operation` entry instead.
    async fn remove_older(
        &mut self,
        name: &TableName,
        version: Checkpoint,
        operation: &str,
    ) -> Result<(), SinkError> {
        let Some(mut layout) = self.catalog.get(name).cloned() else {
            return Ok(());
        };
        if layout.writer != self.config.writer.id {
            // All of another sink's rows are older, regardless of their versions.
            layout.writer.clone_from(&self.config.writer.id);
            (layout.id, layout.oid, layout.min_version) = (0, 0, 0);
            return self.store(layout, &BTreeMap::new()).await;
        }
        if layout.is_log() {
            let statement = sql::insert(&self.config.database, &layout);
            return self
                .client
                .insert(&statement, rows::log_mark(&layout, version, operation))
                .await;
        }
        // The view hides the rows at once. The mutation alone works part by part, and could remove
        // a row's deletion before the row.
        layout.min_version = layout.min_version.max(rows::version_number(version));
        self.store(layout.clone(), &BTreeMap::new()).await?;
        if self
            .finds(&sql::any_obsolete(&self.config.database, &layout))
            .await?
        {
            self.client
                .execute(sql::delete_obsolete(&self.config.database, &layout))
                .await?;
        }
        Ok(())
    }

    /// Finishes a resync, and requests another if the dump has not delivered every incomplete row.
    async fn end_dump(&mut self, name: &TableName, version: Checkpoint) -> Result<(), SinkError> {
        self.remove_older(name, version, "resync").await?;
        if let Some(layout) = self.catalog.get(name).filter(|it| !it.is_log())
            && self
                .finds(&sql::any_incomplete(&self.config.database, layout))
                .await?
        {
            self.repairs.request(name, INCOMPLETE, version.lsn).await?;
        }
        Ok(())
    }

    async fn finds(&self, query: &str) -> Result<bool, SinkError> {
        Ok(!self.client.select::<[u8; 1]>(query).await?.is_empty())
    }
}
