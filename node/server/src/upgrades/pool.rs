//! Checks where a PgBouncer pool leads after its configuration file was reloaded.

use std::{collections::BTreeSet, time::Duration};

use pgcapture_actors::postgres::{Config, upgrade::PgBouncer};
use pgcapture_engine::{
    apply::pool_route::{Location, Redirect, Route},
    cluster::{OperatorMessage, Pooler},
    codes::upgrade::POOLER,
};
use tokio::{net::lookup_host, time::timeout};

use super::{Pair, Run, Upgrades};
use crate::sources::SourceError;

/// One lookup runs during the downtime. If it times out, the pool's target cannot be confirmed.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The advice whenever the pool may be paused, or may lead to another database than the source.
pub(super) const REPAIR: &str = "set the source's address in pgbouncer.ini, then run RELOAD and RESUME in the PgBouncer console";

/// Resolves the addresses of a database for comparison. An address that the node cannot resolve, such as a socket
/// directory, is compared only as text.
async fn locate(written: Vec<String>, database: &str) -> Location {
    let mut addresses = BTreeSet::new();
    for address in written {
        if let Ok(Ok(resolved)) = timeout(LOOKUP_TIMEOUT, lookup_host(address.clone())).await {
            addresses.extend(resolved.map(|it| it.to_string()));
        }
        addresses.insert(address);
    }
    let database = database.to_owned();
    Location {
        database,
        addresses,
    }
}

async fn locate_database(config: &Config) -> Location {
    let hosts = config.hosts().iter().map(ToString::to_string);
    locate(hosts.collect(), config.database()).await
}

/// Splits `HOST:PORT/DATABASE`. Both the host and the database can contain slashes.
fn split_target(target: &str) -> (&str, &str) {
    let has_port = |address: &str| {
        let port = address.rsplit_once(':').map(|(_, port)| port);
        port.is_some_and(|it| it.parse::<u16>().is_ok())
    };
    let splits = target.match_indices('/');
    let mut splits = splits.filter_map(|(at, _)| Some((target.get(..at)?, target.get(at + 1..)?)));
    let found = splits.find(|(address, _)| has_port(address));
    found.unwrap_or((target, ""))
}

pub(super) async fn locate_pool(target: &str) -> Location {
    let (address, database) = split_target(target);
    locate(vec![address.to_owned()], database).await
}

impl Upgrades {
    /// Resolves the addresses of the pool and of both databases. `pair` must be from before the databases were swapped.
    pub(super) async fn planned_redirect(
        &self,
        pair: &Pair,
        pooler: &Pooler,
    ) -> Result<Redirect, SourceError> {
        let (source, replica) = self.configs(pair)?;
        Ok(Redirect {
            pool: locate_pool(&pooler.led_to).await,
            source: locate_database(&source).await,
            replica: locate_database(&replica).await,
        })
    }
}

impl Run {
    /// Reloads PgBouncer's configuration, and fails if the pool then leads to the wrong database.
    pub(super) async fn redirect(
        &self,
        console: &mut PgBouncer,
        planned: &Redirect,
        pair: &Pair,
    ) -> Result<(), SourceError> {
        console.reload().await?;
        let (target, url) = (console.target().await?, &pair.replica.url);
        let reloaded = "PgBouncer has reloaded its configuration file, but";
        let (text, next) = match planned.route(&locate_pool(&target).await) {
            Route::Expected => return Ok(()),
            Route::Unconfirmed => {
                let text = format!("cannot confirm that PgBouncer's target {target} is {url}");
                self.journal.warn(OperatorMessage {
                    next: "check through the pool that the application reaches that database"
                        .to_owned(),
                    ..OperatorMessage::new(&POOLER, &text)
                });
                return Ok(());
            }
            Route::Unchanged => (format!("{reloaded} still points to {target}"), POOLER.next),
            Route::Premature => (
                format!("{reloaded} already pointed to {target} before the switchover"),
                "if that is the database to switch to, run the command again without --pgbouncer",
            ),
            Route::Elsewhere => (
                format!("{reloaded} points to {target} instead of {url}"),
                REPAIR,
            ),
        };
        Err(SourceError::Checks {
            error_code: &POOLER,
            text,
            next: next.to_owned(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_split_after_its_port() {
        assert_eq!(split_target("db:5432/a/b"), ("db:5432", "a/b"));
        assert_eq!(split_target("/run/pg:5432/a"), ("/run/pg:5432", "a"));
        assert_eq!(split_target(":5432/a:1/b"), (":5432", "a:1/b"));
    }
}
