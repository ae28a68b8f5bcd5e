//! Shows a dump's progress until it ends: a progress bar on a terminal, and plain lines otherwise.
//!
//! Watching is read-only: Ctrl-C, a lost node or a closed terminal does not affect the dump. If the
//! node is briefly unreachable, the watch is retried.

use std::time::Duration;

use pgcapture_api::dump::DumpView;
use pgcapture_engine::codes;
use pgcapture_proto::admin::v1::{Dump, WatchDumpRequest};
use tokio::time::Instant;
use tonic::{Code, Status, Streaming};

use crate::{
    Failure, Format, Global, connect,
    interrupt::Interrupt,
    screen::{Progress, ProgressDisplay},
    show::{
        dump::{end_text, progress_text},
        output,
        plain::plain,
    },
};

/// The delay before retrying an unreachable node.
const RETRY_DELAY: Duration = Duration::from_millis(500);

/// Shows a dump's progress until it ends.
pub(super) async fn run(global: &Global, id: &str) -> Result<(), Failure> {
    let mut interrupt = Interrupt::listen()?;
    let mut screen = ProgressDisplay::new(global);
    let ended = tokio::select! {
        ended = follow(global, id, &mut screen) => ended,
        () = interrupt.recv() => Err(None),
    };
    screen.clear();
    match ended {
        Ok(dump) => finish(global, &dump),
        Err(Some(failure)) => Err(failure),
        Err(None) => {
            output::stderr(&format!(
                "dump {id} continues in the background; watch it again with: pgcapture dump watch {id}\n  or \
                 cancel it with: pgcapture dump cancel {id} --yes\n"
            ));
            Err(Failure::interrupted())
        }
    }
}

/// Watches until the dump has ended. Never returns `Err(None)`, which the caller uses for Ctrl-C.
async fn follow(
    global: &Global,
    id: &str,
    screen: &mut ProgressDisplay<'_>,
) -> Result<DumpView, Option<Failure>> {
    let mut seen_at = Instant::now();
    loop {
        let failure = match open(global, id).await {
            Ok(mut stream) => match read(&mut stream, screen, &mut seen_at).await {
                Ok(dump) => return Ok(dump),
                Err(status) => Failure::from(status),
            },
            Err(failure) => failure,
        };
        // Exit code 6 means that the node is unreachable. Any other failure is a definite response
        // and is not retried.
        if failure.exit != 6 {
            return Err(Some(failure));
        }
        if seen_at.elapsed() >= global.timeout.0 {
            let next = format!(
                "the dump continues when its node is up; then run: pgcapture dump watch {id}"
            );
            return Err(Some(failure.next(next)));
        }
        screen.report_unreachable(&failure.text);
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

async fn open(global: &Global, id: &str) -> Result<Streaming<Dump>, Failure> {
    let request = WatchDumpRequest { id: id.to_owned() };
    let stream = connect::dump_watch(global)
        .await?
        .watch_dump(request)
        .await?;
    Ok(stream.into_inner())
}

async fn read(
    stream: &mut Streaming<Dump>,
    screen: &mut ProgressDisplay<'_>,
    seen_at: &mut Instant,
) -> Result<DumpView, Status> {
    let broken = |status: Status| {
        // Treat a connection that breaks in the middle of a response as an unreachable node.
        let is_cut = matches!(
            status.code(),
            Code::Unknown | Code::Internal | Code::Cancelled
        ) && status.metadata().is_empty();
        if is_cut {
            Status::unavailable(status.message())
        } else {
            status
        }
    };
    while let Some(dump) = stream.message().await.map_err(broken)? {
        *seen_at = Instant::now();
        let view = DumpView::from(dump);
        if view.has_ended() {
            return Ok(view);
        }
        screen.show(&view);
    }
    Err(Status::unavailable("the node closed the progress stream"))
}

/// Prints the dump's final status, and fails unless the dump finished successfully.
fn finish(global: &Global, dump: &DumpView) -> Result<(), Failure> {
    match global.output {
        Format::Table | Format::Wide => {
            let text = format!("dump {} {}", dump.id, end_text(dump));
            output::data(&format!("{}\n", plain(&text)))?;
        }
        Format::Json | Format::Ndjson | Format::Yaml | Format::Env => output::one(global, dump)?,
    }
    if dump.state == "finished" {
        return Ok(());
    }
    let text = match dump.diagnostic() {
        Some(diagnostic) => plain(&diagnostic.text).into_owned(),
        None => format!("dump {} was {}", dump.id, dump.state),
    };
    let error_code = dump
        .diagnostic()
        .and_then(|diagnostic| codes::find(&diagnostic.code));
    let next = match dump.diagnostic() {
        Some(diagnostic) => format!(
            "{}; then: pgcapture dump retry {}",
            diagnostic.next, dump.id
        ),
        None => format!("see the details with: pgcapture dump show {}", dump.id),
    };
    let code = error_code.map_or("", |known| known.code).to_owned();
    Err(Failure {
        exit: 1,
        code,
        text,
        next,
    })
}

impl Progress for DumpView {
    fn heading(&self) -> String {
        format!("dump {}  {}", self.id, self.uri)
    }

    fn ratio(&self) -> f64 {
        self.progress_ratio()
    }

    fn text(&self) -> String {
        progress_text(self)
    }

    fn waits_for(&self) -> Option<&str> {
        self.waiting_for.as_deref()
    }
}
