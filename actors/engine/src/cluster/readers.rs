//! Records which nodes may have delivered changes that no other node knows of.
//!
//! Committed positions lag behind delivery. If PostgreSQL fails over before the next owner starts, that owner needs this
//! record to decide whether consumers may hold undone transactions.
//!
//! A node registers each time that it connects to read. Its registration is replaced with an upper bound when the node stops
//! gracefully, or when another node begins to read the same history.

use super::{
    protocol::PROTOCOL_JOB_SPECS,
    spec::{OptionChanges, Options, SpecChange, SpecId},
    state::State,
};
use crate::{
    checkpoint::Epoch,
    lsn::Lsn,
    slot::{confirm::Origin, history::DeliveryBound},
};

/// The kind of the spec that stores this record. The spec is named after the source.
const KIND: &str = "readers";
/// Option that holds an LSN. Nodes without a registration have delivered no change at or after that LSN.
const BOUND: &str = "bound";
/// Option that holds the end of the change log of the last node that stopped gracefully, as JSON.
const STOPPED_AT: &str = "stopped-at";
/// A registration is an option whose name is this prefix and the node's ID. Its value is the end of the WAL when the node
/// connected.
const READER_PREFIX: &str = "reader-";

/// Whether a node is reading a source or has stopped gracefully.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reading {
    Active {
        epoch: Epoch,
        /// The end of the server's WAL when the node connected.
        connected_at: Lsn,
        /// The current end of the server's WAL, which no owner can have passed.
        server_end: Lsn,
        /// Whether the node must register as a reader. False if a PostgreSQL failover cannot undo a delivered change,
        /// or if the next owner has the same change log.
        needs_registration: bool,
    },
    Stopped {
        /// The end of the node's change log.
        end: Origin,
    },
}

fn position(options: &Options, name: &str) -> Lsn {
    let stored = options.get(name).and_then(|it| it.parse().ok());
    stored.map_or(Lsn::ZERO, Lsn)
}

/// Returns the registrations other than `own`.
fn others<'a>(options: &'a Options, own: Option<&'a str>) -> impl Iterator<Item = &'a String> {
    let names = options.keys();
    names.filter(move |name| name.starts_with(READER_PREFIX) && Some(name.as_str()) != own)
}

impl State {
    fn reader_options(&self, source: &str) -> Options {
        let spec = self.specs.get(&SpecId::new(KIND, source));
        spec.map(|it| it.options.clone()).unwrap_or_default()
    }

    /// Returns the option name of a node's registration. It contains the node ID, because a node name can be reused.
    fn registration(&self, node: &str) -> Option<String> {
        Some(format!("{READER_PREFIX}{}", self.nodes.get(node)?.id))
    }

    /// Returns how far nodes other than `node` may have delivered a source. Pass `None` for a node without a change log,
    /// which does not know how far it has read itself.
    #[must_use]
    pub fn delivery_bound(&self, source: &str, node: Option<&str>) -> DeliveryBound {
        let options = self.reader_options(source);
        let own = node.and_then(|node| self.registration(node));
        let others = others(&options, own.as_deref());
        DeliveryBound {
            position: position(&options, BOUND),
            unfinished: others.map(|name| position(&options, name)).max(),
            stopped_at: options
                .get(STOPPED_AT)
                .and_then(|it| serde_json::from_str(it).ok()),
        }
    }

    /// Returns the spec change that records `reading` for `node`. Returns `None` if there is nothing new to record, if
    /// the node no longer owns the source, or if older nodes cannot store the record.
    #[must_use]
    pub fn reading_change(&self, source: &str, node: &str, reading: Reading) -> Option<SpecChange> {
        let current = self.sources.get(source)?.epoch;
        let (options, own) = (self.reader_options(source), self.registration(node)?);
        let mut changes = OptionChanges::new();
        let (end, registration) = match reading {
            Reading::Active { epoch, .. } if epoch != current => return None,
            Reading::Active {
                connected_at,
                server_end,
                needs_registration,
                ..
            } => {
                changes.extend(others(&options, Some(&own)).map(|name| (name.clone(), None)));
                (
                    server_end,
                    needs_registration.then(|| connected_at.0.to_string()),
                )
            }
            // A node that has lost its change log does not know how far it had read.
            Reading::Stopped { end } if end == Origin::default() => return None,
            Reading::Stopped { .. } if !options.contains_key(&own) => return None,
            Reading::Stopped { end } => {
                changes.insert(STOPPED_AT.to_owned(), serde_json::to_string(&end).ok());
                let after_last = end.previous.map_or(0, |last| last.lsn.0.saturating_add(1));
                (Lsn(after_last), None)
            }
        };
        if options.get(&own) != registration.as_ref() {
            changes.insert(own, registration);
        }
        if changes.values().any(Option::is_none) {
            changes.insert(
                BOUND.to_owned(),
                Some(end.max(position(&options, BOUND)).0.to_string()),
            );
        }
        if changes.is_empty() || self.protocol() < PROTOCOL_JOB_SPECS {
            return None;
        }
        Some(SpecChange {
            id: SpecId::new(KIND, source),
            source: source.to_owned(),
            options: changes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checkpoint::Checkpoint,
        cluster::{
            Command,
            fixtures::{add_source, two_nodes},
        },
    };

    /// Returns the bound as `node` sees it, or `None` if there is none.
    fn bound_for(state: &State, node: Option<&str>) -> Option<u64> {
        let delivered = state.delivery_bound("shop", node);
        delivered
            .unfinished
            .is_none()
            .then_some(delivered.position.0)
    }

    fn end(last: u64) -> Origin {
        Origin {
            previous: Some(Checkpoint::new(Lsn(last), 3)),
            resume_lsn: Lsn(last + 5),
        }
    }

    fn active(server_end: u64, waits_for_standbys: bool) -> Reading {
        Reading::Active {
            epoch: Epoch(0),
            connected_at: Lsn(server_end),
            server_end: Lsn(server_end),
            needs_registration: !waits_for_standbys,
        }
    }

    /// Returns whether there was anything to record.
    fn record(state: &mut State, node: &str, reading: Reading) -> bool {
        let change = state.reading_change("shop", node, reading);
        let applied = change.map(|it| state.apply(Command::ChangeSpec(it)).unwrap());
        applied.is_some()
    }

    fn read_by_n1() -> State {
        let mut state = two_nodes(PROTOCOL_JOB_SPECS);
        state.apply(add_source("shop")).unwrap();
        assert!(record(&mut state, "n1", active(10, false)));
        state
    }

    #[test]
    fn only_the_reader_knows_how_far_it_has_read() {
        let mut state = read_by_n1();
        assert!(!record(&mut state, "n1", active(10, false)));
        assert!(record(&mut state, "n1", active(20, false)));
        assert_eq!(state.delivery_bound("shop", None).unfinished, Some(Lsn(20)));
        let without_log = Reading::Stopped {
            end: Origin::default(),
        };
        assert!(!record(&mut state, "n1", without_log));
        assert_eq!(bound_for(&state, Some("n1")), Some(0));
        assert_eq!(bound_for(&state, Some("n2")), None);
        assert_eq!(bound_for(&state, None), None);
    }

    #[test]
    fn a_graceful_stop_leaves_the_end_of_the_change_log() {
        let mut state = read_by_n1();
        assert!(!record(&mut state, "n2", Reading::Stopped { end: end(98) }));
        assert!(record(&mut state, "n1", Reading::Stopped { end: end(14) }));
        assert!(record(&mut state, "n2", active(30, false)));
        assert_eq!(bound_for(&state, Some("n2")), Some(15));
        assert_eq!(state.delivery_bound("shop", None).stopped_at, Some(end(14)));
        // The second node stops before it has caught up with the first.
        assert!(record(&mut state, "n2", Reading::Stopped { end: end(11) }));
        assert_eq!(bound_for(&state, None), Some(15));
    }

    #[test]
    fn a_takeover_bounds_a_failed_node_by_the_end_of_the_wal() {
        let mut state = read_by_n1();
        assert!(record(&mut state, "n2", active(30, false)));
        assert!(!record(&mut state, "n1", Reading::Stopped { end: end(14) }));
        assert_eq!(bound_for(&state, Some("n2")), Some(30));
        assert_eq!(bound_for(&state, Some("n1")), None);
    }

    #[test]
    fn a_slot_that_waits_for_standbys_can_lose_only_the_earlier_changes() {
        let mut state = read_by_n1();
        assert!(record(&mut state, "n1", active(20, true)));
        assert!(!record(&mut state, "n1", active(30, true)));
        assert_eq!(bound_for(&state, Some("n2")), Some(20));
        assert!(record(&mut state, "n1", active(40, false)));
        assert_eq!(bound_for(&state, Some("n2")), None);
    }

    #[test]
    fn a_former_owner_and_an_older_cluster_record_nothing() {
        let mut state = read_by_n1();
        state.assign("shop", "n1".to_owned(), Epoch(0)).unwrap();
        assert!(!record(&mut state, "n2", active(30, false)));
        let mut older = two_nodes(PROTOCOL_JOB_SPECS - 1);
        older.apply(add_source("shop")).unwrap();
        assert!(!record(&mut older, "n1", active(10, false)));
    }
}
