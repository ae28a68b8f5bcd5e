//! Cache of a stream's user-defined types and object names, fetched from the node on demand.
//!
//! If the node does not respond, the affected values are shown as raw bytes.

use std::{collections::HashSet, time::Duration};

use pgcapture_engine::lsn::Lsn;
use pgcapture_proto::{
    admin::v1::{ExplainOidsRequest, ExplainOidsResponse, Reference},
    pgcapture::{CaptureMessage, Change, Field, field},
};
use pgcapture_values::{Types, oid};
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{Global, connect};

/// Maximum number of names per request.
const NAMES_MAX: usize = 1_000;

/// Back-off after a failed lookup, so that an unreachable database does not delay every change.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Cached type layouts and object names.
#[derive(Debug, Default)]
pub(super) struct TypeCache {
    pub(super) known: Types,
    /// Types that were already requested. They are not requested again, even if the node had no
    /// layout.
    unknown: HashSet<u32>,
    /// Time of the last failed lookup.
    failed_at: Option<Instant>,
    /// The source incarnation that the cache describes. A switchover starts a new incarnation, with different OIDs.
    incarnation: u16,
}

fn lsn(message: &CaptureMessage) -> Option<Lsn> {
    message.checkpoint.as_ref().map(|it| Lsn(it.lsn))
}

/// Splits `messages` into runs with the same source incarnation, because OIDs can differ between incarnations.
pub(super) fn by_incarnation(
    messages: &[CaptureMessage],
) -> impl Iterator<Item = &[CaptureMessage]> {
    let incarnation = |message: &CaptureMessage| lsn(message).map(Lsn::incarnation);
    messages.chunk_by(move |a, b| incarnation(a) == incarnation(b))
}

impl TypeCache {
    /// Fetches the types and names that `messages` need and that are not cached. All messages must be from
    /// the same incarnation.
    pub(super) async fn fetch_missing(
        &mut self,
        global: &Global,
        stream: &str,
        messages: &[CaptureMessage],
    ) {
        let lsn = messages.first().and_then(lsn);
        if let Some(incarnation) = lsn
            .map(Lsn::incarnation)
            .filter(|it| *it != self.incarnation)
        {
            *self = Self {
                incarnation,
                ..Self::default()
            };
        }
        let mut needed = (HashSet::new(), HashSet::new());
        for change in messages.iter().filter_map(|it| it.change.as_ref()) {
            self.need(change, &mut needed);
        }
        let (types, names) = needed;
        let failed_recently = self.failed_at.is_some_and(|at| at.elapsed() < RETRY_DELAY);
        if failed_recently || types.is_empty() && names.is_empty() {
            return;
        }
        let names: Vec<(u32, u32)> = names.into_iter().take(NAMES_MAX).collect();
        let references = names.iter().map(|(type_oid, oid)| Reference {
            type_oid: *type_oid,
            oid: *oid,
        });
        let request = ExplainOidsRequest {
            stream: stream.to_owned(),
            references: references.collect(),
            lsn: lsn.map(|it| it.0),
        };
        let response = match connect::admin(global).await {
            Ok(mut admin) => admin.explain_oids(request).await,
            Err(_) => Err(Status::unavailable("")),
        };
        // An older node does not implement this call, and the database may be unreachable. Values
        // are still shown in both cases.
        let response = match response {
            Ok(response) => response.into_inner(),
            Err(status) if status.code() == Code::Unimplemented => ExplainOidsResponse::default(),
            Err(_) => {
                self.failed_at = Some(Instant::now());
                return;
            }
        };
        self.known.add_layouts(response.types);
        self.unknown.extend(types);
        let mut found = response.names.into_iter();
        for (type_oid, oid) in names {
            let name = found.next().unwrap_or_else(|| oid.to_string());
            self.known.add_name(type_oid, oid, name);
        }
    }

    fn need(&self, change: &Change, needed: &mut (HashSet<u32>, HashSet<(u32, u32)>)) {
        for field in change.new.iter().chain(&change.old) {
            let is_known = field.oid < oid::FIRST_NORMAL
                || self.known.layout(field.oid).is_some()
                || self.unknown.contains(&field.oid);
            if !is_known {
                needed.0.insert(field.oid);
            }
            if let Some(reference) = reference(field)
                && self.known.name(reference.0, reference.1).is_none()
            {
                needed.1.insert(reference);
            }
        }
    }
}

fn reference(field: &Field) -> Option<(u32, u32)> {
    let Some(field::Value::Binary(bytes)) = &field.value else {
        return None;
    };
    let oid = u32::from_be_bytes(bytes.as_ref().try_into().ok()?);
    Types::is_oid_alias(field.oid).then_some((field.oid, oid))
}
