//! Prints a view once, repeatedly (`--watch`), or when a condition is met (`--until`).

mod barrier;

use std::io::IsTerminal as _;

use clap::Args;
use pgcapture_config::units::Span;
use pgcapture_engine::codes;
use tokio::time::Instant;

use self::barrier::Barrier;
use crate::{
    Failure, Global,
    interrupt::until_interrupted,
    show::{
        awaited::{Until, WaitTarget},
        output::{self, View},
    },
};

/// Flags of the commands that can watch or wait.
#[derive(Args, Clone, Copy, Debug)]
pub struct WatchArgs {
    /// Refresh the output at this interval until Ctrl-C.
    #[arg(long, value_name = "TIME", num_args = 0..=1, require_equals = true, default_missing_value = "2s")]
    pub(super) watch: Option<Span>,
    /// Wait up to --timeout for this condition; exits with code 6 if it is not met.
    #[arg(long, value_enum)]
    pub(super) until: Option<Until>,
}

/// Poll interval of `--until`. Short enough to feel immediate, and long enough to add negligible
/// load.
pub(super) const UNTIL_INTERVAL: Span = Span(std::time::Duration::from_millis(200));

/// The exit code for a failed authorization, which `--until` does not retry.
const EXIT_DENIED: u8 = 5;

/// Prints the result of `fetch` according to the flags. With `is_one`, prints the first item alone
/// instead of a list.
pub(super) async fn show<T: WaitTarget>(
    global: &Global,
    args: WatchArgs,
    is_one: bool,
    fetch: impl AsyncFnMut() -> Result<Vec<T>, Failure>,
) -> Result<(), Failure> {
    until_interrupted(show_each(global, args, is_one, fetch)).await
}

async fn show_each<T: WaitTarget>(
    global: &Global,
    args: WatchArgs,
    is_one: bool,
    mut fetch: impl AsyncFnMut() -> Result<Vec<T>, Failure>,
) -> Result<(), Failure> {
    let deadline = Instant::now() + global.timeout.0;
    let mut barrier =
        matches!(args.until, Some(Until::CaughtUp | Until::Done)).then(Barrier::default);
    loop {
        let items = fetch().await?;
        let mut is_there = args
            .until
            .is_some_and(|until| items.iter().all(|item| item.reaches(until)));
        let sources: Vec<_> = items.iter().filter_map(T::source).collect();
        if let Some(pending) = barrier.as_mut().filter(|_| is_there && !sources.is_empty()) {
            match pending.is_passed(global, &sources).await {
                Ok(true) => {
                    barrier = None;
                    continue;
                }
                Err(failure) if failure.exit == EXIT_DENIED || Instant::now() >= deadline => {
                    return Err(failure);
                }
                // Keep waiting after other errors, because PostgreSQL may be restarting.
                Ok(false) | Err(_) => is_there = false,
            }
        }
        let wait = match (args.until, args.watch) {
            _ if is_there => None,
            (Some(_), watch) => Some(watch.unwrap_or(UNTIL_INTERVAL)),
            (None, watch) => watch,
        };
        let Some(wait) = wait else {
            return print(global, is_one, &items);
        };
        if args.watch.is_some() {
            let is_screen = global.output.is_human_readable() && std::io::stdout().is_terminal();
            if is_screen {
                output::raw("\u{1b}[H\u{1b}[2J")?;
            }
            print(global, is_one, &items)?;
        }
        if args.until.is_some() && Instant::now() >= deadline {
            print(global, is_one, &items)?;
            let text = format!(
                "timed out: the condition was not met within {}",
                global.timeout
            );
            return Err(Failure::new(6, &codes::node::UNREACHABLE, text)
                .next("check the state above, or wait longer with --timeout"));
        }
        tokio::time::sleep(wait.0).await;
    }
}

fn print<T: View>(global: &Global, is_one: bool, items: &[T]) -> Result<(), Failure> {
    match items.first() {
        Some(item) if is_one => output::one(global, item)?,
        _ => output::list(global, items)?,
    }
    Ok(())
}
