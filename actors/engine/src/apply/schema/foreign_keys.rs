//! Finds foreign keys that act in another order on the replica, where that can change a result.
//!
//! PostgreSQL runs the actions of a table's foreign keys in the order of their creation. The actions
//! that those cause come afterwards, level by level. Two keys therefore conflict if they reach the same
//! table on the same level, and either only one deletes its rows, or one updates a column of the other.
//!
//! An order that matters only through a `CHECK` constraint or a user's trigger is not detected.

mod correction;

use std::collections::{BTreeMap, BTreeSet};

pub use self::correction::{Correction, corrections};

/// How many levels of cascades are followed. Keys can form a cycle.
const LEVELS_MAX: usize = 16;

/// What happens to a referenced row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    Delete,
    Update,
}

/// What a foreign key then does to the referencing rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// `NO ACTION` or `RESTRICT`.
    Check,
    Cascade,
    /// `SET NULL` or `SET DEFAULT`.
    Set,
}

/// Columns of a table. For a partition, they are the columns of its root.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Columns {
    pub root: String,
    pub numbers: Vec<i16>,
}

impl Columns {
    fn overlap(&self, other: &Self) -> bool {
        self.numbers.iter().any(|it| other.numbers.contains(it))
    }
}

/// The trigger that runs a foreign key's action for one referenced table or partition.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Trigger {
    /// The quoted name. A table's triggers fire in the order of their names.
    pub name: String,
    pub table: String,
    pub event: Event,
    /// Identifies the declared foreign key, as in `name on table`.
    pub key: String,
    pub action: Action,
    pub referenced: Columns,
    pub referencing: Columns,
}

/// Identifies a trigger of one table in both databases.
type TriggerId<'a> = (&'a str, Event);

impl Trigger {
    fn id(&self) -> TriggerId<'_> {
        (&self.key, self.event)
    }

    fn deletes(&self) -> bool {
        self.event == Event::Delete && self.action == Action::Cascade
    }

    fn updates(&self) -> bool {
        self.action != Action::Check && !self.deletes()
    }

    /// Returns whether this trigger's action fires `next`, which must reference the table that this trigger acts on.
    fn fires(&self, next: &Self) -> bool {
        match next.event {
            Event::Delete => self.deletes(),
            Event::Update => self.updates() && self.referencing.overlap(&next.referenced),
        }
    }

    /// Returns whether the result can depend on which trigger fires first. Both must act on the same table.
    fn conflicts_with(&self, other: &Self) -> bool {
        // After an update of a shared column, the other key no longer finds the row.
        let hides_rows =
            (self.updates() || other.updates()) && self.referencing.overlap(&other.referencing);
        self.key != other.key && hides_rows || self.deletes() != other.deletes()
    }
}

/// The triggers that one trigger leads to, including itself, by level and by the table they act on.
struct Effects<'a>(BTreeMap<(usize, &'a str), Vec<&'a Trigger>>);

impl Effects<'_> {
    fn conflict_with(&self, other: &Self) -> bool {
        self.0.iter().any(|(place, ours)| {
            let mut theirs = other.0.get(place).into_iter().flatten();
            theirs.any(|theirs| ours.iter().any(|ours| ours.conflicts_with(theirs)))
        })
    }
}

/// One trigger of each key and event, by the referenced table.
struct Graph<'a>(BTreeMap<&'a str, Vec<&'a Trigger>>);

impl<'a> Graph<'a> {
    fn new(triggers: &'a [Trigger]) -> Self {
        let mut seen = BTreeSet::new();
        let distinct = triggers.iter().filter(|it| seen.insert(it.id()));
        Self(grouped(distinct, |it| it.referenced.root.as_str()))
    }

    fn effects(&self, first: &'a Trigger) -> Effects<'a> {
        let (mut effects, mut current) = (BTreeMap::new(), vec![first]);
        for level in 0..LEVELS_MAX {
            for (table, causes) in grouped(current.drain(..), |it| it.referencing.root.as_str()) {
                let candidates = self.0.get(table).into_iter().flatten();
                current.extend(candidates.filter(|next| causes.iter().any(|it| it.fires(next))));
                effects.insert((level, table), causes);
            }
        }
        Effects(effects)
    }

    /// Returns the pairs of triggers whose order matters, each in the order of `triggers`.
    fn conflicts(&self, triggers: &[&'a Trigger]) -> Vec<[TriggerId<'a>; 2]> {
        let mut conflicts = Vec::new();
        let mut earlier: Vec<(&Trigger, Effects<'_>)> = Vec::new();
        for second in triggers {
            let effects = self.effects(second);
            let conflicting = earlier
                .iter()
                .filter(|(first, it)| first.event == second.event && it.conflict_with(&effects));
            conflicts.extend(conflicting.map(|(first, _)| [first.id(), second.id()]));
            earlier.push((second, effects));
        }
        conflicts
    }
}

fn grouped<'a>(
    triggers: impl Iterator<Item = &'a Trigger>,
    name: impl Fn(&'a Trigger) -> &'a str,
) -> BTreeMap<&'a str, Vec<&'a Trigger>> {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for trigger in triggers {
        groups.entry(name(trigger)).or_default().push(trigger);
    }
    groups
}

fn ids<'a>(triggers: &[&'a Trigger]) -> Vec<TriggerId<'a>> {
    triggers.iter().map(|it| it.id()).collect()
}

/// A referenced table whose foreign keys fire in a different order on the replica. The lists hold every
/// key whose order matters, so recreating these keys in the source's order removes the difference.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Reordered<'a> {
    pub(super) table: &'a str,
    pub(super) source: Vec<&'a str>,
    pub(super) replica: Vec<&'a str>,
}

/// Compares two lists of triggers that are in firing order. Of several partitions with the same
/// difference, only the first is returned.
pub(super) fn reordered<'a>(source: &'a [Trigger], replica: &'a [Trigger]) -> Vec<Reordered<'a>> {
    let graph = Graph::new(source);
    let replica = grouped(replica.iter(), |it| it.table.as_str());
    let (mut found, mut compared) = (Vec::new(), BTreeSet::new());
    for (table, triggers) in grouped(source.iter(), |it| it.table.as_str()) {
        let ours = ids(&triggers);
        let theirs = replica.get(table).map(|it| ids(it)).unwrap_or_default();
        if ours == theirs || !compared.insert((ours.clone(), theirs.clone())) {
            continue;
        }
        let ranks: BTreeMap<TriggerId<'_>, usize> = theirs.iter().copied().zip(0..).collect();
        let conflicts = graph.conflicts(&triggers);
        let swapped = conflicts
            .iter()
            .find(|pair| matches!(pair.map(|it| ranks.get(&it)), [Some(a), Some(b)] if a > b));
        let Some(&[(_, event), _]) = swapped else {
            continue;
        };
        let listed = conflicts.into_iter().flatten();
        let listed: BTreeSet<TriggerId<'_>> = listed.map(|(key, _)| (key, event)).collect();
        let [source, replica] = [ours, theirs].map(|ids| {
            let ids = ids.into_iter().filter(|it| listed.contains(it));
            ids.map(|(key, _)| key).collect()
        });
        found.push(Reordered {
            table,
            source,
            replica,
        });
    }
    found
}

#[cfg(test)]
mod tests {
    use super::{Action::*, *};

    /// Builds the triggers of keys that are given as `table.column>table.column`.
    pub(super) fn triggers(event: Event, keys: &[(&str, Action)]) -> Vec<Trigger> {
        let columns = |text: &str| {
            let (root, name) = text.split_once('.').unwrap();
            Columns {
                root: root.to_owned(),
                numbers: vec![name.bytes().map(i16::from).sum()],
            }
        };
        let triggers = keys.iter().enumerate().map(|(place, &(key, action))| {
            let (from, to) = key.split_once('>').unwrap();
            Trigger {
                name: format!("t{place}"),
                table: columns(to).root,
                event,
                key: format!("{key} {action:?}"),
                action,
                referenced: columns(to),
                referencing: columns(from),
            }
        });
        triggers.collect()
    }

    /// Returns the keys that are listed for a replica with the first two keys in the opposite order.
    fn swapped(source: &[Trigger]) -> String {
        assert_eq!(reordered(source, source), []);
        let mut replica = source.to_vec();
        replica.swap(0, 1);
        let found = reordered(source, &replica);
        found.iter().map(|it| it.replica.join(", ")).collect()
    }

    #[test]
    fn the_order_matters_where_two_keys_treat_the_same_rows_differently() {
        for (event, first, second, matters) in [
            (Event::Delete, Cascade, ("c.b>p.id", Check), true),
            (Event::Delete, Cascade, ("c.b>p.id", Set), true),
            (Event::Delete, Cascade, ("c.b>p.id", Cascade), false),
            (Event::Delete, Cascade, ("d.b>p.id", Check), false),
            (Event::Delete, Check, ("c.b>p.id", Check), false),
            (Event::Delete, Set, ("c.b>p.id", Check), false),
            (Event::Delete, Set, ("c.a>p.other", Set), true),
            (Event::Update, Cascade, ("c.b>p.id", Check), false),
            (Event::Update, Cascade, ("c.a>p.id", Check), true),
        ] {
            let found = swapped(&triggers(event, &[("c.a>p.id", first), second]));
            assert_eq!(!found.is_empty(), matters, "{event:?} {first:?} {second:?}");
        }
    }

    #[test]
    fn cascades_conflict_only_on_the_same_level() {
        let diamond = [
            ("a.p>p.id", Cascade),
            ("b.p>p.id", Cascade),
            ("c.a>a.id", Cascade),
            ("c.b>b.id", Check),
        ];
        assert_ne!(swapped(&triggers(Event::Delete, &diamond)), "");
        // The updated columns are not the referenced ones.
        assert_eq!(swapped(&triggers(Event::Update, &diamond)), "");
        let cycle = [
            ("a.p>p.id", Cascade),
            ("c.p>p.id", Check),
            ("c.a>a.id", Cascade),
            ("a.up>a.id", Cascade),
        ];
        assert_eq!(swapped(&triggers(Event::Delete, &cycle)), "");
    }

    #[test]
    fn the_two_triggers_of_a_key_are_compared_separately() {
        let keys = [("c.a>p.id", Cascade), ("c.b>p.id", Check)];
        let mut source = [Event::Delete, Event::Update]
            .map(|it| triggers(it, &keys))
            .concat();
        source.swap(1, 2);
        // The first trigger has the OID 99999, so its name sorts last.
        let mut replica = source.clone();
        replica.rotate_left(1);
        let found = reordered(&source, &replica);
        assert_eq!(found[0].replica, ["c.b>p.id Check", "c.a>p.id Cascade"]);
    }

    #[test]
    fn a_difference_lists_every_key_whose_order_matters() {
        let keys = [
            ("c.a>p.id", Cascade),
            ("c.b>p.id", Check),
            ("d.a>p.id", Check),
            ("c.c>p.id", Check),
        ];
        let source = triggers(Event::Delete, &keys);
        assert_eq!(
            swapped(&source),
            "c.b>p.id Check, c.a>p.id Cascade, c.c>p.id Check"
        );
        // A missing key is a difference of its own.
        assert_eq!(reordered(&source, &source[..1]), []);
    }
}
