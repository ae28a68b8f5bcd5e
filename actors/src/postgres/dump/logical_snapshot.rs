//! Takes a snapshot on a logical replica. Its position is read inside the snapshot, so it is always
//! exact.

use std::time::Duration;

use pgcapture_engine::{backoff::Backoff, tables::coverage::sql_name};
use tokio::time::{Instant, sleep};

use super::{
    RangeRequest, ReadError, ReplicaOptions,
    applied::{self, AppliedLog},
    facts::{self, Facts},
    position::{PositionAccuracy, Snapshot, missing},
    session::Session,
};
use crate::postgres::read_guard::{self, PlannedCode};

/// Initial poll interval while the applier lags.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Maximum poll interval, which bounds how much longer than necessary a range waits.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);
/// An applier that has not advanced for this long may have nothing to apply. Only then is the
/// change log read to check.
const APPLIER_IDLE_THRESHOLD: Duration = Duration::from_millis(500);

/// Takes a snapshot at or after the required position. First waits for the applier without holding
/// a lock, because the applier may need to alter the table to reach that position.
pub(super) async fn logical_snapshot(
    session: &mut Session,
    options: &ReplicaOptions,
    applied: &AppliedLog,
    request: &RangeRequest,
) -> Result<Snapshot, ReadError> {
    let table = &request.heap.name;
    let lost = |source| ReadError::while_reading(table, source);
    let (started, mut backoff) = (
        Instant::now(),
        Backoff::new(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX),
    );
    let (wanted, waited) = (request.at_least, options.limits.catch_up_timeout);
    let behind = |replayed| ReadError::Lagging {
        replayed,
        wanted,
        waited,
    };
    let mut last_advance = (None, started);
    let enough = loop {
        let position = applied::position(&mut session.wire, &applied.ids)
            .await
            .map_err(lost)?;
        if last_advance.0 != Some(position) {
            last_advance = (Some(position), Instant::now());
        }
        let is_applier_advancing = last_advance.1.elapsed() < APPLIER_IDLE_THRESHOLD
            && applied.must_read(position, wanted);
        if !is_applier_advancing && applied.has_all(position, wanted).await.map_err(lost)? {
            break position;
        }
        if started.elapsed() >= waited {
            return Err(behind(position.lsn));
        }
        sleep(backoff.next_delay(rand::random())).await;
    };
    // Lock before taking the snapshot, so that any rewrite of the table has committed before the
    // snapshot.
    let sql = format!(
        "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; {}LOCK TABLE ONLY {} IN ACCESS SHARE MODE; {}{}; {}",
        session.name_for(request.dump),
        sql_name(table),
        facts::queries(request),
        facts::types_query(request, options),
        read_guard::execute_sql(request.heap.oid)
    );
    let inside = match session.wire.query(&sql).await.map_err(lost) {
        Err(ReadError::Missing { .. }) => return Err(missing(session, request).await),
        inside => inside?,
    };
    let position = applied::position(&mut session.wire, &applied.ids)
        .await
        .map_err(lost)?;
    if position < enough {
        return Err(behind(position.lsn));
    }
    Ok(Snapshot {
        at: applied::lsn_after(position).max(wanted),
        accuracy: PositionAccuracy::Exact,
        tries: 1,
        facts: Facts::read(&inside, request, options)?,
        code: PlannedCode::find(&inside).map_err(lost)?,
    })
}
