//! Computes the steps that bring a cluster to the state of a manifest.
//!
//! # Invariants
//!
//! - An object has at most one step. A change that needs a new object is rejected, and is never
//!   planned as a removal and a creation.
//! - An existing consumer is never updated, so its position never moves.
//! - Removals come last, so a failure in any other step removes nothing.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    object::{Cluster, Existing, Kind, Manifest, ObjectId, Owner, Settings, Value, key, nearest},
    query::PLACEHOLDER,
};

/// The settings that decide which databases and tables an upgrade switches between.
const FROZEN_BY_UPGRADE: [&str; 5] = [
    key::URL,
    key::TABLES,
    key::EXCLUDE,
    key::PUBLICATION,
    key::LOG,
];

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// In the order in which they must run.
    pub steps: Vec<Step>,
    /// No step may run unless this is empty.
    pub rejections: Vec<Rejection>,
    /// The objects that are not in the manifest and stay.
    pub unlisted: Vec<ObjectId>,
    /// The declared settings that cannot be compared, because the source's database was not read.
    pub unverified: Vec<(ObjectId, &'static str)>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Step {
    pub id: ObjectId,
    pub action: Action,
    pub changes: Vec<Change>,
    /// Whether a node can check this step only after the earlier steps have run.
    pub depends_on_earlier: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Create,
    Update,
    Remove,
}

/// A changed setting. `None` means unset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    pub key: String,
    pub from: Option<Value>,
    pub to: Option<Value>,
}

/// A difference that no step can resolve.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    pub id: ObjectId,
    /// The rejected setting. `None` if the whole object is rejected.
    pub key: Option<String>,
    pub reason: String,
    pub next: String,
}

/// How a setting of an existing object is compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// The setting can be updated. Omitting it from the manifest restores the default.
    InPlace,
    /// The setting can be updated. Omitting it keeps the current value, because there is no fixed default to return to.
    InPlaceIfSet,
    Immutable,
    ImmutableIfSet,
    /// The setting applies only when the object is created.
    Initial,
}

fn rule(kind: Kind, name: &str) -> Rule {
    match (kind, name) {
        (Kind::Source, key::STREAM | key::SLOT) | (Kind::Sink, key::SOURCE) => Rule::Immutable,
        (Kind::Source, key::PLUGIN) | (Kind::Replica, key::PASSWORD) => Rule::ImmutableIfSet,
        (Kind::Source, key::TABLES | key::PASSWORD | key::DDL) => Rule::InPlaceIfSet,
        (Kind::Sink, key::START | key::DUMP) | (Kind::Consumer, _) => Rule::Initial,
        (Kind::Source | Kind::Sink, _)
        | (Kind::Replica, key::RATE | key::ON_CONFLICT | key::SCHEMA_CHECK | key::ROW_CHECK) => {
            Rule::InPlace
        }
        (Kind::Replica, _) => Rule::Immutable,
    }
}

/// Compares a manifest with a cluster. With `prune`, objects that the manifest lacks are removed.
#[must_use]
pub fn plan(manifest: &Manifest, cluster: &Cluster, prune: bool) -> Plan {
    let mut planner = Planner::new(manifest, cluster, prune);
    for (id, settings) in manifest {
        planner.declare(id, settings);
    }
    let removed: Vec<_> = planner.removed.iter().rev().copied().collect();
    for id in removed {
        planner.remove(id);
    }
    planner.plan
}

struct Planner<'a> {
    cluster: &'a Cluster,
    removed: BTreeSet<&'a ObjectId>,
    /// The sources after all steps, by name.
    sources: BTreeMap<&'a str, &'a Settings>,
    /// The sources that an earlier step creates or updates.
    changed_sources: BTreeSet<&'a str>,
    sources_with_new_replica: BTreeSet<&'a str>,
    plan: Plan,
}

impl<'a> Planner<'a> {
    fn new(manifest: &'a Manifest, cluster: &'a Cluster, prune: bool) -> Self {
        let unlisted = cluster.declarable();
        let unlisted = unlisted.filter(|(id, _)| !manifest.contains_key(*id));
        let (removed, kept): (Vec<_>, Vec<_>) =
            unlisted.partition(|(_, existing)| prune && !existing.is_automatic);
        let removed: BTreeSet<_> = removed.into_iter().map(|(id, _)| id).collect();
        let existing = cluster.objects.iter().map(|(id, it)| (id, &it.settings));
        let remaining = existing.filter(|(id, _)| !removed.contains(*id));
        let sources = remaining
            .chain(manifest)
            .filter(|(id, _)| id.kind == Kind::Source)
            .map(|(id, settings)| (id.name.as_str(), settings))
            .collect();
        Self {
            cluster,
            removed,
            sources,
            changed_sources: BTreeSet::new(),
            sources_with_new_replica: BTreeSet::new(),
            plan: Plan {
                unlisted: kept.into_iter().map(|(id, _)| id.clone()).collect(),
                ..Plan::default()
            },
        }
    }

    fn reject(&mut self, id: &ObjectId, key: Option<&str>, reason: String, next: String) {
        self.plan.rejections.push(Rejection {
            id: id.clone(),
            key: key.map(str::to_owned),
            reason,
            next,
        });
    }

    fn declare(&mut self, id: &'a ObjectId, settings: &'a Settings) {
        if let Some(owner) = self.cluster.owners.get(id) {
            return self.reject_owned(id, owner);
        }
        let existing = self.cluster.objects.get(id).filter(|it| !it.is_incomplete);
        let source = self.source_of(id, settings, existing.is_some());
        let (action, changes) = match existing {
            Some(existing) => (Action::Update, self.update(id, existing, settings)),
            None => (Action::Create, self.create(id, settings)),
        };
        if action == Action::Update && changes.is_empty() {
            return;
        }
        self.reject_placeholders(id, &changes);
        let depends_on_earlier = source.is_some_and(|source| {
            let needs_dump_source = action == Action::Create && settings.is_on(key::DUMP);
            self.changed_sources.contains(source)
                || (needs_dump_source && self.sources_with_new_replica.contains(source))
        });
        self.plan.steps.push(Step {
            id: id.clone(),
            action,
            changes,
            depends_on_earlier,
        });
        match (id.kind, action) {
            (Kind::Source, _) => self.changed_sources.extend([id.name.as_str()]),
            (Kind::Replica, Action::Create) => self.sources_with_new_replica.extend(source),
            _ => {}
        }
    }

    fn reject_owned(&mut self, id: &ObjectId, owner: &Owner) {
        let next = match owner {
            Owner::NodeConfig => {
                "remove it from this file; or remove its section from the configuration of every \
                 node, and restart them"
            }
            Owner::Upgrade(_) | Owner::Sink(_) => {
                "remove it from this file, or choose another name"
            }
        };
        let reason = format!("it belongs to {owner}");
        self.reject(id, None, reason, next.to_owned());
    }

    /// Returns the source that an object depends on, and rejects a source that will not exist.
    fn source_of(&mut self, id: &ObjectId, settings: &Settings, exists: bool) -> Option<&'a str> {
        let (key, wanted) = match id.kind {
            Kind::Source => return None,
            Kind::Replica | Kind::Sink => (key::SOURCE, settings.text(key::SOURCE)),
            Kind::Consumer => (key::STREAM, id.stream()),
        };
        let label = |name: &'a str, settings: &'a Settings| match key {
            key::STREAM => settings.text(key::STREAM),
            _ => name,
        };
        let mut sources = self.sources.iter().map(|(name, it)| (*name, *it));
        if let Some((name, _)) = sources.find(|&(name, it)| label(name, it) == wanted) {
            return Some(name);
        }
        let cluster = self.cluster;
        let is_removed = self.removed.iter().copied().any(|source| {
            let existing = cluster.objects.get(source);
            source.kind == Kind::Source
                && existing.is_some_and(|it| label(&source.name, &it.settings) == wanted)
        });
        let (reason, next) = if is_removed {
            (
                format!("--prune would remove its {key} {wanted}, which is not in this file"),
                "add the source to this file, or omit --prune".to_owned(),
            )
        } else if exists && id.kind == Kind::Consumer {
            // A consumer can outlive its stream.
            return None;
        } else {
            let known = self.sources.iter().map(|(&name, &it)| label(name, it));
            let next = match nearest(wanted, known) {
                Some(near) => format!("did you mean \"{near}\"?"),
                None => "add the source to this file".to_owned(),
            };
            (format!("there is no {key} \"{wanted}\""), next)
        };
        let key = (id.kind != Kind::Consumer).then_some(key);
        self.reject(id, key, reason, next);
        None
    }

    fn create(&mut self, id: &ObjectId, settings: &Settings) -> Vec<Change> {
        if id.kind == Kind::Source {
            self.reject_shared_names(id, settings);
        }
        let settings = settings.0.iter();
        let change = |(key, value): (&String, &Value)| Change {
            key: key.clone(),
            from: None,
            to: Some(value.clone()),
        };
        settings.map(change).collect()
    }

    /// Rejects a new source that needs the stream or the slot of another source. That includes a
    /// source that is removed, because removals come last.
    fn reject_shared_names(&mut self, id: &ObjectId, settings: &Settings) {
        let existing = self.cluster.objects.iter();
        let existing = existing.filter(|(other, _)| other.kind == Kind::Source);
        let existing = existing.map(|(other, it)| (other.name.as_str(), &it.settings));
        let earlier = self.sources.iter().map(|(name, it)| (*name, *it));
        let earlier = earlier.filter(|(name, _)| *name < id.name.as_str());
        let shared = existing.chain(earlier).find_map(|(name, other)| {
            let has_stream = other.text(key::STREAM) == settings.text(key::STREAM);
            let has_slot = shares(key::SLOT, settings, other);
            let key = if has_stream { key::STREAM } else { key::SLOT };
            (has_stream || has_slot).then_some((name, key))
        });
        if let Some((other, key)) = shared {
            let reason = format!("source {other} has the same {key}");
            let next = format!("choose another {key}; a source cannot be renamed");
            self.reject(id, Some(key), reason, next);
        }
    }

    fn update(&mut self, id: &ObjectId, existing: &Existing, wanted: &Settings) -> Vec<Change> {
        let current = &existing.settings;
        let keys: BTreeSet<_> = current.0.keys().chain(wanted.0.keys()).collect();
        let mut changes = Vec::new();
        for name in keys {
            let (from, to, rule) = (current.get(name), wanted.get(name), rule(id.kind, name));
            let is_kept = to.is_none() && matches!(rule, Rule::InPlaceIfSet | Rule::ImmutableIfSet);
            if from == to || is_kept || rule == Rule::Initial {
                continue;
            }
            let in_database = [key::DDL, key::PLUGIN]
                .into_iter()
                .find(|it| *it == name.as_str());
            if let Some(name) = in_database.filter(|_| id.kind == Kind::Source && from.is_none()) {
                self.plan.unverified.push((id.clone(), name));
                continue;
            }
            let change = Change {
                key: name.clone(),
                from: from.cloned(),
                to: to.cloned(),
            };
            if let Some((reason, next)) = self.obstacle(id, current, &change, rule) {
                self.reject(id, Some(name), reason, next);
            }
            changes.push(change);
        }
        changes
    }

    /// Returns why a setting cannot be changed, and the next step.
    fn obstacle(
        &self,
        id: &ObjectId,
        current: &Settings,
        change: &Change,
        rule: Rule,
    ) -> Option<(String, String)> {
        let (name, key) = (&id.name, change.key.as_str());
        let is_source = id.kind == Kind::Source;
        // A source without a URL only follows a change log that another program writes.
        let changes_mode = key == key::URL && (change.from.is_none() || change.to.is_none());
        if matches!(rule, Rule::Immutable | Rule::ImmutableIfSet) || changes_mode {
            let reason = format!("{key} cannot be changed in place");
            Some((reason, recreation(id, current)))
        } else if is_source && FROZEN_BY_UPGRADE.contains(&key) && self.cluster.is_upgrading(name) {
            Some((
                format!("{key} cannot be changed while the source is being upgraded"),
                format!(
                    "after a cutover or rollback, copy the current value from `pgcapture export`; to \
                     change it, first run `pgcapture upgrade finish {name}`"
                ),
            ))
        } else if is_source && key == key::DDL && change.to == Some(Value::Flag(false)) {
            Some((
                "disabling DDL capture drops the event triggers and their table".to_owned(),
                format!("run `pgcapture source ddl remove {name}`, and apply again"),
            ))
        } else {
            None
        }
    }

    fn reject_placeholders(&mut self, id: &ObjectId, changes: &[Change]) {
        let is_placeholder = |change: &&Change| matches!(&change.to, Some(Value::Text(text)) if text.ends_with(PLACEHOLDER));
        for change in changes.iter().filter(is_placeholder) {
            let reason = format!("{PLACEHOLDER} stands for a query that the cluster does not have");
            let next = "replace it with the query of the URL".to_owned();
            self.reject(id, Some(&change.key), reason, next);
        }
    }

    fn remove(&mut self, id: &ObjectId) {
        let Some(existing) = self.cluster.objects.get(id) else {
            return;
        };
        if let Some(reason) = self.removal_obstacle(id, existing) {
            let kind = id.kind.as_str();
            let next = format!("add it to this file, or remove it with the command `{kind} rm`");
            self.reject(id, None, reason, next);
        }
        self.plan.steps.push(Step {
            id: id.clone(),
            action: Action::Remove,
            changes: Vec::new(),
            depends_on_earlier: false,
        });
    }

    fn removal_obstacle(&self, id: &ObjectId, existing: &Existing) -> Option<String> {
        if existing.sessions > 0 {
            return Some("it is connected, and would reconnect at another position".to_owned());
        }
        if id.kind != Kind::Source {
            return None;
        }
        let owned = self.cluster.owners.iter().find(|(other, _)| {
            let settings = self.cluster.objects.get(*other).map(|it| &it.settings);
            settings.is_some_and(|it| it.text(key::SOURCE) == id.name)
        });
        if let Some((other, owner)) = owned {
            return Some(format!("its {other} belongs to {owner}"));
        }
        let mut sources = self.sources.iter();
        let sharing = sources.find(|(_, it)| shares(key::PUBLICATION, &existing.settings, it));
        sharing.map(|(other, _)| format!("source {other} uses its publication"))
    }
}

/// Returns whether two sources use the same slot or publication of the same database.
fn shares(key: &str, one: &Settings, other: &Settings) -> bool {
    let is_same = |key: &str| one.get(key).is_some() && one.get(key) == other.get(key);
    is_same(key::URL) && is_same(key)
}

/// Describes how to replace an object, and what that costs.
fn recreation(id: &ObjectId, current: &Settings) -> String {
    let cost = match id.kind {
        Kind::Source => "this drops its slot, change log, replicas, sinks and consumers",
        Kind::Replica if current.is_on(key::FOLLOW) => "the new replica needs an empty database",
        Kind::Replica => "dumps continue afterwards",
        Kind::Sink | Kind::Consumer => "it loses its position",
    };
    let (kind, name) = (id.kind.as_str(), &id.name);
    let command = ["pgcapture", kind, "rm", name.as_str(), "--yes"].join(" ");
    format!("restore the current value; or run `{command}` and apply again ({cost})")
}

#[cfg(test)]
mod tests;
