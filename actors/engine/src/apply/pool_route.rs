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
    /// The same database as before.
    Unchanged,
    /// Neither database of the upgrade.
    Elsewhere,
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
        if reloaded == pool || is_same_server && reloaded.database == pool.database {
            Route::Unchanged
        } else if is_on_replica_server && reloaded.database == replica.database {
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

    /// Ignores the address of a gateway that leads to both servers.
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
    fn a_pool_is_compared_only_in_the_terms_that_it_shares_with_the_node() {
        for (pool, reloaded, route) in [
            ("old/shop", "new/store", Route::Expected),
            ("old/shop", "alias,new/store", Route::Expected),
            ("old/shop", "other/store", Route::Unconfirmed),
            ("old/shop", "old/shop", Route::Unchanged),
            ("old/shop", "alias,old/shop", Route::Unchanged),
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
