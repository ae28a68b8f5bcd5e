//! Targets, sinks and batches for the webhook tests.

use std::{ops::Range, sync::Arc};

use pgcapture_engine::sink::{
    error::SinkError,
    event::{Batch, Operation},
    settings::Format,
};
use pgcapture_harness::targets::webhook::SECRET;

use crate::{
    definition::kind_of,
    sink::{Connector, Sink, Target, WriteError},
    testing::{self, RecordedRepairs, batch, int8, orders, row, text},
};

pub(super) fn target(url: &str, options: &[(&str, &str)]) -> Target {
    let target = testing::target(url, Format::Json, options);
    with_secret(target, "secret", SECRET)
}

pub(super) fn with_secret(mut target: Target, name: &str, value: &str) -> Target {
    target.secrets.0.insert(name.to_owned(), value.to_owned());
    target
}

pub(super) fn connector(target: &Target) -> Box<dyn Connector> {
    (kind_of(&target.url).unwrap().configure)(target.clone()).unwrap()
}

pub(super) async fn open(target: &Target) -> Box<dyn Sink> {
    let repairs = Arc::new(RecordedRepairs::default());
    let opened = connector(target).open(repairs).await.unwrap();
    assert!(!opened.stores_position && opened.position.is_none());
    opened.sink
}

/// Writes through a new connector and sink, as the runner does after an error.
pub(super) async fn write(target: &Target, batch: &Arc<Batch>) -> Result<(), WriteError> {
    open(target).await.write(batch).await
}

pub(super) fn failure(result: Result<(), WriteError>) -> SinkError {
    match result {
        Err(WriteError::Failed(error)) => error,
        other => panic!("expected a failure, got {other:?}"),
    }
}

/// Inserts of the orders `ids`, each about 200 bytes as JSON.
pub(super) fn inserts(ids: Range<i64>) -> Arc<Batch> {
    let orders = orders();
    batch(ids.map(|id| {
        let cells = vec![int8(id), text(&format!("note {id}: \"grüße\"\n"))];
        row(id.cast_unsigned(), &orders, Operation::Insert, cells)
    }))
}
