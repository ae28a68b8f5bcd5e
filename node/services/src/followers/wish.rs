//! What a user said about a follower, checked, with the password taken out of its url.

use pgcapture_actors::{copy::Scope, postgres};
use pgcapture_engine::{
    cluster::{Follower, Source, check_name},
    lsn::PgTime,
    table_pattern::TablePattern,
};

use crate::sources::{SourceError, connection, split_password, word};

/// A checked wish. Its `Debug` shows no password: the url has none, the inline one is a `Secret`.
#[derive(Clone, Debug)]
pub struct FollowerWish {
    pub(super) follower: Follower,
    /// The password that stood in the url.
    pub(super) inline: Option<postgres::Secret>,
    /// The whole schema is wanted; see [`Follower::is_whole`].
    pub is_whole: bool,
}

impl FollowerWish {
    /// Checks names and values; `password` is a reference or empty, `on_conflict` a word or empty.
    ///
    /// # Errors
    ///
    /// [`SourceError::Invalid`] says what to correct, never repeating a secret.
    pub fn new(
        (name, source): (&str, &str),
        (url, password): (&str, &str),
        tables: &[String],
        on_conflict: &str,
    ) -> Result<Self, SourceError> {
        check_name("replica", name).map_err(SourceError::invalid)?;
        for pattern in tables {
            TablePattern::parse(pattern).map_err(SourceError::invalid)?;
        }
        let on_conflict = word(on_conflict)?.unwrap_or_default();
        let password = word(password.trim())?;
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

    /// Returns where to connect to, with the password.
    pub(crate) fn connection(&self) -> Result<postgres::Config, SourceError> {
        let password = self.follower.password.as_ref();
        Ok(connection(
            &self.follower.url,
            self.inline.as_ref(),
            password,
        )?)
    }
}

/// Returns the patterns of the tables that a follower holds.
pub(super) fn patterns(follower: &Follower) -> Vec<TablePattern> {
    let tables = follower.tables.iter();
    tables.map(|text| TablePattern::lenient(text)).collect()
}

/// Returns what a follower has of its source.
pub(super) fn scope(follower: &Follower, source: &Source) -> Scope {
    Scope {
        publication: source.publication.clone(),
        tables: patterns(follower),
        is_whole: follower.is_whole,
    }
}
