//! `pgcapture cluster health`: fetches the data that `show::health` presents, and sets an exit code
//! for scripts.

use pgcapture_api::health::HealthView;
use pgcapture_engine::codes;

use crate::{
    Failure, Global,
    interrupt::until_interrupted,
    show::{health, output, plain::plain},
    snapshot::{self, Scope},
    watch::{self, WatchArgs},
};

pub(super) async fn run(global: &Global, args: WatchArgs) -> Result<(), Failure> {
    until_interrupted(show(global, args)).await
}

async fn show(global: &Global, args: WatchArgs) -> Result<(), Failure> {
    let started = tokio::time::Instant::now();
    let mut last = HealthView::default();
    let is_table = global.output.is_human_readable();
    // Each poll reconnects, so that a node that was down can respond again.
    let fetch = async || {
        snapshot::fetch(global, Scope::default())
            .await
            .map(|it| it.health())
    };
    // `watch::show` cannot be used, because `--until` must keep polling through errors.
    let deadline = started + global.timeout.0;
    loop {
        let outcome = fetch().await;
        let is_over = tokio::time::Instant::now() >= deadline;
        match outcome {
            Ok(view) => last = view,
            Err(failure) if args.until.is_none() || is_over => return Err(failure),
            Err(failure) => last.problems = vec![failure.text],
        }
        let is_reached = last.healthy && last.problems.is_empty();
        let wait = match (args.until, args.watch) {
            (Some(_), _) if is_reached || is_over => None,
            (Some(_), wait) => Some(wait.unwrap_or(watch::UNTIL_INTERVAL)),
            (None, wait) => wait,
        };
        if wait.is_none() || args.watch.is_some() {
            print(
                global,
                &last,
                is_table,
                args.until.map(|_| started.elapsed()),
            )?;
        }
        let Some(wait) = wait else {
            break;
        };
        tokio::time::sleep(wait.0).await;
    }
    if last.healthy && last.problems.is_empty() {
        return Ok(());
    }
    let text = last.problems.join("; ");
    Err(Failure::new(3, &codes::node::NOT_HEALTHY, plain(&text)))
}

fn print(
    global: &Global,
    view: &HealthView,
    is_table: bool,
    waited: Option<std::time::Duration>,
) -> Result<(), Failure> {
    if !is_table {
        return Ok(output::value(global, view)?);
    }
    let waited = waited.map_or_else(String::new, |waited| {
        format!("    (after {:.1} s)", waited.as_secs_f64())
    });
    output::data(&format!("{}{waited}\n", health::line(view)))?;
    let warnings = view
        .warnings
        .iter()
        .map(|text| format!("! {}\n", plain(text)));
    output::notice(global, &warnings.collect::<String>());
    Ok(())
}
