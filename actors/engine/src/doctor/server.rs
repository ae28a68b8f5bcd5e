//! Checks of the connection, the server's settings and the role.

use std::time::Duration;

use super::{
    facts::{Fact, Settings, SourceFacts, SourceSpec, Usage},
    finding::{Finding, or_passed},
};
use crate::{
    codes::source::{self, NAME},
    slot::fence::APPLICATION_PREFIX,
    tables::coverage::quote_ident,
};

pub(super) const CLOCK_SKEW_MAX: Duration = Duration::from_secs(5);

const MAJORS: std::ops::RangeInclusive<u32> = 14..=19;

/// The first minor release of each major version that has the fixes of 2025 for cache invalidation
/// during logical decoding.
const MINOR_RELEASES_MIN: [(u32, u32); 4] = [(14, 19), (15, 14), (16, 10), (17, 6)];

/// The slots and walsenders that catching up on a backlog uses, in addition to the source's own.
const CATCH_UP_SPARE: u32 = 2;

const SENDER_TIMEOUT_MILLIS_MAX: i64 = 15_000;

/// Settings through which managed services enable logical decoding.
const RDS_SWITCH: &str = "rds.logical_replication";
const MANAGED_SWITCHES: [&str; 3] = [
    RDS_SWITCH,
    "cloudsql.logical_decoding",
    "alloydb.logical_decoding",
];

const RESTART: &str = "restart PostgreSQL";

fn managed_switch(settings: &Settings) -> Option<&'static str> {
    let mut switches = MANAGED_SWITCHES.into_iter();
    switches.find(|name| settings.0.contains_key(*name))
}

/// Adds the fix that changes a setting of the server. `then` is the step that follows.
fn with_setting(
    finding: Finding,
    facts: &SourceFacts,
    (name, value): (&str, &str),
    then: &str,
) -> Finding {
    let is_locked = facts.settings.as_ref().is_ok_and(|settings| {
        let allowed = settings.0.get("allow_alter_system");
        managed_switch(settings).is_some() || allowed.is_some_and(|it| it.text == "off")
    });
    if is_locked {
        let step = format!("set {name} to {value} in the server's configuration, then {then}");
        return finding.next(step);
    }
    let statements = [
        format!("ALTER SYSTEM SET {name} = '{value}';"),
        "SELECT pg_reload_conf();".to_owned(),
    ];
    let step = format!("run the SQL as a superuser, then {then}");
    finding.sql(statements).next(step)
}

pub(super) fn connection(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let skew = *facts.clock_skew.as_ref()?;
    let clocks = (skew >= CLOCK_SKEW_MAX).then(|| {
        Finding::warning(format!(
            "the server's clock differs from this host's by {} s, which distorts the reported lag",
            skew.as_secs()
        ))
        .next("synchronise both clocks with NTP")
    });
    let plaintext = (!facts.is_encrypted && !facts.is_local).then(|| {
        Finding::note("the connection is not encrypted")
            .next("enable TLS on the server, and add sslmode=verify-full to the URL")
    });
    let tls = if facts.is_encrypted {
        "with"
    } else {
        "without"
    };
    let evidence = format!("connected {tls} TLS, and the clocks agree");
    Ok(or_passed([clocks, plaintext], evidence))
}

pub(super) fn version(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let (major, minor) = (facts.version / 10_000, facts.version % 10_000);
    let name = format!("PostgreSQL {major}.{minor}");
    let mut minimums = MINOR_RELEASES_MIN.into_iter();
    let finding = if major < *MAJORS.start() {
        Finding::error(format!("{name} is too old"))
            .code(&source::VERSION_TOO_OLD)
            .next(format!("upgrade to version {} or later", MAJORS.start()))
    } else if !MAJORS.contains(&major) {
        Finding::warning(format!("{name} is newer than this release was tested with"))
            .next("upgrade pgcapture")
    } else if let Some((_, fixed)) = minimums.find(|it| it.0 == major && minor < it.1) {
        Finding::warning(format!("{name} has known bugs in logical decoding"))
            .next(format!("update to {major}.{fixed} or later"))
    } else {
        Finding::passed(name)
    };
    Ok(vec![finding])
}

pub(super) fn identity(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let server = facts.server.as_ref()?;
    let (found, timeline) = (server.system_identifier, server.timeline);
    let standby = server.is_standby.then(|| {
        // A slot that exists on a standby can be read from version 16 on.
        let is_readable = spec.registered.is_some() && facts.version >= 160_000;
        let has_slot = facts.slots.as_ref().is_ok_and(|it| it.own.is_some());
        let finding = match is_readable && has_slot {
            true => Finding::warning("the server is a standby"),
            false => Finding::error("the server is a standby"),
        };
        let next = "put the primary, or all hosts, in the URL";
        finding.code(&source::STANDBY).next(next)
    });
    let history = match spec.registered.as_ref().and_then(|it| it.server) {
        Some((known, _)) if known != found => Some(
            Finding::error(format!(
                "the system identifier is {found}, but the source was read from {known}"
            ))
            .code(&source::OTHER_SERVER)
            .next(source::OTHER_SERVER.next.replace(NAME, &spec.name)),
        ),
        Some((_, known)) if timeline < known && !server.is_standby => Some(
            Finding::warning(format!(
                "the server is on timeline {timeline}, but the source was read from timeline \
                 {known}: this is a former primary or an old backup"
            ))
            .next("check that the URL leads to the current primary"),
        ),
        Some(_) | None => None,
    };
    let evidence = format!("a primary with system identifier {found}, on timeline {timeline}");
    Ok(or_passed([standby, history], evidence))
}

pub(super) fn wal_level(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let server = facts.server.as_ref()?;
    let evidence = format!("wal_level is {}", server.wal_level);
    if server.can_decode {
        return Ok(vec![Finding::passed(evidence)]);
    }
    let finding = Finding::error(format!("{evidence}, not logical")).code(&source::WAL_LEVEL);
    let switch = facts.settings.as_ref().ok().and_then(managed_switch);
    let setting = switch.map_or(("wal_level", "logical"), |name| (name, "on"));
    Ok(vec![with_setting(finding, facts, setting, RESTART)])
}

pub(super) fn replication_login(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let role = facts.role.as_ref()?;
    let name = quote_ident(&role.name);
    let rejection = facts.replication.as_ref()?.as_ref().err();
    let finding = match rejection {
        None => Finding::passed(format!("role {name} can open a replication connection")),
        Some(error) if !role.may_replicate || *error.code == source::NO_REPLICATION_PRIVILEGE => {
            let settings = facts.settings.as_ref();
            let fix = match settings.is_ok_and(|it| it.0.contains_key(RDS_SWITCH)) {
                true => format!("GRANT rds_replication TO {name};"),
                false => format!("ALTER ROLE {name} REPLICATION;"),
            };
            Finding::error(format!("role {name} lacks the replication privilege"))
                .code(&source::NO_REPLICATION_PRIVILEGE)
                .sql([fix])
        }
        Some(error) => Finding::error(format!("role {name} cannot open a replication connection"))
            .code(error.code)
            .detail(&error.message)
            .next(error.code.next.replace(NAME, &spec.name)),
    };
    Ok(vec![finding])
}

pub(super) fn pooler(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    Ok(vec![match facts.replication.as_ref()? {
        Ok(()) => Finding::passed("the address accepts the replication protocol"),
        Err(error) if *error.code == source::POOLER => behind_pooler(),
        Err(_) => Finding::not_run("no replication connection could be opened"),
    }])
}

pub(super) fn behind_pooler() -> Finding {
    Finding::error("the address leads to a connection pooler")
        .code(&source::POOLER)
        .next(source::POOLER.next)
}

pub(super) fn superuser(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let role = facts.role.as_ref()?;
    let name = quote_ident(&role.name);
    Ok(vec![match role.is_superuser {
        true => Finding::note(format!("role {name} is a superuser"))
            .next("use a role that has only REPLICATION and owns the tables"),
        false => Finding::passed(format!("role {name} is not a superuser")),
    }])
}

pub(super) fn capacity(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let (server, slot) = (facts.server.as_ref()?, facts.slots.as_ref()?.own.as_ref());
    let holder = slot.and_then(|it| it.holder.as_ref());
    let is_read = holder.is_some_and(|it| it.application.starts_with(APPLICATION_PREFIX));
    let catching_up = slot.map_or(0, |it| it.catch_up_sessions);
    let judge = |setting, usage: Usage, has_own: bool, code| {
        let Usage { used, max } = usage;
        let needed = used.saturating_sub(catching_up) + u32::from(!has_own);
        let usage = format!("{used} of {setting} = {max} are in use");
        let finding = if needed > max {
            Finding::error(format!("{usage}, and the source needs one")).code(code)
        } else if needed + CATCH_UP_SPARE > max {
            Finding::warning(format!(
                "{usage}; catching up is slower without {CATCH_UP_SPARE} spare ones"
            ))
        } else {
            return None;
        };
        let value = (needed + 2 * CATCH_UP_SPARE).to_string();
        let then = "restart PostgreSQL; raise the setting on its standbys first";
        Some(with_setting(finding, facts, (setting, &value), then))
    };
    let (slots, senders) = (server.slots, server.walsenders);
    let (no_slot, no_sender) = (&source::NO_FREE_SLOT, &source::NO_FREE_WALSENDER);
    let findings = [
        judge("max_replication_slots", slots, slot.is_some(), no_slot),
        judge("max_wal_senders", senders, is_read, no_sender),
    ];
    let evidence = format!(
        "{} of {} slots and {} of {} walsenders are in use",
        slots.used, slots.max, senders.used, senders.max
    );
    Ok(or_passed(findings, evidence))
}

pub(super) fn sender_timeout(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let setting = facts.settings.as_ref()?.get("wal_sender_timeout")?;
    let evidence = format!("wal_sender_timeout is {}", setting.text);
    let delay = match setting.number {
        Some(1..=SENDER_TIMEOUT_MILLIS_MAX) => return Ok(vec![Finding::passed(evidence)]),
        Some(0) => "indefinitely",
        Some(_) | None => "for that long",
    };
    let finding = Finding::warning(format!(
        "{evidence}: a frozen node can delay a shutdown of PostgreSQL {delay}"
    ));
    // The fix uses `ALTER ROLE`, which needs no superuser and does not affect standbys that connect as other roles.
    let scope = match setting.source.as_str() {
        "client" => return Ok(vec![finding.next("set it to 10s in the URL's options")]),
        "database user" => format!(" IN DATABASE {}", quote_ident(&facts.database)),
        _ => String::new(),
    };
    let role = quote_ident(&facts.role.as_ref()?.name);
    let fix = format!("ALTER ROLE {role}{scope} SET wal_sender_timeout = '10s';");
    let next = "run the SQL; it applies to the role's next replication connections";
    Ok(vec![finding.sql([fix]).next(next)])
}

pub(super) fn idle_slot_timeout(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    const SETTING: &str = "idle_replication_slot_timeout";
    if facts.version < 180_000 {
        let reason = format!("{SETTING} exists from PostgreSQL 18 on");
        return Ok(vec![Finding::not_applicable(reason)]);
    }
    let setting = facts.settings.as_ref()?.get(SETTING)?;
    let evidence = format!("{SETTING} is {}", setting.text);
    if setting.number == Some(0) {
        return Ok(vec![Finding::passed(evidence)]);
    }
    let finding = Finding::warning(format!(
        "{evidence}: a longer pause or outage invalidates the slot, and changes are lost"
    ));
    let then = "watch for abandoned slots, which no longer expire";
    Ok(vec![with_setting(finding, facts, (SETTING, "0"), then)])
}
