//! `pgcapture upgrade cutover`, `rollback` and `rehearse`: starts a switchover and shows its steps.
//!
//! The switchover runs on the node, so closing the terminal does not affect it. Ctrl-C asks the
//! node to cancel it.

use std::time::Duration;

use clap::Args;
use pgcapture_api::upgrade::UpgradeView;
use pgcapture_config::units::Span;
use pgcapture_engine::{cluster::SwitchoverKind, codes::upgrade::WRONG_STATE};
use pgcapture_proto::admin::v1::{BeginSwitchoverRequest, UpgradeRequest};
use tokio::time::{Instant, sleep};

use super::selector::{UpgradeSelector, fetch_upgrade};
use crate::{
    Failure, Global, address, connect,
    interrupt::Interrupt,
    show::{
        output,
        upgrade::{failure, progress_lines},
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Arguments of a switchover.
#[derive(Args, Debug)]
pub struct SwitchoverArgs {
    #[command(flatten)]
    which: UpgradeSelector,
    /// Cancel the switchover and allow writes again once they have been blocked for this long.
    #[arg(long, value_name = "TIME", default_value = "10s")]
    max_downtime: Span,
    /// Do not compare the rows of the two databases first.
    #[arg(long)]
    no_verify: bool,
    /// Continue if the schemas of the two databases differ, and list the differences as a warning.
    #[arg(long)]
    accept_schema_differences: bool,
    /// PgBouncer that holds queries during the switchover: postgres://ADMIN@HOST:6432/POOL.
    ///
    /// Its configuration file must already point to the other database. The file is reloaded during
    /// the pause.
    #[arg(long, value_name = "URL")]
    pgbouncer: Option<String>,
    /// Password reference for PgBouncer, resolved by the node: env:NAME or file:/path.
    #[arg(long, value_name = "REF", requires = "pgbouncer")]
    pgbouncer_password: Option<String>,
}

pub(super) async fn run(
    global: &Global,
    kind: SwitchoverKind,
    args: SwitchoverArgs,
) -> Result<(), Failure> {
    if args.max_downtime.0.is_zero() {
        return Err(Failure::usage("--max-downtime must be greater than 0"));
    }
    let which = args.which.request()?;
    let pgbouncer = args.pgbouncer.as_deref().map(address::complete);
    let request = BeginSwitchoverRequest {
        upgrade: Some(which.clone()),
        kind: kind.as_str().to_owned(),
        max_downtime_micros: u64::try_from(args.max_downtime.0.as_micros()).unwrap_or(u64::MAX),
        skip_verify: args.no_verify,
        accept_schema_differences: args.accept_schema_differences,
        pgbouncer_url: pgbouncer.transpose()?.unwrap_or_default(),
        pgbouncer_password: args.pgbouncer_password.unwrap_or_default(),
    };
    let mut client = connect::upgrades(global).await?;
    let mut interrupt = Interrupt::listen()?;
    let begun = client.begin_switchover(request).await?.into_inner();
    let began_at = begun.switchover.map(|it| it.began_at);
    let mut ended = Box::pin(watch(global, &which, began_at));
    let upgrade = tokio::select! {
        upgrade = &mut ended => upgrade?,
        () = interrupt.recv() => {
            output::stderr("cancelling the switchover, unless the databases have already switched roles …\n");
            client.cancel_switchover(which.clone()).await?;
            tokio::select! {
                upgrade = ended => upgrade?,
                () = interrupt.recv() => return Err(Failure::interrupted()),
            }
        }
    };
    output::one(global, &upgrade)?;
    failure(&upgrade).map_or(Ok(()), Err)
}

/// Returns the error for a switchover whose result is lost because a later one started. Only the latest is stored.
fn replaced(which: &UpgradeRequest) -> Failure {
    Failure {
        exit: 1,
        code: WRONG_STATE.code.to_owned(),
        text: "the result of this switchover is unknown, because another one has started since"
            .to_owned(),
        next: format!(
            "see which database accepts writes with: pgcapture upgrade status {}",
            which.source
        ),
    }
}

/// Prints each step as it completes, until the switchover ends.
async fn watch(
    global: &Global,
    which: &UpgradeRequest,
    began_at: Option<i64>,
) -> Result<UpgradeView, Failure> {
    let (mut seen_at, mut printed) = (Instant::now(), Vec::new());
    loop {
        match fetch_upgrade(global, which).await {
            Ok(upgrade) if upgrade.switchover.as_ref().map(|it| it.began_at) != began_at => {
                return Err(replaced(which));
            }
            Ok(upgrade) => {
                seen_at = Instant::now();
                let lines = progress_lines(&upgrade);
                for line in lines
                    .iter()
                    .filter(|it| !global.quiet && !printed.contains(*it))
                {
                    output::stderr(line);
                }
                printed = lines;
                if !upgrade.is_switching() {
                    return Ok(upgrade);
                }
            }
            // Exit code 6 means that the node is unreachable. Another node may take over the
            // source.
            Err(failure) if failure.exit == 6 && seen_at.elapsed() < global.timeout.0 => {}
            Err(failure) => {
                return Err(failure.next(format!(
                    "start the node if it is down: writes may be rejected until then. Check the result with: \
                     pgcapture upgrade status {}",
                    which.source
                )));
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
