//! Changes of a source between the administration API and the node's values.

use pgcapture_proto::admin::v1::{ChangeSourceRequest, ChangeSourceResponse, Source};

use super::{answer, definition, wal};
use crate::sources::{Change, Changed, SourceError};

/// What a request wants changed.
pub(super) fn read(request: ChangeSourceRequest) -> Result<Change, SourceError> {
    let text = |text: String| Some(text).filter(|text| !text.is_empty());
    let change = Change {
        name: request.name,
        tables: request.tables.map(|tables| tables.patterns),
        exclude: request.exclude.map(|exclude| exclude.patterns),
        publication: text(request.publication),
        wal: wal::section(request.wal_guard.unwrap_or_default())?.wish(),
        on_gap: definition::word(&request.on_gap)?,
        reader: definition::word(&request.reader)?,
        log: definition::word(&request.log)?,
        takes_slot: request.take_slot,
        other_server: request.other_server,
        ..Change::default()
    };
    change.with_login(&request.url, &request.user, &request.password)
}

/// What a change did, or would do.
pub(super) fn answer(changed: Changed, source: Option<Source>) -> ChangeSourceResponse {
    let checks = changed.plan.checks.into_iter().map(answer::check);
    ChangeSourceResponse {
        checks: checks.collect(),
        sql: changed.plan.sql,
        changes: changed.lines,
        source,
    }
}
