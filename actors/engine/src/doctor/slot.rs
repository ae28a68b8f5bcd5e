//! Checks of the replication slot and of the WAL that the server retains.

use super::{
    facts::{Fact, Holder, SourceFacts, SourceSpec},
    finding::{Finding, or_passed},
};
use crate::{
    checkpoint::Epoch,
    codes::source::{self, NAME},
    slot::fence::{self, APPLICATION_PREFIX, AgentName},
    tables::coverage::quote_ident,
    units::human_bytes,
};

/// Retained WAL is reported once it reaches this percentage of `max_slot_wal_keep_size`.
const KEEP_SIZE_ALERT_PERCENT: u8 = 80;

fn no_slot() -> Fact<Vec<Finding>> {
    Ok(vec![Finding::not_applicable("the slot does not exist")])
}

/// Returns a size setting, or `None` if it is -1, which means unlimited.
fn size_setting(facts: &SourceFacts, name: &str) -> Fact<Option<u64>> {
    let number = facts.settings.as_ref()?.get(name)?.number;
    Ok(number.and_then(|it| u64::try_from(it).ok()))
}

/// Returns whether the slot's holder is an agent of this cluster. If the source has not been added, any agent counts.
fn is_agent(spec: &SourceSpec, holder: &Holder) -> bool {
    let Some(registered) = &spec.registered else {
        return holder.application.starts_with(APPLICATION_PREFIX);
    };
    // No agent has epoch 0, so every agent of the cluster is classified as newer.
    let name = AgentName::new("", Epoch(0), registered.cluster);
    name.classify(&holder.application) != fence::Holder::Foreign
}

pub(super) fn takeover(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let slot = facts.slots.as_ref()?.own.as_ref();
    let holder = slot.and_then(|it| it.holder.as_ref());
    Ok(vec![match holder.filter(|it| is_agent(spec, it)) {
        None => Finding::not_applicable("no agent holds the slot"),
        Some(holder) if holder.may_terminate => {
            Finding::passed(format!("the role may terminate walsender {}", holder.pid))
        }
        Some(Holder { pid, .. }) => Finding::warning(format!(
            "walsender {pid} belongs to another role, so this role cannot take the slot over from it"
        ))
        .next(format!(
            "use one role on all nodes; to end the walsender, run as a superuser: SELECT \
             pg_terminate_backend({pid});"
        )),
    }])
}

pub(super) fn state(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let name = quote_ident(&spec.slot);
    let Some(slot) = &facts.slots.as_ref()?.own else {
        return Ok(vec![match spec.registered {
            None => Finding::passed(format!("slot {name} will be created with the source")),
            Some(_) => Finding::error(format!("slot {name} does not exist"))
                .code(&source::SLOT_MISSING)
                .next(source::SLOT_MISSING.next.replace(NAME, &spec.name)),
        }]);
    };
    let unusable = slot.problem.as_ref().map(|(code, text)| {
        let next = match spec.registered {
            Some(_) => code.next.replace(NAME, &spec.name),
            None => "choose another slot with --slot".to_owned(),
        };
        Finding::error(text.as_str()).code(code).next(next)
    });
    let temporary = slot.is_temporary.then(|| {
        Finding::error(format!(
            "slot {name} is temporary, and ends with its session"
        ))
        .next("choose another slot with --slot")
    });
    let two_phase = slot.is_two_phase.then(|| {
        Finding::note(format!(
            "slot {name} has two_phase enabled by another program"
        ))
    });
    let foreign = slot.holder.as_ref().filter(|it| !is_agent(spec, it));
    let foreign = foreign.map(|holder| {
        let pid = holder.pid;
        Finding::error(format!(
            "slot {name} is in use by another client, process {pid}"
        ))
        .code(&source::SLOT_IN_USE)
        .detail(&holder.application)
        .next(source::SLOT_IN_USE.next.replace("PID", &pid.to_string()))
    });
    let reader = match slot.holder {
        Some(_) => "an agent reads it",
        None if slot.catch_up_sessions > 0 => "an agent reads its changes without acquiring it",
        None => "it is inactive",
    };
    let evidence = format!("slot {name} uses {}, and {reader}", slot.plugin);
    Ok(or_passed(
        [unusable, temporary, two_phase, foreign],
        evidence,
    ))
}

pub(super) fn retained_wal(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let Some(slot) = &facts.slots.as_ref()?.own else {
        return no_slot();
    };
    if slot.wal_status == "lost" {
        let finding = Finding::error("the server has removed WAL that the slot needs");
        let next = source::SLOT_INVALIDATED.next.replace(NAME, &spec.name);
        return Ok(vec![finding.code(&source::SLOT_INVALIDATED).next(next)]);
    }
    let retained = slot.retained_bytes;
    let evidence = format!("the slot retains {} of WAL", human_bytes(retained));
    let next = format!(
        "find out why the slot does not advance: pgcapture source show {}",
        spec.name
    );
    if slot.wal_status == "unreserved" {
        let finding = Finding::error(format!(
            "{evidence}, more than max_slot_wal_keep_size: the next checkpoint invalidates it"
        ));
        let next = format!("raise max_slot_wal_keep_size now, and {next}");
        return Ok(vec![finding.code(&source::WAL_GUARD).next(next)]);
    }
    let judge = |name: &str, limit: u64, alert_percent: u8| {
        let text = format!("{evidence}; {name} is {}", human_bytes(limit));
        let alert = u128::from(limit) * u128::from(alert_percent) / 100;
        let finding = match retained {
            _ if retained >= limit => Finding::error(text),
            _ if u128::from(retained) >= alert => Finding::warning(text),
            _ => return None,
        };
        Some(finding.code(&source::WAL_GUARD).next(next.as_str()))
    };
    let guard = spec.registered.as_ref().and_then(|it| it.wal_guard);
    let keep_size = size_setting(facts, "max_slot_wal_keep_size")?;
    let findings = [
        guard.and_then(|it| judge("the source's limit", it.limit_bytes, it.alert_percent)),
        keep_size.and_then(|it| judge("max_slot_wal_keep_size", it, KEEP_SIZE_ALERT_PERCENT)),
    ];
    Ok(or_passed(findings, evidence.as_str()))
}

pub(super) fn wal_keep_size(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    // There is no SQL for this fix, because too low a value invalidates slots.
    let next = "set max_slot_wal_keep_size to the disk space that WAL may take, and to at least the \
                WAL of the longest outage that capture must survive";
    let Some(limit) = size_setting(facts, "max_slot_wal_keep_size")? else {
        let text = "max_slot_wal_keep_size is unlimited: an unread slot can fill the server's disk";
        return Ok(vec![Finding::warning(text).next(next)]);
    };
    let hourly = facts.server.as_ref()?.wal_bytes_per_hour;
    let evidence = format!(
        "max_slot_wal_keep_size is {}, and the server writes {} of WAL an hour",
        human_bytes(limit),
        human_bytes(hourly)
    );
    Ok(vec![match limit < hourly {
        true => Finding::warning(format!("{evidence}: a shorter outage loses changes")).next(next),
        false => Finding::passed(evidence),
    }])
}

pub(super) fn long_transactions(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let (found, limit) = (facts.transactions.as_ref()?, spec.transaction_age.as_secs());
    let names = found.long.iter().map(|it| {
        let age = it.age.as_secs();
        match it.pid {
            Some(pid) => format!("process {pid} ({age} s)"),
            None => format!("prepared transaction {} ({age} s)", it.xid),
        }
    });
    let long = Finding::warning(format!(
        "transactions that are open for over {limit} s retain WAL and delay the creation of slots"
    ))
    .code(&source::OPEN_TRANSACTION)
    .next("commit or abort them; pg_stat_activity and pg_prepared_xacts show their owners")
    .if_any(names);
    let mut hidden = None;
    if found.hidden > 0 {
        let role = quote_ident(&facts.role.as_ref()?.name);
        let reason = format!(
            "the role may not see the age of {} transaction(s)",
            found.hidden
        );
        hidden = Some(Finding::not_run(reason).next(format!(
            "use --ignore D23, or let the role see the statements of all sessions: GRANT \
             pg_read_all_stats TO {role};"
        )));
    }
    let evidence = format!("no write transaction is open for over {limit} s");
    Ok(or_passed([long, hidden], evidence))
}

pub(super) fn other_slots(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    // The server keeps up to this much WAL without any slot.
    let usual = size_setting(facts, "max_wal_size")?.unwrap_or_default();
    let slots = facts.slots.as_ref()?.inactive.iter();
    let names = slots.filter(|(_, bytes)| *bytes > usual);
    let names = names.map(|(name, bytes)| format!("{name} ({})", human_bytes(*bytes)));
    let usual = human_bytes(usual);
    let finding = Finding::warning(format!(
        "other inactive slots retain more WAL than max_wal_size ({usual})"
    ))
    .next("start their readers, or drop abandoned slots with pg_drop_replication_slot");
    let evidence = format!("no other inactive slot retains more than {usual} of WAL");
    Ok(or_passed([finding.if_any(names)], evidence))
}

pub(super) fn spills(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let Some(slot) = &facts.slots.as_ref()?.own else {
        return no_slot();
    };
    let memory = &facts
        .settings
        .as_ref()?
        .get("logical_decoding_work_mem")?
        .text;
    let count = slot.spilled_transactions;
    Ok(vec![match slot.spilled_bytes.checked_div(count) {
        None => Finding::passed(format!("no transaction exceeded {memory} during decoding")),
        Some(average) => Finding::note(format!(
            "{count} transaction(s) of {} on average were spilled to the server's disk; \
             logical_decoding_work_mem is {memory}",
            human_bytes(average)
        ))
        .next("if the source lags, raise logical_decoding_work_mem for its role"),
    }])
}
