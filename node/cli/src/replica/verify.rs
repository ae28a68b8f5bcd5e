//! `pgcapture replica verify`: compares a logical replica with its source. Ctrl-C cancels the
//! comparison.

use clap::Args;
use pgcapture_api::verification::{VerificationProgressView, VerificationView};
use pgcapture_config::units::Span;
use pgcapture_engine::{apply::verify::PARALLEL_MAX, codes};
use pgcapture_proto::admin::v1::{VerifyReplicaRequest, VerifyReport};

use crate::{
    Failure, Global, connect,
    interrupt::Interrupt,
    screen::{Progress, ProgressDisplay},
    show::{output, plain::plain, verification},
};

/// Arguments of `replica verify`.
#[derive(Args, Debug)]
pub struct VerifyArgs {
    /// Name of the replica.
    name: String,
    /// Tables or table patterns to compare, such as 'public.*' (default: all replicated tables).
    #[arg(long, value_name = "TABLE", value_delimiter = ',')]
    tables: Vec<String>,
    /// Overwrite differing rows with the source's rows, and delete rows that exist only on the
    /// replica.
    #[arg(long)]
    repair: bool,
    /// Do not compare the schemas, or the values of generated columns.
    #[arg(long)]
    rows_only: bool,
    /// Maximum number of processes that scan a table on each server.
    #[arg(long, value_name = "N", default_value_t = 1,
        value_parser = clap::value_parser!(u32).range(1..=i64::from(PARALLEL_MAX)))]
    parallel: u32,
    /// Time to wait for a lagging replica to reach the source's position, and for a recopy to finish.
    #[arg(long, value_name = "TIME", default_value = "10m")]
    wait: Span,
}

pub(super) async fn run(global: &Global, args: VerifyArgs) -> Result<(), Failure> {
    let mut interrupt = Interrupt::listen()?;
    let mut screen = ProgressDisplay::new(global);
    let ended = tokio::select! {
        ended = request_verification(global, &args, &mut screen) => ended,
        () = interrupt.recv() => Err(Failure::interrupted()),
    };
    screen.clear();
    let view = VerificationView::new(&args.name, ended?);
    let printed = verification::print(&view, global);
    let summary = plain(&view.summary);
    // Report a difference before a broken-pipe error from printing, which would exit with code 0.
    if !view.equal {
        let advice = verification::advice(&view);
        return Err(Failure::new(3, &codes::verify::DIFFERENT, summary).next(advice));
    }
    if global.output.is_human_readable() && !global.quiet {
        output::stderr(&format!("{summary}\n"));
    }
    Ok(printed?)
}

async fn request_verification(
    global: &Global,
    args: &VerifyArgs,
    screen: &mut ProgressDisplay<'_>,
) -> Result<VerifyReport, Failure> {
    let request = VerifyReplicaRequest {
        name: args.name.clone(),
        tables: args.tables.clone(),
        repair: args.repair,
        rows_only: args.rows_only,
        parallel: args.parallel,
        wait_micros: u64::try_from(args.wait.0.as_micros().max(1)).unwrap_or(u64::MAX),
    };
    // `--timeout` applies only until the response stream starts.
    let mut client = connect::replicas(global).await?;
    let mut responses = client.verify_replica(request).await?.into_inner();
    while let Some(response) = responses.message().await? {
        if let Some(report) = response.report {
            return Ok(report);
        }
        screen.show(&VerificationProgressView {
            replica: args.name.clone(),
            doing: response.doing,
            bytes: response.bytes,
            bytes_done: response.bytes_done,
        });
    }
    let text = "the node stopped before the comparison was finished";
    Err(Failure::new(6, &codes::node::UNREACHABLE, text).next("run the command again"))
}

impl Progress for VerificationProgressView {
    fn heading(&self) -> String {
        format!("comparing {} with its source", self.replica)
    }

    fn ratio(&self) -> f64 {
        self.bytes_done as f64 / self.bytes.max(1) as f64
    }

    fn text(&self) -> String {
        self.doing.clone()
    }

    fn waits_for(&self) -> Option<&str> {
        None
    }
}
