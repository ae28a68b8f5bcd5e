//! Lists the dump sources of a source and queries them in turn.

use pgcapture_engine::{
    cluster::{Replica, State},
    codes,
    sink::dump_sources::{needs_source, retain_exact},
};

use super::{
    DumpError, RangeRetryPolicy, ReadTarget, ResolvedTables, former::current_dump_sources, hub::Hub,
};

/// The reason why there is no dump source to query.
#[derive(Debug)]
pub(super) enum TargetError {
    /// The source no longer exists.
    NoSource(DumpError),
    /// The source has no dump source.
    NoReplica(DumpError),
}

impl From<TargetError> for DumpError {
    fn from(error: TargetError) -> Self {
        match error {
            TargetError::NoSource(error) | TargetError::NoReplica(error) => error,
        }
    }
}

/// Returns the dump sources of a source for one of its consumers, starting with `first`.
pub(super) fn of_source(
    state: &State,
    source: &str,
    consumer: &str,
    first: Option<&str>,
) -> Result<Vec<ReadTarget>, TargetError> {
    let definition = state.source(source).map_err(|rejection| {
        TargetError::NoSource(DumpError {
            error_code: &codes::dump::UNKNOWN_URI,
            message: rejection.to_string(),
            retry_policy: RangeRetryPolicy::Fail,
        })
    })?;
    let target = |replica: &Replica| ReadTarget {
        replica: replica.clone(),
        source: definition.clone(),
        needs_source: needs_source(consumer),
    };
    let replicas = current_dump_sources(state, definition);
    let mut targets: Vec<_> = replicas.iter().map(|it| target(it)).collect();
    retain_exact(consumer, &mut targets, |it| {
        state.may_differ(&it.replica.name)
    });
    targets.sort_by_key(|target| Some(target.replica.name.as_str()) != first);
    if targets.is_empty() {
        return Err(TargetError::NoReplica(DumpError {
            error_code: &codes::dump::NO_REPLICA,
            message: match state.replicas_of(source).count() {
                0 => format!("source \"{source}\" has no replica"),
                _ => format!("source \"{source}\" has only dump sources of its previous database"),
            },
            retry_policy: RangeRetryPolicy::Fail,
        }));
    }
    Ok(targets)
}

/// Resolves table names on the first dump source that responds. Returns the last error if none
/// does.
pub(super) async fn resolve_tables(
    hub: &Hub,
    targets: &[ReadTarget],
    names: &[String],
) -> Result<ResolvedTables, DumpError> {
    let mut last = None;
    for target in targets {
        match hub.reader.resolve_current_tables(target, names).await {
            Ok(found) => return Ok(found),
            // Another dump source would wait for the same transaction.
            Err(error) if error.error_code.code == codes::dump_source::OLDER_WRITER.code => {
                return Err(error);
            }
            Err(error) => {
                let replica = &target.replica.name;
                tracing::warn!(replica, %error, code = error.error_code.code, "cannot query a replica");
                last = Some(DumpError {
                    message: format!("replica \"{replica}\": {}", error.message),
                    ..error
                });
            }
        }
    }
    Err(last.unwrap_or_else(|| DumpError {
        error_code: &codes::dump::NO_REPLICA,
        message: "there is no replica to query".to_owned(),
        retry_policy: RangeRetryPolicy::Retry,
    }))
}
