//! `pgcapture replica add`: checks a replica, then registers it. With `--follow`, shows the
//! progress of the initial copy until it finishes.

use std::time::Duration;

use clap::{Args, ValueEnum};
use pgcapture_api::replica::ReplicaView;
use pgcapture_config::{
    check_interval::{CheckInterval, RowCheck},
    units::{Rate, Span},
};
use pgcapture_proto::admin::v1::{
    AddReplicaRequest, GetReplicaRequest, ReplicaDefinition, replicas_client::ReplicasClient,
};
use tokio::time::{sleep, timeout};

use super::follow;
use crate::{
    Failure, Global, address,
    connect::{self, Authorised},
    show::{check::Checks, output},
};

/// Maximum wait for the first state of a new replica.
const STATE_TIMEOUT: Duration = Duration::from_secs(3);

const POLL_INTERVAL: Duration = Duration::from_millis(20);

const UNKNOWN: &str = "unknown";
/// clap ignores `requires = "follow"` if one of these options is given, because they conflict with `--follow`.
const DUMP_SOURCE_OPTIONS: [&str; 4] = ["kind", "max_ranges", "max_lag", "rate"];

/// Arguments of `replica add`.
#[derive(Args, Debug)]
pub struct AddArgs {
    /// Name of the replica.
    name: String,
    /// Source whose data the replica holds.
    #[arg(long)]
    source: String,
    /// Connection string: postgres://user@host/database, or host=… dbname=….
    ///
    /// As in psql, missing parameters are taken from PGSERVICE, PGHOST and related variables, and
    /// from ~/.pgpass. The node stores a password in a separate file and never displays it.
    #[arg(
        long,
        env = "PGCAPTURE_REPLICA_URL",
        hide_env_values = true,
        default_value = "",
        hide_default_value = true
    )]
    url: String,
    /// Password reference that the node resolves: env:NAME or file:/path.
    #[arg(long, value_name = "REF")]
    password: Option<String>,
    /// Copy the source to this database, which must be empty, then apply every later change to it.
    #[arg(long, conflicts_with_all = DUMP_SOURCE_OPTIONS)]
    follow: bool,
    /// Tables or table patterns to replicate, such as 'public.*' (default: all captured tables).
    #[arg(long, value_name = "TABLE", value_delimiter = ',', requires = "follow", conflicts_with_all = DUMP_SOURCE_OPTIONS)]
    tables: Vec<String>,
    /// Copy the whole schema, including views, functions, triggers, policies, owners and grants;
    /// its roles must already exist on the replica.
    #[arg(long, requires = "follow", conflicts_with = "tables", conflicts_with_all = DUMP_SOURCE_OPTIONS)]
    whole_schema: bool,
    /// Action to take when a change conflicts with a row of the replica (default: halt).
    #[arg(long, value_enum, requires = "follow", conflicts_with_all = DUMP_SOURCE_OPTIONS)]
    on_conflict: Option<OnConflict>,
    /// How often to compare the replica's schema with the source's, from 1s to 30d, or `off` (default: 5m).
    #[arg(long, value_name = "INTERVAL", requires = "follow", conflicts_with_all = DUMP_SOURCE_OPTIONS)]
    schema_check: Option<CheckInterval>,
    /// How often to compare the replica's rows with the source's, from 1s to 30d, or `auto` or `off` (default: auto).
    ///
    /// With an interval, each check reads all replicated tables in both databases. `auto` compares only the tables that
    /// replication may not preserve exactly, such as those with generated columns.
    #[arg(long, value_name = "INTERVAL", requires = "follow", conflicts_with_all = DUMP_SOURCE_OPTIONS)]
    row_check: Option<RowCheck>,
    /// Do not wait for the initial copy to finish.
    #[arg(long, requires = "follow")]
    detach: bool,
    /// Kind of dump source.
    #[arg(long, value_enum, default_value_t = Kind::Standby)]
    kind: Kind,
    /// Maximum number of ranges to read from the replica concurrently.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_ranges: Option<u32>,
    /// Start no new range while the replica lags the source by more than this (default: 30s).
    ///
    /// No range starts at a lag of 5s or more anyway, so only lower values have an effect.
    #[arg(long, value_name = "TIME")]
    max_lag: Option<Span>,
    /// Limit the combined read rate of all dumps from this replica, such as 50MiB/s.
    ///
    /// The value none removes the limit. If the replica already exists, its limit is updated.
    #[arg(long, value_name = "SIZE/s", value_parser = parse_rate_limit)]
    rate: Option<u64>,
    /// Run the checks without adding the replica.
    #[arg(long)]
    dry_run: bool,
}

/// Parses a rate limit. Returns 0 for `none`.
fn parse_rate_limit(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    text.parse().map(|Rate(rate)| rate)
}

/// Kind of dump source.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// A physical standby; dumps put no load on the source.
    Standby,
    /// The source itself, for small deployments; dumps put load on the source.
    Source,
    /// A database to which pulsar2pg (this version or the Go version) applies the source's topic.
    Logical,
}

impl Kind {
    const fn as_str(self) -> &'static str {
        match self {
            Self::Standby => "standby",
            Self::Source => "source",
            Self::Logical => "logical",
        }
    }
}

/// Action to take when a change conflicts with a row of the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum OnConflict {
    /// Stop applying changes until `replica resume`.
    Halt,
    /// Skip the change.
    Skip,
    /// Overwrite the replica's row with the source's row.
    Overwrite,
}

impl OnConflict {
    pub(super) const fn as_str(self) -> &'static str {
        match self {
            Self::Halt => "halt",
            Self::Skip => "skip",
            Self::Overwrite => "overwrite",
        }
    }
}

/// The API's replica kind for a logical replica that pgcapture writes.
pub(crate) const FOLLOWER: &str = "follower";

pub(super) async fn run(global: &Global, args: AddArgs) -> Result<(), Failure> {
    let max_lag = args.max_lag.map_or(0, |span| span.0.as_micros());
    let definition = ReplicaDefinition {
        name: args.name,
        source: args.source,
        url: address::complete(&args.url)?,
        password: args.password.unwrap_or_default(),
        kind: match args.follow {
            true => FOLLOWER.to_owned(),
            false => args.kind.as_str().to_owned(),
        },
        max_ranges: args.max_ranges.unwrap_or(0),
        max_lag_micros: i64::try_from(max_lag).unwrap_or(i64::MAX),
        bytes_per_second: args.rate,
        tables: args.tables,
        whole_schema: args.whole_schema,
        on_conflict: args.on_conflict.map_or("", OnConflict::as_str).to_owned(),
        schema_check: args.schema_check.map_or_default(|it| it.to_string()),
        row_check: args.row_check.map_or_default(|it| it.to_string()),
    };
    let mut client = connect::replicas(global).await?;
    let request = AddReplicaRequest {
        definition: Some(definition),
        dry_run: args.dry_run,
    };
    let response = client.add_replica(request).await?.into_inner();
    Checks::from(response.checks).report(global, args.dry_run)?;
    match response.replica {
        Some(replica) => {
            let mut view = ReplicaView::from(replica);
            if args.follow && !args.detach {
                let give_up = format!("replica rm {}", view.name);
                view = follow::until_following(global, &view.name, &give_up).await?;
            } else if view.state == UNKNOWN {
                // The replica exists by now, so a failure to read its state must not fail the command.
                let known = timeout(STATE_TIMEOUT, first_state(&mut client, &view.name)).await;
                view = known.ok().flatten().unwrap_or(view);
            }
            Ok(output::one(global, &view)?)
        }
        None => Ok(()),
    }
}

/// Waits until the node has checked or started a new replica. Returns `None` after an error.
async fn first_state(client: &mut ReplicasClient<Authorised>, name: &str) -> Option<ReplicaView> {
    loop {
        sleep(POLL_INTERVAL).await;
        let name = name.to_owned();
        let replica = client.get_replica(GetReplicaRequest { name }).await.ok()?;
        let view = ReplicaView::from(replica.into_inner());
        if view.state != UNKNOWN {
            return Some(view);
        }
    }
}
