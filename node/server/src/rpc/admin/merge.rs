//! Merges list responses from several nodes.
//!
//! The owner of an item is authoritative for its status. If the owner does not respond, the item is
//! marked as unreachable. These functions do no I/O.

use std::collections::BTreeMap;

use pgcapture_engine::codes;
use pgcapture_proto::admin::v1::{Consumer, Source, SourceStatus, Stream, Trouble};

use crate::rpc::forward::Part;

/// State and health reported for an item whose owner does not respond.
const UNREACHABLE: &str = "unreachable";

/// The lists that other nodes returned.
#[derive(Debug)]
pub(super) struct PeerLists<T> {
    /// Keyed by node name.
    pub(super) responses: BTreeMap<String, Vec<T>>,
    /// Nodes that did not respond.
    pub(super) unreachable: Vec<String>,
}

impl<T> PeerLists<T> {
    /// Splits the results into responses and unreachable nodes. `items` extracts the list from a
    /// response.
    pub(super) fn new<R>(all: Vec<Part<R>>, items: fn(R) -> Vec<T>) -> Self {
        let (mut responses, mut unreachable) = (BTreeMap::new(), Vec::new());
        for (node, response) in all {
            match response {
                Ok(response) => {
                    responses.insert(node, items(response));
                }
                Err(status) => {
                    tracing::debug!(node, %status, "a node did not respond to a list request");
                    unreachable.push(node);
                }
            }
        }
        Self {
            responses,
            unreachable,
        }
    }

    fn is_unreachable(&self, node: &str) -> bool {
        self.unreachable.iter().any(|it| it == node)
    }
}

/// Marks a source whose owner does not respond. Keeps its definition from the cluster state and
/// replaces its runtime status.
pub(super) fn unreachable_source(source: &mut Source) {
    let error_code = &codes::node::OWNER_UNREACHABLE;
    source.status = Some(SourceStatus {
        state: UNREACHABLE.to_owned(),
        trouble: Some(Trouble {
            code: error_code.code.to_owned(),
            text: format!("its owner {} is not responding", source.owner),
            next: error_code.next.to_owned(),
        }),
        ..SourceStatus::default()
    });
}

/// Replaces this node's view of each source with its owner's.
pub(super) fn sources(list: &mut [Source], reported: &PeerLists<Source>) {
    fn name(source: &Source) -> &str {
        source.definition.as_ref().map_or("", |it| &it.name)
    }
    let responses = reported.responses.iter();
    let theirs: BTreeMap<_, _> = responses
        .flat_map(|(node, all)| all.iter().map(move |it| ((node.as_str(), name(it)), it)))
        .collect();
    for source in list {
        if reported.is_unreachable(&source.owner) {
            unreachable_source(source);
        } else if let Some(theirs) = theirs.get(&(&source.owner, name(source))) {
            *source = Source::clone(theirs);
        }
    }
}

/// Replaces this node's view of each stream with its owner's. `owner_of` lists the streams that
/// other nodes own.
pub(super) fn streams(
    list: &mut [Stream],
    owner_of: &BTreeMap<String, String>,
    reported: &PeerLists<Stream>,
) {
    for stream in list {
        let Some(owner) = owner_of.get(&stream.name) else {
            continue;
        };
        if reported.is_unreachable(owner) {
            UNREACHABLE.clone_into(&mut stream.health);
            stream.health_reason = format!("its owner {owner} is not responding");
            continue;
        }
        let response = reported.responses.get(owner);
        let theirs = response.and_then(|all| all.iter().find(|it| it.name == stream.name));
        if let Some(theirs) = theirs {
            stream.clone_from(theirs);
        }
    }
}

/// Replaces this node's view of each consumer with its subscription owner's, and returns the
/// unreachable nodes.
///
/// Every node knows all consumers, but only the owner knows their status. `owner_of` maps the uris that other nodes own
/// to those nodes. If an owner does not respond, this node's view is kept.
pub(super) fn consumers(
    mut list: Vec<Consumer>,
    owner_of: &BTreeMap<String, String>,
    reported: PeerLists<Consumer>,
) -> (Vec<Consumer>, Vec<String>) {
    list.retain(|consumer| {
        let owner = owner_of.get(&consumer.uri);
        owner.is_none_or(|owner| reported.is_unreachable(owner))
    });
    for (node, response) in reported.responses {
        let is_from_owner = |it: &Consumer| owner_of.get(&it.uri) == Some(&node);
        list.extend(response.into_iter().filter(is_from_owner));
    }
    list.sort_by(|one, other| one.uri.cmp(&other.uri));
    (list, reported.unreachable)
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::SourceDefinition;
    use tonic::Status;

    use super::*;

    fn source(name: &str, owner: &str, state: &str) -> Source {
        Source {
            definition: Some(SourceDefinition {
                name: name.to_owned(),
                ..SourceDefinition::default()
            }),
            owner: owner.to_owned(),
            status: Some(SourceStatus {
                state: state.to_owned(),
                ..SourceStatus::default()
            }),
            ..Source::default()
        }
    }

    fn reported<T>(node: &str, response: Vec<T>, down_node: &str) -> PeerLists<T> {
        let unavailable = Status::unavailable("away");
        let all = vec![
            (node.to_owned(), Ok(response)),
            (down_node.to_owned(), Err(unavailable)),
        ];
        PeerLists::new(all, |response| response)
    }

    #[test]
    fn source_status_comes_from_the_owner_and_an_unreachable_owner_is_reported() {
        let mut list = vec![
            source("a", "n1", "following"),
            source("b", "n2", "starting"),
            source("c", "n3", "starting"),
            source("d", "", "starting"),
        ];
        // n2's status for `a` is ignored, because this node (n1) owns `a`.
        let response = vec![
            source("a", "n1", "starting"),
            source("b", "n2", "following"),
        ];
        sources(&mut list, &reported("n2", response, "n3"));
        let states = list
            .iter()
            .map(|it| it.status.as_ref().unwrap().state.as_str());
        let states: Vec<&str> = states.collect();
        assert_eq!(
            states,
            ["following", "following", "unreachable", "starting"]
        );
        let diagnostic = list[2].status.as_ref().unwrap().trouble.clone().unwrap();
        assert_eq!(diagnostic.code, "PGC-N18");
        assert!(diagnostic.text.contains("n3"), "{}", diagnostic.text);
    }

    fn owner_of(streams: &[(&str, &str)]) -> BTreeMap<String, String> {
        let streams = streams.iter();
        streams
            .map(|(stream, owner)| ((*stream).to_owned(), (*owner).to_owned()))
            .collect()
    }

    #[test]
    fn a_stream_with_an_unreachable_owner_is_not_reported_as_empty() {
        let stream = |name: &str, bytes| Stream {
            name: name.to_owned(),
            bytes,
            ..Stream::default()
        };
        let mut list = vec![stream("a", 1), stream("b", 0), stream("c", 0)];
        let owners = owner_of(&[("b", "n2"), ("c", "n3")]);
        streams(
            &mut list,
            &owners,
            &reported("n2", vec![stream("b", 7)], "n3"),
        );
        assert_eq!((list[0].bytes, list[1].bytes), (1, 7));
        assert_eq!(list[2].health, "unreachable");
    }

    #[test]
    fn a_consumer_is_listed_once_with_the_status_from_its_owner() {
        let consumer = |uri: &str, stream: &str, lag_bytes| Consumer {
            uri: uri.to_owned(),
            stream: stream.to_owned(),
            lag_bytes: Some(lag_bytes),
            ..Consumer::default()
        };
        let here = vec![
            consumer("a/x", "a", 1),
            consumer("b/x", "b", 99),
            consumer("c/x", "c", 50),
        ];
        let theirs = vec![consumer("b/x", "b", 2), consumer("a/x", "a", 99)];
        let owners = owner_of(&[("b/x", "n2"), ("c/x", "n3")]);
        let (list, unreachable) = consumers(here, &owners, reported("n2", theirs, "n3"));
        let list: Vec<_> = list
            .iter()
            .map(|it| (it.uri.as_str(), it.lag_bytes()))
            .collect();
        assert_eq!(list, [("a/x", 1), ("b/x", 2), ("c/x", 50)]);
        assert_eq!(unreachable, ["n3"]);
    }
}
