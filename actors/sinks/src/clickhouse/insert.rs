//! Inserts a batch's rows within a memory limit, and completes those that have unchanged values.

use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pgcapture_engine::{
    codes::sink,
    sink::{error::SinkError, event::Batch},
};
use tokio::sync::Mutex;

use super::{
    client::{self, Client},
    rows::{Binding, Encoded, ROW_BYTES_MAX},
    sql, unchanged,
    value::Years,
};
use crate::{blocking::blocking, sink::Repairs};

/// How many tables of a batch are inserted concurrently.
const INSERTS_MAX: usize = 4;

/// The most rows that one query reads for their unchanged values.
const LOOKUP_KEYS_MAX: usize = 16_384;

/// The maximum bytes per step when filling in unchanged TOASTed values. See [`Inserter::step_bytes`].
const FILL_BYTES_MAX: usize = 32 << 20;

pub(super) const INCOMPLETE: &str = "an update has an unchanged TOASTed value, and the target lacks the row; \
     if this recurs, set the table to REPLICA IDENTITY FULL";

/// Lets only one sink of a node at a time read a target row that alone exceeds the step size. The node
/// has reserved no memory for such a row, because the change that needs it is small.
static LARGE_STEP: Mutex<()> = Mutex::const_new(());

/// The rows of one table, none of which is rejected.
pub(super) enum TableRows {
    Encoded(Arc<Binding>, Encoded),
    /// Rows that did not fit in memory, as the event indexes of each part. Each part is encoded again
    /// when it is inserted.
    Parts(Arc<Binding>, Vec<Arc<[usize]>>),
}

impl TableRows {
    /// Keeps the encoded rows of `indexes` if they fit into `room`, and subtracts their size from it.
    /// Otherwise keeps only the indexes.
    pub(super) fn new(
        binding: Arc<Binding>,
        mut indexes: &[usize],
        encoded: Encoded,
        room: &mut usize,
    ) -> Self {
        if encoded.dropped_parts.is_empty() && encoded.bytes.len() <= *room {
            *room -= encoded.bytes.len();
            return Self::Encoded(binding, encoded);
        }
        let counts = encoded.dropped_parts.into_iter();
        let mut parts: Vec<_> = counts
            .filter_map(|count| indexes.split_off(..count).map(Arc::from))
            .collect();
        parts.push(indexes.into());
        Self::Parts(binding, parts)
    }
}

/// Runs [`Binding::encode`] on a blocking thread.
pub(super) async fn encode(
    binding: &Arc<Binding>,
    batch: &Arc<Batch>,
    indexes: &Arc<[usize]>,
    years: Years,
    bytes_max: usize,
) -> Result<Encoded, SinkError> {
    let (binding, batch, indexes) = (Arc::clone(binding), Arc::clone(batch), Arc::clone(indexes));
    blocking(move || binding.encode(&batch.events, &indexes, years, rand::random(), bytes_max))
        .await
}

pub(super) struct Inserter<'a> {
    pub(super) client: &'a Client,
    pub(super) database: &'a str,
    pub(super) repairs: &'a dyn Repairs,
    pub(super) years: Years,
    /// The memory for completing rows with unchanged values.
    pub(super) bytes_max: usize,
}

impl Inserter<'_> {
    /// Inserts the tables that are already encoded concurrently, and then the others part by part.
    pub(super) async fn insert_all(
        &self,
        batch: &Arc<Batch>,
        tables: Vec<TableRows>,
    ) -> Result<(), SinkError> {
        let (mut inserts, mut deferred) = (Vec::new(), Vec::new());
        for table in tables {
            match table {
                TableRows::Encoded(binding, encoded) => inserts.push(self.insert(binding, encoded)),
                TableRows::Parts(binding, parts) => deferred.push((binding, parts)),
            }
        }
        let running = stream::iter(inserts).buffer_unordered(INSERTS_MAX);
        running.try_collect::<()>().await?;
        for (binding, parts) in deferred {
            for part in parts {
                let encoded = encode(&binding, batch, &part, self.years, usize::MAX).await?;
                self.insert(Arc::clone(&binding), encoded).await?;
            }
        }
        Ok(())
    }

    /// Returns the byte limit for one step of `fill_and_insert`, for both the rows it reads and the rows it completes.
    fn step_bytes(&self) -> usize {
        FILL_BYTES_MAX.min(self.bytes_max / INSERTS_MAX / 2)
    }

    async fn insert(&self, binding: Arc<Binding>, encoded: Encoded) -> Result<(), SinkError> {
        let (name, statement) = (
            &binding.layout.name,
            sql::insert(self.database, &binding.layout),
        );
        let result = match encoded.unchanged.is_empty() {
            true => self.client.insert(&statement, encoded.bytes).await,
            false => {
                self.fill_and_insert(&statement, &binding, Arc::new(encoded))
                    .await
            }
        };
        result.map_err(|error| {
            let storage = sql::storage(self.database, &binding.layout);
            SinkError::new(
                error.code,
                format!("cannot write {name} to {storage}: {error}"),
            )
        })
    }

    /// Inserts rows with unchanged values in steps of bounded size. Each step reads the rows of
    /// the earlier steps from the target.
    async fn fill_and_insert(
        &self,
        statement: &str,
        binding: &Arc<Binding>,
        encoded: Arc<Encoded>,
    ) -> Result<(), SinkError> {
        let (name, mut start, mut limit) = (&binding.layout.name, 0, LOOKUP_KEYS_MAX);
        let step_bytes = self.step_bytes();
        while start < encoded.rows.len() {
            let read = |bytes_max| self.read_previous(binding, &encoded, (start, limit), bytes_max);
            let (stored, _turn) = match read(step_bytes).await? {
                Some(stored) => (stored, None),
                None if limit > 1 => {
                    limit = limit.div_ceil(4);
                    continue;
                }
                None => {
                    let turn = LARGE_STEP.lock().await;
                    let too_large =
                        || SinkError::new(&sink::INCOMPATIBLE, "a row in the target exceeds 2 GiB");
                    (
                        read(ROW_BYTES_MAX).await?.ok_or_else(too_large)?,
                        Some(turn),
                    )
                }
            };
            let step = (start, limit);
            if stored.len() < step_bytes / 4 {
                limit = LOOKUP_KEYS_MAX.min(limit * 2);
            }
            let inputs = (Arc::clone(binding), Arc::clone(&encoded));
            let filled = blocking(move || {
                let filled = unchanged::fill(&inputs.0, &inputs.1, step, &stored, step_bytes);
                filled.ok_or_else(|| client::failure(200, None, &[], true))
            });
            let filled = filled.await??;
            // A pending resync checks for incomplete rows when it ends. A new request would
            // instead start another dump after each one, for as long as rows are updated.
            if let Some(at) = filled
                .incomplete_at
                .filter(|_| !self.repairs.is_pending(name, INCOMPLETE))
            {
                self.repairs.request(name, INCOMPLETE, at).await?;
            }
            self.client.insert(statement, filled.bytes).await?;
            start = filled.end;
        }
        Ok(())
    }

    /// Reads the rows that the next step needs. Returns `None` if they exceed `bytes_max`.
    async fn read_previous(
        &self,
        binding: &Binding,
        encoded: &Encoded,
        (start, limit): (usize, usize),
        bytes_max: usize,
    ) -> Result<Option<Vec<u8>>, SinkError> {
        let keys = unchanged::keys(encoded, start, limit);
        if keys.is_empty() {
            return Ok(Some(Vec::new()));
        }
        let query = sql::latest_rows(self.database, &binding.layout, &keys);
        self.client.read(query, bytes_max).await
    }
}
