//! What a user said about a replica, with everything filled in and the password taken out.

use std::ops::Deref;

use pgcapture_actors::postgres;
use pgcapture_engine::{
    cluster::{Replica, check_name},
    lsn::PgTime,
};
use pgcapture_settings::config::{ReplicaSection, parse_kind};

use crate::sources::{SourceError, connection, split_password, word};

/// A checked wish: the replica as the state would keep it, and what only the adding of it needs. Its `Debug` shows no
/// password: the url has none, the inline one is a `Secret`.
#[derive(Clone, Debug)]
pub struct ReplicaDefinition {
    pub(super) replica: Replica,
    /// The password that stood in the url.
    pub(super) inline: Option<postgres::Secret>,
    /// Bytes of rows that all dumps together may read from it a second, 0 for no limit; `None` leaves what
    /// was said before.
    pub rate: Option<u64>,
    /// The node's own configuration says so, which may name any password.
    pub(super) is_configured: bool,
}

impl Deref for ReplicaDefinition {
    type Target = Replica;

    fn deref(&self) -> &Replica {
        &self.replica
    }
}

impl ReplicaDefinition {
    /// Checks names and values; `password` is a reference or empty.
    ///
    /// # Errors
    ///
    /// [`SourceError::Invalid`] says what to correct, never repeating a secret.
    pub fn new(name: &str, section: ReplicaSection, password: &str) -> Result<Self, SourceError> {
        check_name("replica", name).map_err(SourceError::invalid)?;
        if section.url.trim().is_empty() {
            return Err(SourceError::invalid("a replica needs a url"));
        }
        let (url, inline) = split_password(&section.url)?;
        if section.source.is_empty() {
            return Err(SourceError::invalid(
                "a replica needs the name of its source",
            ));
        }
        let reference = word(password.trim())?.or(section.password);
        let kind = parse_kind(&section.kind).ok_or_else(|| {
            let kind = &section.kind;
            SourceError::invalid(format!(
                "\"{kind}\" is no kind of replica; use standby, source or logical"
            ))
        })?;
        let replica = Replica {
            name: name.to_owned(),
            source: section.source,
            url,
            password: reference,
            kind,
            system_identifier: 0,
            ranges_max: section.max_ranges,
            lag_max: section.max_lag.0,
            created_at: PgTime(0),
        };
        Ok(Self {
            inline: inline.filter(|_| replica.password.is_none()),
            replica,
            rate: section.rate.map(|rate| rate.0),
            is_configured: false,
        })
    }

    /// Returns where to connect to, with the password.
    pub(super) fn connection(&self) -> Result<postgres::Config, SourceError> {
        Ok(connection(
            &self.url,
            self.inline.as_ref(),
            self.password.as_ref(),
        )?)
    }

    /// Returns the replica as the state keeps it.
    pub(super) fn into_replica(self, created_at: PgTime, system_identifier: u64) -> Replica {
        Replica {
            system_identifier,
            created_at,
            ..self.replica
        }
    }
}
