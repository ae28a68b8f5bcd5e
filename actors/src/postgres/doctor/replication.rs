//! Probes of the server, the role, the slots, the standbys and the open transactions.

use std::time::Duration;

use pgcapture_engine::{
    doctor::{
        facts::{
            Holder, LongTransaction, Role, Server, Setting, Settings, Slot, Slots, Standbys,
            Transactions, Usage,
        },
        node,
    },
    slot::fence::APPLICATION_PREFIX,
};

use super::session::Session;
use crate::{
    clock,
    postgres::{
        Connection, PgError, Row,
        catalog::{self, SlotState},
    },
};

const SETTINGS: &[&str] = &[
    "allow_alter_system",
    "alloydb.logical_decoding",
    "cloudsql.logical_decoding",
    "idle_replication_slot_timeout",
    "logical_decoding_work_mem",
    "max_slot_wal_keep_size",
    "max_wal_size",
    "rds.logical_replication",
    "synchronized_standby_slots",
    "wal_sender_timeout",
];

/// A transaction whose start is hidden from the role is known to be short if it ends within this time.
const SHORT_TRANSACTION: Duration = Duration::from_millis(500);

pub(super) async fn clock_skew(session: &mut Session) -> Result<Duration, PgError> {
    let before = clock::now().unix_micros();
    let remote = catalog::server_time(&mut session.connection)
        .await?
        .unix_micros();
    Ok(node::clock_skew(before, remote, clock::now().unix_micros()))
}

pub(super) async fn server(session: &mut Session) -> Result<Server, PgError> {
    let info = catalog::server_info(&mut session.connection).await?;
    // Unlike `pg_stat_activity`, `pg_stat_replication` shows every role's walsenders to every role.
    let sql = format!(
        "SELECT {}, (SELECT count(*) FROM pg_stat_replication) AS walsenders, \
         (wal_bytes / greatest(1, extract(epoch FROM now() - stats_reset) / 3600))::int8 AS hourly \
         FROM pg_stat_wal",
        catalog::TIMELINE
    );
    let row = session.connection.query_one(&sql, &[]).await?;
    Ok(Server {
        system_identifier: info.system_identifier,
        timeline: row.get::<Option<u32>>("timeline")?.unwrap_or(info.timeline),
        is_standby: info.in_recovery,
        can_decode: catalog::can_decode(info.version, &info.wal_level),
        wal_level: info.wal_level,
        slots: Usage {
            used: info.slot_count,
            max: info.slot_count_max,
        },
        walsenders: Usage {
            used: row.get("walsenders")?,
            max: info.walsender_count_max,
        },
        wal_bytes_per_hour: row.get("hourly")?,
    })
}

pub(super) async fn settings(session: &mut Session) -> Result<Settings, PgError> {
    let sql = "SELECT name, current_setting(name) AS text, source, CASE WHEN vartype = 'integer' \
               THEN setting::int8 * CASE unit WHEN 'kB' THEN 1024 WHEN 'MB' THEN 1048576 \
               WHEN 's' THEN 1000 WHEN 'min' THEN 60000 ELSE 1 END END AS number \
               FROM pg_settings WHERE name = ANY ($1)";
    let mut settings = Settings::default();
    for row in session.connection.query(sql, &[&SETTINGS]).await? {
        let setting = Setting {
            text: row.get("text")?,
            number: row.get("number")?,
            source: row.get("source")?,
        };
        settings.0.insert(row.get("name")?, setting);
    }
    Ok(settings)
}

const IS_SUPERUSER: &str = "SELECT rolsuper FROM pg_roles WHERE rolname = current_user";

pub(super) async fn role(session: &mut Session) -> Result<Role, PgError> {
    let is_superuser = session.connection.query_value(IS_SUPERUSER, &[]).await?;
    // This comes last, because its test of the replication privilege can abort the transaction.
    let role = catalog::role(&mut session.connection).await?;
    Ok(Role {
        name: role.name,
        is_superuser,
        may_replicate: role.may_replicate,
        may_create: role.may_create,
    })
}

pub(super) async fn slots(session: &mut Session) -> Result<Slots, PgError> {
    let (name, stand_in) = (
        session.spec.slot.clone(),
        catalog::stand_in_name(&session.spec.slot),
    );
    let all = catalog::slots(&mut session.connection).await?.into_iter();
    let others = all.filter(|it| it.active_pid.is_none() && it.name != name && it.name != stand_in);
    let inactive = others.map(|it| (it.name, it.retained_bytes)).collect();
    let own = match catalog::slot(&mut session.connection, &name).await? {
        Some(state) => slot(session, state).await?,
        None => None,
    };
    Ok(Slots { own, inactive })
}

/// Returns `None` if the slot was dropped after `state` was read.
async fn slot(session: &mut Session, state: SlotState) -> Result<Option<Slot>, PgError> {
    let Session {
        connection, spec, ..
    } = session;
    let failover = match connection.server_version() {
        170_000.. => "failover",
        _ => "false",
    };
    let sql = format!(
        "SELECT current_database() AS connected_to, temporary, two_phase, {failover} AS failover, \
         coalesce(wal_status, '') AS wal_status, \
         (SELECT age(p.xmin) > age(catalog_xmin) FROM pg_publication p WHERE pubname = $1::name) AS follows, \
         coalesce(spill_txns, 0) AS spill_txns, coalesce(spill_bytes, 0) AS spill_bytes \
         FROM {} LEFT JOIN pg_stat_replication_slots s ON s.slot_name = current_slot.slot_name",
        catalog::current_slot(&spec.slot)
    );
    let Some(row) = connection.query_opt(&sql, &[&spec.publication]).await? else {
        return Ok(None);
    };
    let problem = state.check(&row.get::<String>("connected_to")?).err();
    let holders = catalog::slot_holders(connection, &spec.slot).await?;
    let catching_up = holders.iter().filter(|it| it.is_catching_up).count();
    let holder = match holders
        .into_iter()
        .find(|it| !it.is_catching_up && !it.is_ending)
    {
        Some(holder) => Some(Holder {
            pid: holder.pid,
            may_terminate: may_terminate(connection, holder.pid).await?,
            application: holder.application_name,
        }),
        None => None,
    };
    Ok(Some(Slot {
        problem: problem.map(|it| (it.error_code(), it.to_string())),
        plugin: state.plugin.unwrap_or_default(),
        is_temporary: row.get("temporary")?,
        is_two_phase: row.get("two_phase")?,
        is_failover: row.get("failover")?,
        wal_status: row.get("wal_status")?,
        retained_bytes: state.retained_bytes,
        follows_publication: row.get("follows")?,
        spilled_transactions: row.get("spill_txns")?,
        spilled_bytes: row.get("spill_bytes")?,
        holder,
        catch_up_sessions: u32::try_from(catching_up).unwrap_or(u32::MAX),
    }))
}

/// Returns whether `pg_terminate_backend` would let the role terminate `pid`. True if the session has ended.
async fn may_terminate(connection: &mut Connection, pid: i32) -> Result<bool, PgError> {
    let sql = format!(
        "SELECT ({IS_SUPERUSER}) OR NOT EXISTS (SELECT FROM pg_stat_get_activity($1) a \
         JOIN pg_roles r ON r.oid = a.usesysid WHERE r.rolsuper \
         OR NOT (pg_has_role(r.oid, 'USAGE') OR pg_has_role('pg_signal_backend', 'USAGE')))"
    );
    connection.query_value(&sql, &[&pid]).await
}

pub(super) async fn standbys(session: &mut Session) -> Result<Standbys, PgError> {
    // A physical walsender has no database. Its slot has a `catalog_xmin` if the standby has a logical
    // slot and sends feedback. Every role can see these columns.
    let sql = "SELECT count(*) AS connected, count(s.catalog_xmin) AS with_logical_slots \
               FROM pg_stat_replication r CROSS JOIN LATERAL pg_stat_get_activity(r.pid) a \
               LEFT JOIN pg_replication_slots s ON s.active_pid = r.pid \
               WHERE a.datid IS NULL AND NOT starts_with(r.application_name, 'pgcapture') \
               AND r.application_name NOT IN ('pg_basebackup', 'pg_receivewal', 'barman_receive_wal')";
    let row = session.connection.query_one(sql, &[]).await?;
    let synchronous = catalog::standbys(&mut session.connection).await?;
    let is_counted = synchronous.part(APPLICATION_PREFIX).is_counted();
    Ok(Standbys {
        count: row.get("connected")?,
        with_logical_slots: row.get("with_logical_slots")?,
        synchronous_fix: is_counted.then(|| synchronous.fix_sql(APPLICATION_PREFIX)),
    })
}

pub(super) async fn transactions(session: &mut Session) -> Result<Transactions, PgError> {
    const HIDDEN: &str = "SELECT backend_xid FROM pg_stat_activity \
                          WHERE backend_xid IS NOT NULL AND query = '<insufficient privilege>'";
    let sql = "SELECT * FROM (SELECT pid, xid, (extract(epoch FROM clock_timestamp() - since) * 1000)::int8 AS age \
               FROM (SELECT pid, backend_xid AS xid, xact_start AS since FROM pg_stat_activity \
               WHERE backend_xid IS NOT NULL \
               UNION ALL SELECT NULL, transaction, prepared FROM pg_prepared_xacts) a) b \
               WHERE age > $1 ORDER BY age DESC";
    let Session {
        connection, spec, ..
    } = session;
    let limit = i64::try_from(spec.transaction_age.as_millis()).unwrap_or(i64::MAX);
    let long = connection.query(sql, &[&limit]).await?;
    let mut hidden: Vec<u32> = connection.query_column(HIDDEN, &[]).await?;
    if !hidden.is_empty() {
        tokio::time::sleep(SHORT_TRANSACTION).await;
        connection
            .batch_execute("SELECT pg_stat_clear_snapshot()")
            .await?;
        let later: Vec<u32> = connection.query_column(HIDDEN, &[]).await?;
        hidden.retain(|xid| later.contains(xid));
    }
    Ok(Transactions {
        long: long
            .iter()
            .map(long_transaction)
            .collect::<Result<_, _>>()?,
        hidden: hidden.len(),
    })
}

fn long_transaction(row: &Row) -> Result<LongTransaction, PgError> {
    Ok(LongTransaction {
        pid: row.get("pid")?,
        xid: row.get("xid")?,
        age: Duration::from_millis(row.get("age")?),
    })
}
