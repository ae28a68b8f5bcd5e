//! Caches the user-defined types of recently viewed streams, because each lookup connects to the source.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use pgcapture_proto::{admin::v1::ExplainOidsRequest, pgcapture::Change};
use pgcapture_values::Types;

use crate::grpc::Api;

/// The first OID of user-defined objects.
const FIRST_NORMAL_OID: u32 = 16_384;

/// The cache is cleared when it grows beyond this number of streams.
const STREAMS_MAX: usize = 16;

/// The types of a stream are looked up at most this often.
const FRESH_FOR: Duration = Duration::from_secs(30);
/// Known types are looked up again after this time, because a switchover gives their OIDs to other types.
const AGE_MAX: Duration = Duration::from_mins(1);

#[derive(Debug, Default)]
pub(super) struct TypeCache(Mutex<BTreeMap<String, (Arc<Types>, Instant)>>);

pub(super) fn lacks_type(types: &Types, change: &Change) -> bool {
    let mut fields = change.new.iter().chain(&change.old);
    fields.any(|it| it.oid >= FIRST_NORMAL_OID && types.layout(it.oid).is_none())
}

impl TypeCache {
    /// Returns the types that `change` needs. Values of a type that cannot be looked up are shown as
    /// bytes.
    pub(super) async fn get(&self, api: &Api, stream: &str, change: &Change) -> Arc<Types> {
        let lock = || self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let cached = lock().get(stream).cloned();
        let is_usable = |(types, at): &(Arc<Types>, Instant)| {
            at.elapsed()
                < if lacks_type(types, change) {
                    FRESH_FOR
                } else {
                    AGE_MAX
                }
        };
        if let Some((types, _)) = cached.filter(is_usable) {
            return types;
        }
        let request = ExplainOidsRequest {
            stream: stream.to_owned(),
            references: Vec::new(),
        };
        let mut types = Types::default();
        match api.admin().explain_oids(request).await {
            Ok(response) => types.add_layouts(response.into_inner().types),
            Err(status) => {
                tracing::debug!(stream, %status, "the console cannot look up a stream's types");
            }
        }
        let (types, mut cache) = (Arc::new(types), lock());
        if cache.len() >= STREAMS_MAX {
            cache.clear();
        }
        cache.insert(stream.to_owned(), (Arc::clone(&types), Instant::now()));
        types
    }
}
