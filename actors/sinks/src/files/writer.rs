//! Writes a batch: looks up its tables' last shapes, encodes it, and commits the files.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use async_trait::async_trait;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use pgcapture_engine::{
    codes::sink,
    sink::{error::SinkError, event::Batch},
};

use super::{
    commit::Committer,
    encode::{self, Encoding, Group},
    layout,
    shape::Shape,
    store::{CONCURRENCY, Store},
};
use crate::{
    blocking::blocking,
    clock,
    sink::{Repairs, Sink, WriteError},
};

/// The cache of shapes is emptied when it has more entries than this. A table has two.
const CACHED_SHAPES_MAX: usize = 20_000;

pub(super) struct FileSink {
    committer: Committer,
    encoding: Arc<Encoding>,
    repairs: Arc<dyn Repairs>,
    /// The last shape in each directory, or `None` if the directory is known to be empty.
    shapes: HashMap<String, Option<Arc<Shape>>>,
    output_bytes_max: usize,
}

async fn last_shape(store: &dyn Store, directory: &str) -> Result<Option<Arc<Shape>>, SinkError> {
    let names = store.list(directory).await?.into_iter();
    let Some(name) = names.filter(|it| layout::number_of(it).is_some()).max() else {
        return Ok(None);
    };
    let path = format!("{directory}/{name}");
    let content = store.read(&path).await?.unwrap_or_default();
    let shape = serde_json::from_slice(&content).map_err(|error| {
        let message = format!("{path} is damaged ({error}); remove it and resync its table");
        SinkError::new(&sink::INCOMPATIBLE, message)
    })?;
    Ok(Some(Arc::new(shape)))
}

/// Returns the directories with the shapes of a group's name and of its OID.
fn shape_directories(group: &Group) -> [Option<String>; 2] {
    let oid = group.table.as_ref().map(|table| table.oid);
    [
        group.name.as_ref().map(layout::shapes_by_name),
        oid.filter(|oid| *oid != 0).map(layout::shapes_by_oid),
    ]
}

impl FileSink {
    pub(super) fn new(
        committer: Committer,
        encoding: Arc<Encoding>,
        repairs: Arc<dyn Repairs>,
    ) -> Self {
        Self {
            committer,
            encoding,
            repairs,
            shapes: HashMap::new(),
            output_bytes_max: usize::MAX,
        }
    }

    async fn look_up_shapes(&mut self, groups: &mut [Group]) -> Result<(), SinkError> {
        if self.shapes.len() > CACHED_SHAPES_MAX {
            self.shapes.clear();
        }
        let directories: Vec<_> = groups.iter().map(shape_directories).collect();
        let mut missing: BTreeSet<_> = directories.iter().flatten().flatten().cloned().collect();
        missing.retain(|directory| !self.shapes.contains_key(directory));
        let store = self.committer.store();
        let loads = stream::iter(missing).map(|directory: String| async move {
            let shape = last_shape(store, &directory).await?;
            Ok::<_, SinkError>((directory, shape))
        });
        let loaded: Vec<_> = loads.buffer_unordered(CONCURRENCY).try_collect().await?;
        self.shapes.extend(loaded);
        for (group, directories) in groups.iter_mut().zip(directories) {
            [group.by_name, group.by_oid] = directories.map(|it| self.shapes.get(&it?)?.clone());
            let incarnation = group.table.as_ref().map(|table| table.incarnation);
            group
                .by_oid
                .take_if(|it| Some(it.incarnation) != incarnation);
        }
        Ok(())
    }
}

#[async_trait]
impl Sink for FileSink {
    async fn write(&mut self, batch: &Arc<Batch>) -> Result<(), WriteError> {
        let shared = Arc::clone(batch);
        let mut groups = blocking(move || encode::groups(&shared)).await?;
        self.look_up_shapes(&mut groups).await?;
        let (shared, encoding) = (Arc::clone(batch), Arc::clone(&self.encoding));
        let (now, bytes_max) = (clock::now(), self.output_bytes_max);
        let encoded = blocking(move || encoding.encode(&shared, &groups, now, bytes_max)).await??;
        for (table, reason, after) in &encoded.stale {
            self.repairs.request(table, reason, *after).await?;
        }
        self.committer
            .commit(&encoded.files, batch.position)
            .await?;
        for (directory, shape) in encoded.shapes {
            self.shapes.insert(directory, Some(shape));
        }
        Ok(())
    }

    fn limit_output(&mut self, bytes_max: usize) {
        self.output_bytes_max = bytes_max;
    }
}
