//! Recognizes the dump sources of a source's previous database, which stay registered after a switchover.

use std::borrow::Cow;

use pgcapture_engine::{
    cluster::{Replica, Source, State},
    slot::history::History,
};

use crate::postgres::Config;

/// Returns whether a dump source belongs to the source's previous database.
pub(super) fn is_of_former_source(replica: &Replica, source: &Source, history: &History) -> bool {
    let database = |url: &str| Config::parse(url).ok().map(|it| it.database().to_owned());
    replica.is_of_former_database(history, database(&replica.url) == database(&source.url))
}

/// Returns the dump sources of the source's current database, in the order of [`State::dump_sources`].
#[must_use]
pub fn current_dump_sources<'a>(state: &'a State, source: &Source) -> Vec<Cow<'a, Replica>> {
    let history = state.history(&source.name);
    let is_former =
        |replica: &Replica| history.is_some_and(|it| is_of_former_source(replica, source, it));
    let replicas = state.dump_sources();
    replicas
        .filter(|it| it.source == source.name && !is_former(it))
        .collect()
}
