//! A validated logical replica definition, with the password split out of its URL.

use pgcapture_actors::{copy::Scope, postgres};
use pgcapture_config::check_interval::{CheckInterval, RowCheck};
use pgcapture_engine::{
    cluster::{Follower, Source, State, check_name},
    dump::TableName,
    lsn::PgTime,
    tables::pattern::TablePattern,
};

use crate::sources::{SourceError, connection, parse_optional, split_password};

/// A validated replica definition. Its `Debug` output contains no password: the URL has none, and
/// `inline` is a `Secret`.
#[derive(Clone, Debug)]
pub struct FollowerSpec {
    pub(super) follower: Follower,
    /// The password that was in the URL.
    pub(super) inline: Option<postgres::Secret>,
    /// Whether to copy the whole schema; see [`Follower::is_whole`].
    pub is_whole: bool,
}

impl FollowerSpec {
    /// Validates names and values. `password` is a secret reference or empty. `on_conflict` is a
    /// rule name or empty.
    ///
    /// # Errors
    ///
    /// Returns [`SourceError::Invalid`], whose text says what to correct and never includes a
    /// secret.
    pub fn new(
        name: &str,
        source: &str,
        url: &str,
        password: &str,
        tables: &[String],
        on_conflict: &str,
    ) -> Result<Self, SourceError> {
        check_name("replica", name).map_err(SourceError::invalid)?;
        for pattern in tables {
            TablePattern::parse(pattern).map_err(SourceError::invalid)?;
        }
        let on_conflict = parse_optional(on_conflict)?.unwrap_or_default();
        let password = parse_optional(password.trim())?;
        let (url, inline) = split_password(url)?;
        Ok(Self {
            is_whole: false,
            inline: inline.filter(|_| password.is_none()),
            follower: Follower {
                name: name.to_owned(),
                source: source.to_owned(),
                url,
                password,
                tables: tables.to_vec(),
                on_conflict,
                created_at: PgTime(0),
                is_paused: false,
                is_copied: false,
                attempt: 0,
                is_whole: false,
            },
        })
    }

    /// Returns the connection settings, including the password.
    pub(crate) fn connection(&self) -> Result<postgres::Config, SourceError> {
        let password = self.follower.password.as_ref();
        Ok(connection(
            &self.follower.url,
            self.inline.as_ref(),
            password,
        )?)
    }
}

/// Returns the table patterns of a replica.
pub(super) fn patterns(follower: &Follower) -> Vec<TablePattern> {
    let tables = follower.tables.iter();
    tables.map(|text| TablePattern::lenient(text)).collect()
}

/// Returns the part of the source that a replica holds.
pub(super) fn scope(follower: &Follower, source: &Source) -> Scope {
    Scope {
        publication: source.publication.clone(),
        tables: patterns(follower),
        is_whole: follower.is_whole,
    }
}

/// Returns a predicate for the captured tables that a replica holds.
pub(super) fn holds(follower: &Follower) -> impl Fn(&TableName) -> bool {
    let held = patterns(follower);
    move |name| held.is_empty() || held.iter().any(|it| it.matches(&name.schema, &name.table))
}

pub(super) fn schema_check(state: &State, replica: &str) -> CheckInterval {
    CheckInterval::stored(state.schema_check(replica), CheckInterval::SCHEMA_DEFAULT)
}

/// Returns `None` if the user has not chosen a setting, or one that only a later release accepts.
pub(super) fn row_check(state: &State, replica: &str) -> Option<RowCheck> {
    state.row_check(replica)?.parse().ok()
}

/// Names the tables at risk that the row check omits with its current setting.
pub fn row_check_omits<'a>(state: &'a State, replica: &str) -> Option<&'a str> {
    let is_auto = row_check(state, replica).unwrap_or_default() == RowCheck::Auto;
    state.row_check_omitted(replica).filter(|_| is_auto)
}
