//! Detects incompatible consumers that share one subscription.
//!
//! The sessions of a URI divide its changes among them. That suits two processes of one
//! application. Two applications, or one application with two filters, each miss the changes that
//! the other receives. This module counts the connected sessions per kind of reader and remembers
//! which kinds were reported.

use std::{
    collections::{BTreeMap, BTreeSet},
    hash::{DefaultHasher, Hash as _, Hasher as _},
};

use crate::delivery::capture_options::CaptureOptions;

/// Maximum number of reader kinds to report while a subscription is in use. Further reports would
/// add nothing.
const REPORTED_MAX: usize = 64;

/// A kind of reader, identified by its client name and a hash of its filter options. Flow control
/// options are ignored.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Reader {
    client: String,
    filter_hash: u64,
}

impl Reader {
    /// Returns the reader kind of a session with these options.
    #[must_use]
    pub fn of(options: &CaptureOptions) -> Self {
        let mut wants = DefaultHasher::new();
        let flags = [
            options.with_boundaries,
            options.with_truncate,
            options.with_logical,
            options.with_gaps,
            options.with_commit_time,
        ];
        let regex = options.table_regex.as_ref().map(regex::Regex::as_str);
        let operations = [0, 1, 2].map(|operation| options.operations.contains(operation));
        (regex, operations, flags).hash(&mut wants);
        for patterns in [&options.tables, &options.exclude_tables] {
            let texts: BTreeSet<String> = patterns.iter().map(ToString::to_string).collect();
            texts.hash(&mut wants);
        }
        Self {
            client: options.client.clone(),
            filter_hash: wants.finish(),
        }
    }

    /// Returns the client name, or an empty string if the client sent none.
    #[must_use]
    pub fn client(&self) -> &str {
        &self.client
    }
}

/// The connected readers of one subscription.
#[derive(Debug, Default)]
pub struct Readers {
    connected: BTreeMap<Reader, usize>,
    reported: BTreeSet<Reader>,
}

impl Readers {
    /// Registers a session. Returns a connected reader of another kind if the mismatch must be
    /// reported. Each kind is reported once, until all sessions have disconnected.
    pub fn join(&mut self, reader: &Reader) -> Option<&Reader> {
        *self.connected.entry(reader.clone()).or_default() += 1;
        let other = self.connected.keys().find(|other| *other != reader)?;
        let is_new = self.reported.len() < REPORTED_MAX && self.reported.insert(reader.clone());
        is_new.then_some(other)
    }

    /// Unregisters a session.
    pub fn leave(&mut self, reader: &Reader) {
        if let Some(count) = self.connected.get_mut(reader) {
            *count -= 1;
            if *count == 0 {
                self.connected.remove(reader);
            }
        }
        if self.connected.is_empty() {
            self.reported.clear();
        }
    }

    /// Returns the number of connected reader kinds. With more than one kind, each misses changes.
    #[must_use]
    pub fn kind_count(&self) -> usize {
        self.connected.len()
    }

    /// Returns the non-empty names of the connected clients.
    #[must_use]
    pub fn clients(&self) -> BTreeSet<&str> {
        let names = self.connected.keys().map(Reader::client);
        names.filter(|name| !name.is_empty()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tables::pattern::TablePattern;

    fn reader(client: &str, table: Option<&str>) -> Reader {
        let pattern = |text| TablePattern::parse(text).unwrap();
        Reader::of(&CaptureOptions {
            client: client.to_owned(),
            tables: table.map(pattern).into_iter().collect(),
            ..CaptureOptions::default()
        })
    }

    #[test]
    fn sessions_of_one_client_are_compatible_despite_different_flow_control() {
        let mut readers = Readers::default();
        assert_eq!(readers.join(&reader("search", None)), None);
        let hasty = Reader::of(&CaptureOptions {
            client: "search".to_owned(),
            batch_size: 500,
            max_unacked: Some(7),
            ..CaptureOptions::default()
        });
        assert_eq!(readers.join(&hasty), None);
        assert_eq!(readers.kind_count(), 1);
    }

    #[test]
    fn a_different_client_or_filter_is_reported_once() {
        let mut readers = Readers::default();
        let (search, audit) = (reader("search", None), reader("audit", None));
        let filtered = reader("search", Some("public.orders"));
        assert_eq!(readers.join(&search), None);
        assert_eq!(readers.join(&audit), Some(&search));
        readers.leave(&audit);
        assert_eq!(readers.join(&audit), None, "the same reader reconnected");
        readers.leave(&audit);
        assert_eq!(readers.join(&filtered), Some(&search));
        assert_eq!(readers.kind_count(), 2);
        readers.leave(&filtered);
        readers.leave(&search);
        assert_eq!(readers.join(&search), None);
        assert_eq!(
            readers.join(&audit),
            Some(&search),
            "all readers had disconnected"
        );
    }

    #[test]
    fn unnamed_clients_are_distinguished_by_their_filters() {
        let mut readers = Readers::default();
        assert_eq!(readers.join(&reader("", None)), None);
        assert_eq!(readers.join(&reader("", None)), None);
        assert!(readers.join(&reader("", Some("public.orders"))).is_some());
        assert!(readers.clients().is_empty());
    }
}
