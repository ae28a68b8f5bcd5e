//! A validated dump source definition, with defaults filled in and the password split out of its
//! URL.

use std::ops::Deref;

use pgcapture_actors::postgres;
use pgcapture_config::config::{ReplicaSection, parse_kind};
use pgcapture_engine::{
    cluster::{Replica, check_name},
    lsn::PgTime,
};

use crate::sources::{SourceError, connection, parse_optional, split_password};

/// A validated definition: the replica as stored in the cluster state, plus the values needed only
/// to add it.
///
/// Its `Debug` output contains no password: the URL has none, and `inline` is a `Secret`.
#[derive(Clone, Debug)]
pub struct ReplicaDefinition {
    pub(super) replica: Replica,
    /// The password that was in the URL.
    pub(super) inline: Option<postgres::Secret>,
    /// Rate limit in row bytes per second, shared by all dumps. 0 means no limit. `None` keeps the
    /// current limit.
    pub rate: Option<u64>,
    /// The definition comes from the node's configuration file, which may reference any secret.
    pub(super) is_configured: bool,
}

impl Deref for ReplicaDefinition {
    type Target = Replica;

    fn deref(&self) -> &Replica {
        &self.replica
    }
}

impl ReplicaDefinition {
    /// Validates names and values. `password` is a secret reference or empty.
    ///
    /// # Errors
    ///
    /// Returns [`SourceError::Invalid`], whose text says what to correct and never includes a
    /// secret.
    pub fn new(name: &str, section: ReplicaSection, password: &str) -> Result<Self, SourceError> {
        check_name("replica", name).map_err(SourceError::invalid)?;
        if section.url.trim().is_empty() {
            return Err(SourceError::invalid("a replica needs a URL"));
        }
        let (url, inline) = split_password(&section.url)?;
        if section.source.is_empty() {
            return Err(SourceError::invalid(
                "a replica needs the name of its source",
            ));
        }
        let reference = parse_optional(password.trim())?.or(section.password);
        let kind = parse_kind(&section.kind).ok_or_else(|| {
            let kind = &section.kind;
            SourceError::invalid(format!(
                "\"{kind}\" is not a valid replica kind; use standby, source or logical"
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

    /// Returns the connection settings, including the password.
    pub(super) fn connection(&self) -> Result<postgres::Config, SourceError> {
        Ok(connection(
            &self.url,
            self.inline.as_ref(),
            self.password.as_ref(),
        )?)
    }

    /// Converts the definition to the form stored in the cluster state.
    pub(super) fn into_replica(self, created_at: PgTime, system_identifier: u64) -> Replica {
        Replica {
            system_identifier,
            created_at,
            ..self.replica
        }
    }
}
