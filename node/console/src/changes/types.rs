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
        if let Some((types, _)) =
            cached.filter(|(types, at)| !lacks_type(types, change) || at.elapsed() < FRESH_FOR)
        {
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
