//! Reads one window of a change log, and keeps its newest matching changes.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use futures_util::{StreamExt as _, stream};
use pgcapture_engine::{checkpoint::Checkpoint, lsn::Lsn};
use pgcapture_proto::pgcapture::{CaptureInit, CaptureMessage, CaptureRequest, capture_request};
use pgcapture_values::{Types, guess::Guess};
use tonic::Status;

use super::{
    query::Query,
    row::Row,
    types::{TypeCache, lacks_type},
};
use crate::{error::Error, grpc::Api};

/// Timeout for reading one window. Only a very large transaction or an unreachable node takes this long.
const READ_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Clone, Copy, Debug)]
pub(crate) struct Window {
    pub(crate) after: Checkpoint,
    pub(crate) up_to: Checkpoint,
}

/// How closely the scanned changes matched the query. Used to explain an empty result.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum Closest {
    /// No change matched the table and operation filters.
    #[default]
    Nothing,
    /// Some changes matched the table and operation, but none had all the columns in the key filter. Holds
    /// the name of one missing column.
    Table(String),
    Columns,
}

pub(super) struct Reader<'a> {
    api: &'a Api,
    uri: String,
    query: &'a Query,
    cache: &'a TypeCache,
    types: Arc<Types>,
    /// The source's incarnation that `types` describes.
    incarnation: u16,
    guess: Guess,
    pub(super) closest: Closest,
}

impl<'a> Reader<'a> {
    pub(super) fn new(api: &'a Api, uri: String, query: &'a Query, cache: &'a TypeCache) -> Self {
        Self {
            api,
            uri,
            query,
            cache,
            types: Arc::default(),
            incarnation: 0,
            guess: Guess::default(),
            closest: Closest::default(),
        }
    }

    /// Returns the last `count` matches, the oldest first.
    pub(super) async fn read(
        &mut self,
        window: Window,
        count: usize,
    ) -> Result<VecDeque<Row>, Error> {
        let read = tokio::time::timeout(READ_TIMEOUT, self.read_all(window, count)).await;
        let late = |_| {
            Status::deadline_exceeded(format!(
                "reading took more than {} s",
                READ_TIMEOUT.as_secs()
            ))
        };
        Ok(read.map_err(late)??)
    }

    async fn read_all(&mut self, window: Window, count: usize) -> Result<VecDeque<Row>, Status> {
        let options = self
            .query
            .options(window.after.to_string(), window.up_to.to_string());
        let init = CaptureRequest {
            r#type: Some(capture_request::Type::Init(CaptureInit {
                uri: self.uri.clone(),
                parameters: Some(options),
            })),
        };
        // The session ends when its request stream does, so that stream stays open.
        let requests = stream::iter([init]).chain(stream::pending());
        let mut messages = self.api.gateway().capture(requests).await?.into_inner();
        let mut rows = VecDeque::new();
        while let Some(mut message) = messages.message().await? {
            let batch = message
                .batch
                .take()
                .map_or_else(|| vec![message], |it| it.messages);
            for message in batch {
                rows.extend(self.row(&message).await);
                if rows.len() > count {
                    rows.pop_front();
                }
            }
        }
        Ok(rows)
    }

    async fn row(&mut self, message: &CaptureMessage) -> Option<Row> {
        let Some(change) = &message.change else {
            return Row::of_event(message);
        };
        let lsn = Lsn(message.checkpoint.as_ref().map_or(0, |it| it.lsn));
        if lsn.incarnation() != self.incarnation {
            (self.types, self.incarnation) = (Arc::default(), lsn.incarnation());
        }
        if lacks_type(&self.types, change) {
            self.types = self
                .cache
                .get(self.api, &self.query.stream, lsn, change)
                .await;
        }
        if self.closest != Closest::Columns {
            let unknown = self.query.unknown_column(change);
            self.closest = unknown.map_or(Closest::Columns, |it| Closest::Table(it.to_owned()));
        }
        let (key, unchanged) = self.guess.key_and_unchanged(change);
        let matches = self.query.matches_key(change, &key, &self.types);
        matches.then(|| Row::of_change(message, change, &key, &unchanged, &self.types))
    }
}
