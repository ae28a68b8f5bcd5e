//! Reads the facts that [`pgcapture_engine::doctor`] judges from a source database.
//!
//! Each group of facts is read in its own read-only transaction with timeouts, from catalogs and
//! statistics only. No user table is read or locked.

mod replication;
mod session;
mod tables;

use std::{net::IpAddr, time::Duration};

use futures_util::{FutureExt as _, future::BoxFuture};
use pgcapture_engine::doctor::{
    facts::{Fact, SourceFacts, SourceSpec},
    source::examined_tables,
};
use tokio::time::{Instant, timeout_at};

use self::session::{Prober, Session, out_of_time, probe_error};
use super::{Config, Connection, Host, PgError, Replication, catalog::try_replication};

const APPLICATION_NAME: &str = "pgcapture-doctor";

/// Returns within `budget`. Facts that were not read by then are errors.
///
/// # Errors
///
/// Fails only if no connection can be opened.
pub fn inspect<'a>(
    config: &'a Config,
    spec: &'a SourceSpec,
    budget: Duration,
) -> BoxFuture<'a, Fact<SourceFacts>> {
    Box::pin(async move {
        let deadline = Instant::now() + budget;
        let connected = timeout_at(deadline, connect(config)).await;
        let connected = connected.unwrap_or_else(|_| {
            let target = config.redacted();
            Err(PgError::ConnectTimeout {
                target,
                waited: budget,
            })
        });
        let (connection, config) = connected.map_err(|error| probe_error(&error))?;
        Ok(read_all(connection, &config, spec, deadline).await)
    })
}

/// Connects to the primary, or to a standby if no host is a primary.
async fn connect(config: &Config) -> Result<(Connection, Config), PgError> {
    let any = config.clone().with_application_name(APPLICATION_NAME);
    let primary = any.clone().on_primary();
    match Connection::connect(&primary, Replication::Off).await {
        Err(PgError::WrongServerRole { .. }) if any != primary => {
            Ok((Connection::connect(&any, Replication::Off).await?, any))
        }
        result => Ok((result?, primary)),
    }
}

async fn read_all(
    connection: Connection,
    config: &Config,
    spec: &SourceSpec,
    deadline: Instant,
) -> SourceFacts {
    let (version, is_encrypted) = (
        connection.server_version(),
        connection.wire.transport.is_tls(),
    );
    let session = Session {
        connection,
        spec: spec.clone(),
        tables: Vec::new(),
    };
    let mut prober = Prober::new(session, deadline);
    let clock_skew = prober.read(|it| replication::clock_skew(it).boxed()).await;
    // Walsenders are counted before the replication probe adds its own.
    let server = prober.read(|it| replication::server(it).boxed()).await;
    let standbys = prober.read(|it| replication::standbys(it).boxed()).await;
    let settings = prober.read(|it| replication::settings(it).boxed()).await;
    let role = prober.read(|it| replication::role(it).boxed()).await;
    let slots = prober.read(|it| replication::slots(it).boxed()).await;
    let transactions = prober
        .read(|it| replication::transactions(it).boxed())
        .await;
    let ddl = prober.read(|it| tables::ddl(it).boxed()).await;
    let catalog = prober.read(|it| tables::catalog(it).boxed()).await;
    let (details, types, uncaptured) = match &catalog {
        Ok(catalog) => {
            prober.set_tables(examined_tables(catalog));
            (
                prober.read(|it| tables::details(it).boxed()).await,
                prober.read(|it| tables::types(it).boxed()).await,
                prober.read(|it| tables::uncaptured(it).boxed()).await,
            )
        }
        Err(error) => (Err(error.into()), Err(error.into()), Err(error.into())),
    };
    drop(prober);
    let replication = timeout_at(deadline, try_replication(config)).await;
    let replication = replication.map(|it| it.map_err(|error| probe_error(&error)));
    SourceFacts {
        version,
        is_encrypted,
        is_local: config.hosts().iter().all(is_local),
        database: config.database().to_owned(),
        clock_skew,
        server,
        settings,
        role,
        replication: replication.map_err(|_| out_of_time()),
        slots,
        standbys,
        transactions,
        catalog,
        details,
        types,
        uncaptured,
        ddl,
    }
}

fn is_local(host: &Host) -> bool {
    match host {
        Host::Unix { .. } => true,
        Host::Tcp { host, .. } => {
            host == "localhost" || host.parse().is_ok_and(|it: IpAddr| it.is_loopback())
        }
    }
}
