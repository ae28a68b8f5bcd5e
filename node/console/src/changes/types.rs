//! Caches the user-defined types of recently viewed streams, because each lookup connects to the source.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use pgcapture_engine::lsn::Lsn;
use pgcapture_proto::{admin::v1::ExplainOidsRequest, pgcapture::Change};
use pgcapture_values::{Types, oid};

use crate::grpc::Api;

/// The cache is cleared when it grows beyond this number of entries.
const ENTRIES_MAX: usize = 16;

/// The types of a stream are looked up at most this often.
const FRESH_FOR: Duration = Duration::from_secs(30);

/// A stream and an incarnation of its source. A switchover starts another incarnation, with other OIDs.
type Key = (String, u16);

#[derive(Debug, Default)]
pub(super) struct TypeCache(Mutex<BTreeMap<Key, (Arc<Types>, Instant)>>);

pub(super) fn lacks_type(types: &Types, change: &Change) -> bool {
    let mut fields = change.new.iter().chain(&change.old);
    fields.any(|it| it.oid >= oid::FIRST_NORMAL && types.layout(it.oid).is_none())
}

impl TypeCache {
    /// Returns the types that the change at `lsn` needs. Values of a type that cannot be looked up are shown as
    /// bytes.
    pub(super) async fn get(
        &self,
        api: &Api,
        stream: &str,
        lsn: Lsn,
        change: &Change,
    ) -> Arc<Types> {
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let key = (stream.to_owned(), lsn.incarnation());
        let cached = lock().get(&key).cloned();
        let is_usable = |(types, at): &(Arc<Types>, Instant)| {
            !lacks_type(types, change) || at.elapsed() < FRESH_FOR
        };
        if let Some((types, _)) = cached.filter(is_usable) {
            return types;
        }
        let request = ExplainOidsRequest {
            stream: stream.to_owned(),
            references: Vec::new(),
            lsn: Some(lsn.0),
        };
        let mut types = Types::default();
        match api.admin().explain_oids(request).await {
            Ok(response) => types.add_layouts(response.into_inner().types),
            Err(status) => {
                tracing::debug!(stream, %status, "the console cannot look up a stream's types");
            }
        }
        let (types, mut cache) = (Arc::new(types), lock());
        if cache.len() >= ENTRIES_MAX {
            cache.clear();
        }
        cache.insert(key, (Arc::clone(&types), Instant::now()));
        types
    }
}
