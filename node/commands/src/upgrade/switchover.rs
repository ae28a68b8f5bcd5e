//! `pgcapture upgrade cutover`, `rollback` and `rehearse`: begins a switchover and shows its steps.
//!
//! The node does it: a closed terminal changes nothing, and Ctrl-C asks the node to give it up.

use std::time::Duration;

use clap::Args;
use pgcapture_engine::cluster::SwitchoverKind;
use pgcapture_proto::admin::v1::{BeginSwitchoverRequest, UpgradeRequest};
use pgcapture_settings::units::Span;
use tokio::time::{Instant, sleep};

use super::which::{Which, look};
use crate::{
    Failure, Global, address, connect,
    interrupt::Interrupt,
    show::{output, upgrade::UpgradeView},
};

/// How often the node is asked.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Arguments of a switchover.
#[derive(Args, Debug)]
pub struct SwitchoverArgs {
    #[command(flatten)]
    which: Which,
    /// Give up, and let writers in again, when they were kept out for so long.
    #[arg(long, value_name = "TIME", default_value = "10s")]
    max_downtime: Span,
    /// Do not compare the rows of both databases first.
    #[arg(long)]
    no_verify: bool,
    /// Go on when the schemas of the two databases differ, and list the differences as a warning.
    #[arg(long)]
    accept_schema_differences: bool,
    /// Have a PgBouncer hold the queries meanwhile: postgres://ADMIN@HOST:6432/POOL. Its file must name the other
    /// database already; it is read during the pause.
    #[arg(long, value_name = "URL")]
    pgbouncer: Option<String>,
    /// Where the node finds the password for it: env:NAME or file:/path.
    #[arg(long, value_name = "REF", requires = "pgbouncer")]
    pgbouncer_password: Option<String>,
}

pub(super) async fn run(
    global: &Global,
    kind: SwitchoverKind,
    args: SwitchoverArgs,
) -> Result<(), Failure> {
    if args.max_downtime.0.is_zero() {
        return Err(Failure::usage("no switchover fits into --max-downtime 0"));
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
    client.begin_switchover(request).await?;
    let mut ended = Box::pin(watch(global, &which));
    let upgrade = tokio::select! {
        upgrade = &mut ended => upgrade?,
        () = interrupt.heard() => {
            output::talk("giving it up, unless the databases have changed places already …\n");
            client.cancel_switchover(which.clone()).await?;
            tokio::select! {
                upgrade = ended => upgrade?,
                () = interrupt.heard() => return Err(Failure::interrupted()),
            }
        }
    };
    output::one(global, &upgrade)?;
    upgrade.failure().map_or(Ok(()), Err)
}

/// Shows each step when it is done, until the switchover has ended.
async fn watch(global: &Global, which: &UpgradeRequest) -> Result<UpgradeView, Failure> {
    let (mut seen_at, mut shown) = (Instant::now(), Vec::new());
    loop {
        match look(global, which).await {
            Ok(upgrade) => {
                seen_at = Instant::now();
                let lines = upgrade.progress_lines();
                for line in lines
                    .iter()
                    .filter(|it| !global.quiet && !shown.contains(*it))
                {
                    output::talk(line);
                }
                shown = lines;
                if !upgrade.is_switching() {
                    return Ok(upgrade);
                }
            }
            // Exit code 6 is a node that cannot be reached; another one may take the source over.
            Err(failure) if failure.exit == 6 && seen_at.elapsed() < global.timeout.0 => {}
            Err(failure) => {
                return Err(failure.next(format!(
                    "start the node if it is down: writes may be refused until then. See how it has ended: \
                     pgcapture upgrade status {}",
                    which.source
                )));
            }
        }
        sleep(LOOK_EVERY).await;
    }
}
