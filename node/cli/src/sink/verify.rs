//! `pgcapture sink verify`: compares a sink's target with its source. Ctrl-C cancels the comparison.

use clap::Args;
use pgcapture_api::verification::{SinkVerificationProgressView, SinkVerificationView};
use pgcapture_config::units::Span;
use pgcapture_engine::codes;
use pgcapture_proto::admin::v1::{VerifyReport, VerifySinkRequest};

use super::{calls, options::SinkName, resync::table_arguments};
use crate::{
    Failure, Global, connect,
    interrupt::Interrupt,
    screen::{Progress, ProgressDisplay},
    show::{output, plain::plain, verification},
};

/// Arguments of `sink verify`.
#[derive(Args, Debug)]
pub struct VerifyArgs {
    #[command(flatten)]
    sink: SinkName,
    /// Tables or patterns to compare (default: all tables of the sink); may be repeated.
    #[arg(long, value_name = "TABLE")]
    tables: Vec<String>,
    /// Tables or patterns to leave out, such as those without a key; may be repeated.
    #[arg(long, value_name = "TABLE")]
    exclude_tables: Vec<String>,
    /// Time to wait for a lagging sink to reach the source's position.
    #[arg(long, value_name = "TIME", default_value = "10m")]
    wait: Span,
}

pub(super) async fn run(global: &Global, args: VerifyArgs) -> Result<(), Failure> {
    let name = args.sink.validate()?;
    let request = VerifySinkRequest {
        name: name.clone(),
        tables: table_arguments(&args.tables)?,
        exclude_tables: table_arguments(&args.exclude_tables)?,
        wait_micros: u64::try_from(args.wait.0.as_micros().max(1)).unwrap_or(u64::MAX),
    };
    let mut interrupt = Interrupt::listen()?;
    let mut screen = ProgressDisplay::new(global);
    let ended = tokio::select! {
        ended = request_report(global, request, &mut screen) => ended,
        () = interrupt.recv() => Err(Failure::interrupted()),
    };
    screen.clear();
    let view = SinkVerificationView::new(&name, ended?);
    let printed = verification::print_sink(&view, global);
    let summary = plain(&view.summary);
    // Report a difference before a broken-pipe error from printing, which would exit with code 0.
    if !view.equal {
        let advice = verification::sink_advice(&view);
        return Err(Failure::new(3, &codes::sink::DIFFERENT, summary).next(advice));
    }
    if global.output.is_human_readable() && !global.quiet {
        output::stderr(&format!("{summary}\n"));
    }
    Ok(printed?)
}

async fn request_report(
    global: &Global,
    request: VerifySinkRequest,
    screen: &mut ProgressDisplay<'_>,
) -> Result<VerifyReport, Failure> {
    let sink = request.name.clone();
    // `--timeout` applies only until the response stream starts.
    let mut client = connect::sinks(global).await?;
    let mut responses = calls::response(client.verify_sink(request).await)?;
    while let Some(response) = responses.message().await? {
        if let Some(report) = response.report {
            return Ok(report);
        }
        screen.show(&SinkVerificationProgressView {
            sink: sink.clone(),
            step: response.step,
            bytes: response.bytes,
            bytes_done: response.bytes_done,
        });
    }
    let text = "the node stopped before the comparison was finished";
    Err(Failure::new(6, &codes::node::UNREACHABLE, text).next("run the command again"))
}

impl Progress for SinkVerificationProgressView {
    fn heading(&self) -> String {
        format!("comparing {} with its source", self.sink)
    }

    fn ratio(&self) -> f64 {
        self.bytes_done as f64 / self.bytes.max(1) as f64
    }

    fn text(&self) -> String {
        self.step.clone()
    }

    fn waits_for(&self) -> Option<&str> {
        None
    }
}
