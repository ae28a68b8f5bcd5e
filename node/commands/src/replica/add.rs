//! `pgcapture replica add`: check first, then register; with `--follow` show the first copy to its end.

use clap::{Args, ValueEnum};
use pgcapture_proto::admin::v1::{AddReplicaRequest, ReplicaDefinition};
use pgcapture_settings::units::{Rate, Span};

use super::follow;
use crate::{
    Failure, Global, address, connect,
    show::{check::Checks, output, replica::ReplicaView},
};

/// Arguments of `replica add`.
#[derive(Args, Debug)]
pub struct AddArgs {
    /// Name of the replica.
    name: String,
    /// The source whose rows it holds.
    #[arg(long)]
    source: String,
    /// Where it is: postgres://user@host/database, or host=… dbname=…. What is missing is taken from
    /// PGSERVICE, PGHOST and the others, and ~/.pgpass, as psql does. A password is kept by the node in a
    /// file of its own and never shown again.
    #[arg(
        long,
        env = "PGCAPTURE_REPLICA_URL",
        hide_env_values = true,
        default_value = "",
        hide_default_value = true
    )]
    url: String,
    /// Where the node finds the password: env:NAME or file:/path.
    #[arg(long, value_name = "REF")]
    password: Option<String>,
    /// Copy the source to this database, which must be empty, and write every change to it from then on.
    #[arg(long, conflicts_with_all = ["kind", "max_ranges", "max_lag", "rate"])]
    follow: bool,
    /// Only these tables, or patterns of tables such as 'public.*'; all that are captured when not said.
    #[arg(long, value_name = "TABLE", value_delimiter = ',', requires = "follow")]
    tables: Vec<String>,
    /// Copy the whole schema: views, functions, triggers, policies, owners and grants too. Its roles must be there.
    #[arg(long, requires = "follow", conflicts_with = "tables")]
    whole_schema: bool,
    /// What happens to a change that does not fit a row of the replica; halt when not said.
    #[arg(long, value_enum, requires = "follow")]
    on_conflict: Option<OnConflict>,
    /// Do not wait for the first copy.
    #[arg(long, requires = "follow")]
    detach: bool,
    /// What it is.
    #[arg(long, value_enum, default_value_t = Kind::Standby)]
    kind: Kind,
    /// Ranges that may be read from it at a time.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    max_ranges: Option<u32>,
    /// Begin no range while it is further behind the source than this, or than 5s.
    #[arg(long, value_name = "TIME")]
    max_lag: Option<Span>,
    /// Read no more rows from it than so many bytes a second, all dumps together, such as 50MiB/s; none
    /// takes the limit away. For a replica that exists the limit is changed.
    #[arg(long, value_name = "SIZE/s", value_parser = limit)]
    rate: Option<u64>,
    /// Only check.
    #[arg(long)]
    dry_run: bool,
}

/// Reads a rate; 0 is none.
fn limit(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    text.parse().map(|Rate(rate)| rate)
}

/// What a replica is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    /// A physical standby: the source feels nothing of a dump.
    Standby,
    /// The source itself, for small set-ups: its reads cost the source.
    Source,
    /// A database to which pulsar2pg, ours or the Go program's, applies the source's topic.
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

/// What happens to a change that does not fit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum OnConflict {
    /// Nothing more is written until `replica resume`.
    Halt,
    /// The change is left out.
    Skip,
    /// The replica gets the row of the source.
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

/// What the API calls a replica that follows.
const FOLLOWER: &str = "follower";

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
    };
    let mut client = connect::replicas(global).await?;
    let request = AddReplicaRequest {
        definition: Some(definition),
        dry_run: args.dry_run,
    };
    let answer = client.add_replica(request).await?.into_inner();
    Checks::from(answer.checks).report(global, args.dry_run)?;
    match answer.replica {
        Some(replica) => {
            let mut view = ReplicaView::from(replica);
            if args.follow && !args.detach {
                let give_up = format!("replica rm {}", view.name);
                view = follow::until_following(global, &view.name, &give_up).await?;
            }
            Ok(output::one(global, &view)?)
        }
        None => Ok(()),
    }
}
