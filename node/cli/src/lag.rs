//! `pgcapture lag [NAME]`: explains the delay of consumers, sinks and logical replicas.

use clap::Args;
use pgcapture_api::{
    diagnostic::DiagnosticView,
    lag::{explain, find},
};
use pgcapture_engine::codes::node::NOT_FOUND;

use crate::{
    Failure, Global,
    show::output,
    snapshot::{self, Scope},
    watch::{self, WatchArgs},
};

/// Arguments of `lag`.
#[derive(Args, Debug)]
pub struct LagArgs {
    /// Name of a consumer, sink or logical replica (default: list all, the worst first). If several
    /// have that name, write STREAM/NAME, sink:NAME or replica:NAME.
    name: Option<String>,
    #[command(flatten)]
    watch: WatchArgs,
}

pub(super) async fn run(global: &Global, args: LagArgs) -> Result<(), Failure> {
    let scope = Scope {
        source: None,
        allow_stale: true,
    };
    let fetch = async || {
        let snapshot = snapshot::fetch(global, scope).await?;
        if let Some(error) = snapshot.first_error() {
            return Err(failure(1, error.clone()));
        }
        output::report_unreachable(
            global,
            &snapshot.sources.unreachable,
            "their sources' delays are unknown",
        );
        let all = explain(&snapshot, jiff::Timestamp::now());
        match args.name.as_deref().map(|name| find(&all, name)) {
            None => Ok(all),
            Some(Ok(found)) => Ok(vec![found.clone()]),
            Some(Err(error)) if error.code == NOT_FOUND.code => Err(failure(4, error)),
            Some(Err(error)) => Err(failure(2, error)),
        }
    };
    watch::show(global, args.watch, args.name.is_some(), fetch).await
}

fn failure(exit: u8, DiagnosticView { code, text, next }: DiagnosticView) -> Failure {
    Failure {
        exit,
        code,
        text,
        next,
    }
}
