//! Decides whether a PgBouncer pool was redirected to the right database during a switchover.
//!
//! A paused pool accepts no query, so only its configured address is known. PgBouncer may reach a server under
//! another address than the node does, and may connect through another pooler that has its own names.

use std::collections::BTreeSet;

/// A database and the addresses of its server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Location {
    pub database: String,
    /// Each `HOST:PORT` as it was written, and as the node resolves it.
    pub addresses: BTreeSet<String>,
}

/// Where a pool leads after PgBouncer has reloaded its configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Route {
    /// The database that becomes the source.
    Expected,
    /// The address is not one that the node uses for either server.
    Unconfirmed,
    /// The same database as before, or the source.
    Unchanged,
    /// The pool's target is unchanged, but is the node's address for the new source.
    ///
    /// Either PgBouncer read its edited file early, or PgBouncer reaches the old source at that address
    /// (a loopback address, for example).
    Premature,
    /// Neither database of the upgrade.
    Elsewhere,
}

impl Route {
    /// `has_moved` is whether the switchover has made the other database the source.
    #[must_use]
    pub const fn ending(self, has_moved: bool) -> PoolEnding {
        match (self, has_moved) {
            (Self::Elsewhere, _) => PoolEnding::KeepPaused,
            (Self::Unchanged, false) | (Self::Expected | Self::Unconfirmed, true) => {
                PoolEnding::Resume
            }
            _ => PoolEnding::ResumeAndWarn,
        }
    }
}

/// The action on a paused pool at the end of a switchover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PoolEnding {
    Resume,
    /// The pool leads to the read-only database, where writes fail visibly.
    ResumeAndWarn,
    /// Writes would succeed in a database outside the upgrade.
    KeepPaused,
}

impl PoolEnding {
    #[must_use]
    pub fn warning(self, target: &str) -> Option<String> {
        match self {
            Self::Resume => None,
            Self::ResumeAndWarn => Some(format!(
                "PgBouncer points to {target}, which is not the source"
            )),
            Self::KeepPaused => Some(format!(
                "the pool stays paused, because PgBouncer points to {target}"
            )),
        }
    }
}

/// The locations that are known before a switchover.
#[derive(Clone, Debug)]
pub struct Redirect {
    /// The pool's target.
    pub pool: Location,
    pub source: Location,
    /// The database that becomes the source.
    pub replica: Location,
}

impl Redirect {
    #[must_use]
    pub fn route(&self, reloaded: &Location) -> Route {
        let Self {
            pool,
            source,
            replica,
        } = self;
        let is_same_server = self.is_same_server(reloaded, pool);
        let is_on_replica_server = self.is_same_server(reloaded, replica);
        let is_at = |one: &Location, other: &Location| {
            self.is_same_server(one, other) && one.database == other.database
        };
        let (was_on_replica, is_unchanged) = (
            is_at(pool, replica),
            reloaded == pool || is_at(reloaded, pool),
        );
        if is_unchanged && was_on_replica {
            Route::Premature
        } else if is_unchanged || was_on_replica && is_at(reloaded, source) {
            Route::Unchanged
        } else if is_at(reloaded, replica) {
            Route::Expected
        } else if is_on_replica_server && pool.database == source.database
            || is_same_server && self.is_same_server(pool, source)
        {
            // The pool has used the node's name or address for the source, so the two are comparable.
            Route::Elsewhere
        } else {
            Route::Unconfirmed
        }
    }

    /// Returns whether two locations share an address, ignoring that of a gateway which leads to both servers.
    fn is_same_server(&self, one: &Location, other: &Location) -> bool {
        let is_gateway =
            |it: &String| self.source.addresses.contains(it) && self.replica.addresses.contains(it);
        one.addresses
            .intersection(&other.addresses)
            .any(|it| !is_gateway(it))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(text: &str) -> Location {
        let (addresses, database) = text.split_once('/').unwrap();
        Location {
            database: database.to_owned(),
            addresses: addresses.split(',').map(str::to_owned).collect(),
        }
    }

    #[test]
    fn only_a_pool_that_leads_outside_the_upgrade_stays_paused() {
        use PoolEnding::{KeepPaused, Resume, ResumeAndWarn};
        for (route, after_abort, after_move) in [
            (Route::Unchanged, Resume, ResumeAndWarn),
            (Route::Premature, ResumeAndWarn, ResumeAndWarn),
            (Route::Expected, ResumeAndWarn, Resume),
            (Route::Unconfirmed, ResumeAndWarn, Resume),
            (Route::Elsewhere, KeepPaused, KeepPaused),
        ] {
            let endings = [false, true].map(|has_moved| route.ending(has_moved));
            assert_eq!(endings, [after_abort, after_move], "{route:?}");
        }
    }

    #[test]
    fn a_pool_is_compared_only_in_the_terms_that_it_shares_with_the_node() {
        for (pool, reloaded, route) in [
            ("old/shop", "new/store", Route::Expected),
            ("old/shop", "alias,new/store", Route::Expected),
            ("old/shop", "other/store", Route::Unconfirmed),
            ("old/shop", "old/shop", Route::Unchanged),
            ("old/shop", "alias,old/shop", Route::Unchanged),
            ("new/store", "new/store", Route::Premature),
            ("new/store", "old/shop", Route::Unchanged),
            ("old/shop", "old/store", Route::Elsewhere),
            ("old/shop", "new/shop", Route::Elsewhere),
            ("proxy/shop", "proxy/store", Route::Unconfirmed),
            ("proxy/shop", "proxy/shop_new", Route::Unconfirmed),
            ("old,gateway/shop", "new,gateway/store", Route::Expected),
            ("old,gateway/shop", "other,gateway/shop", Route::Unconfirmed),
            ("proxy/blue", "proxy/green", Route::Unconfirmed),
            ("gateway/shop", "gateway/shop", Route::Unchanged),
            ("proxy/blue", "proxy/blue", Route::Unchanged),
        ] {
            let redirect = Redirect {
                pool: at(pool),
                source: at("old,gateway/shop"),
                replica: at("new,gateway/store"),
            };
            assert_eq!(redirect.route(&at(reloaded)), route, "{pool} {reloaded}");
        }
    }
}
