//! Preflight checks that find problems before a source is started. Tables are checked separately,
//! during planning.

use pgcapture_engine::codes::source;

use super::{
    Role, ServerInfo, can_decode, publication, role, server_info, slot, slot_holder,
    slot_in_use_error,
};
use crate::postgres::{Connection, PgError};

/// The oldest supported version, which introduced binary decoding.
const VERSION_MIN: u32 = 140_000;
/// First version that supports logical decoding on a standby.
const STANDBY_VERSION_MIN: u32 = 160_000;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PreflightRequest {
    pub slot: String,
    pub publication: String,
    pub database: String,
    /// True if the slot and publication must already exist (before a start), false if they will be
    /// created (before `add`).
    pub must_exist: bool,
    /// The system identifier recorded when the source was added, if known.
    pub system_identifier: Option<u64>,
}

/// Checks a source and returns all problems, the most severe first. An empty result means that the
/// source can start. A slot in use is also reported, and the caller decides whether to take it
/// over.
pub async fn preflight(
    connection: &mut Connection,
    request: &PreflightRequest,
) -> Result<Vec<PgError>, PgError> {
    let info = server_info(connection).await?;
    let mut problems = server_problems(&info, request);
    let role = role(connection).await?;
    if !role.may_replicate {
        let what = format!("role \"{}\" lacks the replication privilege", role.name);
        problems.push(PgError::check(&source::NO_REPLICATION_PRIVILEGE, what));
    }
    slot_problems(connection, &info, request, &mut problems).await?;
    publication_problems(connection, request, &role, &mut problems).await?;
    Ok(problems)
}

fn server_problems(info: &ServerInfo, request: &PreflightRequest) -> Vec<PgError> {
    let mut problems = Vec::new();
    let mut add = |error_code, what| problems.push(PgError::check(error_code, what));
    if info.version < VERSION_MIN {
        let major = info.version / 10_000;
        add(
            &source::VERSION_TOO_OLD,
            format!("the server is PostgreSQL {major}"),
        );
    }
    if let Some(known) = request
        .system_identifier
        .filter(|id| *id != info.system_identifier)
    {
        let found = info.system_identifier;
        add(
            &source::OTHER_SERVER,
            format!("system identifier {found} instead of {known}"),
        );
    }
    if info.in_recovery && (info.version < STANDBY_VERSION_MIN || !request.must_exist) {
        add(&source::STANDBY, "the server is a standby".to_owned());
    }
    if !can_decode(info.version, &info.wal_level) {
        add(
            &source::WAL_LEVEL,
            format!("wal_level is {}, not logical", info.wal_level),
        );
    }
    if info.walsender_count >= info.walsender_count_max {
        let (used, max) = (info.walsender_count, info.walsender_count_max);
        add(
            &source::NO_FREE_WALSENDER,
            format!("{used} of {max} walsenders are in use"),
        );
    }
    problems
}

async fn slot_problems(
    connection: &mut Connection,
    info: &ServerInfo,
    request: &PreflightRequest,
    problems: &mut Vec<PgError>,
) -> Result<(), PgError> {
    let name = &request.slot;
    let Some(state) = slot(connection, name).await? else {
        if request.must_exist {
            let what = format!("slot \"{name}\" does not exist");
            problems.push(PgError::check(&source::SLOT_MISSING, what));
        } else if info.slot_count >= info.slot_count_max {
            let (used, max) = (info.slot_count, info.slot_count_max);
            let what = format!("{used} of {max} replication slots are in use");
            problems.push(PgError::check(&source::NO_FREE_SLOT, what));
        }
        return Ok(());
    };
    problems.extend(state.check(&request.database).err());
    if let Some(holder) = slot_holder(connection, name).await? {
        problems.push(slot_in_use_error(name, &holder));
    }
    Ok(())
}

async fn publication_problems(
    connection: &mut Connection,
    request: &PreflightRequest,
    role: &Role,
    problems: &mut Vec<PgError>,
) -> Result<(), PgError> {
    let name = &request.publication;
    let found = publication(connection, name).await?;
    if found.is_none() && request.must_exist {
        let what = format!("publication \"{name}\" does not exist");
        problems.push(PgError::check(&source::PUBLICATION_MISSING, what));
    } else if found.is_none() && !role.may_create {
        let (role, database) = (&role.name, &request.database);
        let what =
            format!("role \"{role}\" may not create a publication: no CREATE on \"{database}\"");
        problems.push(PgError::check(&source::PRIVILEGE_MISSING, what));
    }
    Ok(())
}
