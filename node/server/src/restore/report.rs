//! Describes a planned restore to the operator, with the command for each decision that remains.

use std::collections::BTreeMap;

use jiff::Timestamp;
use pgcapture_cluster::raft::Backup;
use pgcapture_engine::{
    apply::upgrade::listed,
    cluster::{
        OnGap, Source, State, SubscriptionId,
        restore::{
            PauseReason, ReplicaOutcome, SourceFindings, SourceOutcome, SourcePlan,
            UNKNOWN_CONSUMER_HOURS, UpgradeOutcome,
        },
    },
};

use super::passwords::MissingPassword;
use crate::sinks::StoredSink;

/// Returns the effects of a restore. `backup` has the prepared state.
pub(super) fn actions(
    backup: &Backup,
    node: &str,
    plans: &[SourcePlan],
    findings: &BTreeMap<String, SourceFindings>,
    missing: &[MissingPassword],
) -> Vec<String> {
    let (header, state) = (&backup.header, &*backup.replicated.state);
    let taken_at = Timestamp::from_microsecond(header.taken_at.unix_micros()).unwrap_or_default();
    let mut lines = vec![format!(
        "make node {node} the first node of a new cluster, with the state that node {} of cluster {} \
         had at {taken_at:.0}; every later change of that state is lost",
        header.node, header.cluster
    )];
    let sinks: Vec<StoredSink> = StoredSink::all(state).collect();
    for plan in plans {
        let Some(source) = state.definition(&plan.name) else {
            continue;
        };
        let sinks: Vec<_> = sinks
            .iter()
            .filter(|it| it.source.name == plan.name)
            .collect();
        lines.extend(plan.upgrade.as_ref().map(|it| upgrade(source, it)));
        let is_unreachable = matches!(
            plan.outcome,
            SourceOutcome::Paused(PauseReason::Unreachable)
        );
        let unplanned = without_password(missing, "source", &plan.name).filter(|_| is_unreachable);
        lines.push(unplanned.unwrap_or_else(|| outcome(source, plan, state, &sinks)));
        let database = findings.get(&plan.name).and_then(|it| it.database.as_ref());
        if plan.upgrade.is_none() && database.is_some_and(|it| it.is_read_only && it.has_slot) {
            lines.push(format!(
                "source {}: its database is read-only, possibly from an interrupted cutover, and \
                 stays so",
                plan.name
            ));
        }
        for (name, outcome) in &plan.replicas {
            let is_unreachable = matches!(outcome, ReplicaOutcome::Unreachable);
            let unplanned = without_password(missing, "replica", name).filter(|_| is_unreachable);
            lines.push(unplanned.unwrap_or_else(|| replica(name, *outcome, state)));
        }
        lines.extend(sinks.iter().map(|it| sink(it, plan)));
    }
    lines.push(format!(
        "consumers that were created after the backup are unknown: for {UNKNOWN_CONSUMER_HOURS} hours, \
         a new consumer that would start at `latest` starts at the earliest change instead, so that it \
         receives any gap"
    ));
    lines
}

pub(super) fn missing_password(MissingPassword { kind, name, file }: &MissingPassword) -> String {
    format!("the password of {kind} {name} is not in the backup: write it to {file}")
}

/// Describes a database that could not be inspected, if the cause is a missing password file.
fn without_password(missing: &[MissingPassword], kind: &str, name: &str) -> Option<String> {
    let found = missing
        .iter()
        .find(|it| it.kind == kind && it.name == name)?;
    Some(format!(
        "{kind} {name}: cannot be inspected without its password; write it to {} and repeat this \
         command to see its plan. With --skip-unreachable, the {kind} is paused instead",
        found.file
    ))
}

pub(super) fn unknown_slot((slot, database): &(String, String)) -> String {
    format!(
        "slot {slot} of database {database} belongs to no source in the backup and retains WAL; if its \
         source was added later, add it again and dump its tables"
    )
}

pub(super) fn unknown_log(name: &str) -> String {
    format!(
        "logs/{name} belongs to no source in the backup; move it out of the data directory before you \
         add a source with that name"
    )
}

fn outcome(source: &Source, plan: &SourcePlan, state: &State, sinks: &[&StoredSink]) -> String {
    let name = &source.name;
    let text = match &plan.outcome {
        SourceOutcome::Paused(reason) => {
            return format!("source {name}: {}", paused(source, *reason));
        }
        SourceOutcome::Continues => "continues without a gap".to_owned(),
        SourceOutcome::Gap { consumers } => {
            let replicas = state.followers.values();
            let mut own: Vec<SubscriptionId> = sinks.iter().map(|it| it.subscription()).collect();
            own.extend(replicas.map(|it| it.subscription(&source.stream)));
            let mut consumers = consumers.clone();
            consumers.retain(|consumer| own.iter().all(|it| it.consumer != *consumer));
            gap(source, plan, &consumers)
        }
    };
    match plan.is_paused {
        true => {
            format!("source {name}: is paused; after `pgcapture source resume {name}` it {text}")
        }
        false => format!("source {name}: {text}"),
    }
}

fn gap(source: &Source, plan: &SourcePlan, consumers: &[String]) -> String {
    let name = &source.name;
    let cause = match plan.starts_incarnation {
        true => "its server, slot or publication may have changed since the backup",
        false => "changes since the backup are no longer available",
    };
    let action = match source.on_gap {
        OnGap::Halt => format!("halts until `pgcapture source resume {name} --accept-gap`"),
        OnGap::Continue => "continues after it".to_owned(),
    };
    let affected = match consumers {
        [] => String::new(),
        consumers => format!("; these consumers may lack changes: {}", listed(consumers)),
    };
    format!("declares a gap, because {cause}, and {action}{affected}")
}

fn paused(source: &Source, reason: PauseReason) -> String {
    let Source { name, slot, .. } = source;
    let resume = format!("`pgcapture source resume {name}`");
    let forget = format!("`pgcapture source rm {name} --keep-slot --yes`");
    let repoint = format!("`pgcapture source set {name} --url URL --other-server`");
    let why = match reason {
        PauseReason::Unreachable => {
            format!("its database could not be inspected; correct its address, then run {resume}")
        }
        PauseReason::Retired => format!(
            "its database is read-only and has no slot {slot}, as after a cutover; give it the new \
             database with {repoint}, then run {resume}"
        ),
        PauseReason::NoSlot => format!(
            "slot {slot} does not exist; if the source was removed after the backup, run {forget}, \
             and otherwise {resume}, which declares a gap"
        ),
        PauseReason::SlotReleased => format!(
            "slot {slot} was released after the backup; run {forget}, or {resume} if no other \
             client uses the slot"
        ),
        PauseReason::SlotTaken(installation) => format!(
            "pgcapture installation {installation} owns slot {slot}; check that this is the right \
             backup, and run {forget}"
        ),
        PauseReason::UpgradeUndecided => format!(
            "it is unknown which database of its upgrade is current; if that is the other one, run \
             {repoint}, and in either case {resume}"
        ),
    };
    format!("is paused, because {why}")
}

fn upgrade(source: &Source, outcome: &UpgradeOutcome) -> String {
    let Source { name, url, .. } = source;
    let text = match outcome {
        UpgradeOutcome::Continues => format!("continues, with {url} as the source"),
        UpgradeOutcome::Finished => {
            "is removed, because it was finished after the backup".to_owned()
        }
        UpgradeOutcome::Switched { former_url, .. } => format!(
            "switched over after the backup, so the source moves to {url}; the upgrade ends, \
             {former_url} is left as it is, and a rollback is no longer possible"
        ),
        UpgradeOutcome::Undecided { other_url } => format!(
            "is removed, because not exactly one of {url} and {other_url} has the slot and accepts \
             writes; both are left as they are"
        ),
    };
    format!("upgrade of {name}: {text}")
}

fn replica(name: &str, outcome: ReplicaOutcome, state: &State) -> String {
    let resume = format!("`pgcapture replica resume {name}`");
    let text = match outcome {
        ReplicaOutcome::Continues | ReplicaOutcome::Advances(_) => {
            let is_paused = state.followers.get(name).is_some_and(|it| it.is_paused);
            match is_paused {
                true => format!("lacks nothing, and is paused until {resume}"),
                false => "lacks nothing, and continues with its source".to_owned(),
            }
        }
        ReplicaOutcome::Halts => {
            "may lack changes and halts at the gap; it must be copied again".to_owned()
        }
        ReplicaOutcome::NoPosition => format!(
            "is paused, because its database has no position; if its initial copy was unfinished, \
             run {resume}, and if it was removed after the backup, remove it again"
        ),
        ReplicaOutcome::Unreachable => {
            format!("is paused until {resume}, because its database could not be inspected")
        }
        ReplicaOutcome::SourcePaused => format!("is paused with its source until {resume}"),
    };
    format!("replica {name}: {text}")
}

fn sink(sink: &StoredSink, plan: &SourcePlan) -> String {
    let (name, consumer) = (&sink.name, sink.subscription().consumer);
    let gets_gap = match &plan.outcome {
        SourceOutcome::Continues => false,
        SourceOutcome::Gap { consumers } => consumers.contains(&consumer),
        SourceOutcome::Paused(_) => true,
    };
    let start = match sink.is_paused() {
        true => format!("is paused; after `pgcapture sink resume {name}` it continues"),
        false => "continues".to_owned(),
    };
    let resync = match gets_gap {
        true => ", and needs a resync if it receives a gap",
        false => "",
    };
    format!(
        "sink {name}: {start} from its target's position, with the options in the backup{resync}"
    )
}
