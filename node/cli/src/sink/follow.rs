//! Waits until a sink runs or has finished its resync, and shows the progress of its dumps.
//!
//! This module only polls. Ctrl-C, a lost connection or a closed terminal does not affect the sink.

use std::time::Duration;

use pgcapture_api::{
    dump::DumpView,
    sink::{SinkProgressView, SinkView},
};
use pgcapture_config::check::Check;
use pgcapture_engine::codes::{self, node, sink::STALE};
use pgcapture_proto::admin::v1::{GetDumpRequest, SinkState};
use tokio::time::{Instant, sleep};
use tonic::Code;

use super::calls;
use crate::{
    Failure, Global, connect,
    interrupt::Interrupt,
    screen::{Progress, ProgressDisplay},
    show::{
        dump::{end_text, progress_text},
        output,
        plain::plain,
        sink::problem_lines,
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a new sink may retry before the command reports its error.
const FIRST_RETRIES_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Goal {
    Running,
    /// The sink is running and has no resync pending. Stale tables that still need the user's approval do not count.
    ///
    /// The sink's option `retry_for` limits the wait for a failing target. A failing dump is retried until
    /// it is cancelled.
    Resynced,
}

impl Goal {
    /// Returns whether the goal is reached, or an error if waiting longer is pointless. `waited` is the
    /// time since the sink was last running, or last retrying during a resync.
    fn judge(self, sink: &SinkView, waited: Duration, timeout: Duration) -> Result<bool, Failure> {
        let is_resync = self == Self::Resynced;
        let exit = match sink.state {
            SinkState::Running if !is_resync => return Ok(true),
            SinkState::Running if sink.is_resyncing() => return Ok(false),
            // No resync is pending. If its dump was cancelled, the tables are still stale, which is a failure.
            SinkState::Running => match sink.resync_problem() {
                Some(problem) if !sink.stale.is_empty() => return Err(failure(1, &problem)),
                Some(_) | None => return Ok(true),
            },
            SinkState::Halted | SinkState::Paused => 1,
            SinkState::Retrying if !is_resync && waited >= FIRST_RETRIES_MAX.min(timeout) => 1,
            SinkState::Retrying => return Ok(false),
            SinkState::Starting | SinkState::Unavailable | SinkState::Unspecified => {
                if waited < timeout {
                    return Ok(false);
                }
                6
            }
        };
        let name = &sink.name;
        Err(match sink.state_problem() {
            Some(problem) => failure(exit, &problem),
            None => Failure::new(
                exit,
                &node::UNREACHABLE,
                format!("sink {name} is still starting"),
            )
            .next(format!("pgcapture sink show {name} --watch")),
        })
    }
}

fn failure(exit: u8, problem: &Check) -> Failure {
    let code = codes::find(&problem.code).map_or("", |known| known.code);
    let text = Check {
        code: "".into(),
        ..problem.clone()
    };
    Failure {
        exit,
        code: code.to_owned(),
        text: plain(&text.finding()).into_owned(),
        next: plain(&problem.next).into_owned(),
    }
}

/// Waits for `goal`, and returns the sink's last status.
pub(super) async fn until(global: &Global, name: &str, goal: Goal) -> Result<SinkView, Failure> {
    let mut interrupt = Interrupt::listen()?;
    let mut watcher = Watcher {
        global,
        name,
        goal,
        screen: ProgressDisplay::new(global),
        active_at: Instant::now(),
        dump_id: None,
        reported: Vec::new(),
    };
    let ended = tokio::select! {
        ended = watcher.follow() => Some(ended),
        () = interrupt.recv() => None,
    };
    watcher.screen.clear();
    ended.unwrap_or_else(|| {
        output::stderr(&format!(
            "sink {name} continues in the background; watch it with: pgcapture sink show {name} \
             --watch\n"
        ));
        if goal == Goal::Resynced {
            output::stderr(&format!(
                "  or cancel its dump with: pgcapture sink resync {name} --cancel\n"
            ));
        }
        Err(Failure::interrupted())
    })
}

struct Watcher<'a> {
    global: &'a Global,
    name: &'a str,
    goal: Goal,
    screen: ProgressDisplay<'a>,
    active_at: Instant,
    /// The last dump that the sink reported.
    dump_id: Option<String>,
    /// The problems of the previous poll, which are not printed again.
    reported: Vec<Check>,
}

impl Watcher<'_> {
    async fn follow(&mut self) -> Result<SinkView, Failure> {
        let (name, timeout) = (self.name, self.global.timeout.0);
        let mut seen_at = Instant::now();
        loop {
            // The first delay gives the sink's node time to act on the request.
            sleep(POLL_INTERVAL).await;
            match self.poll().await {
                Ok(status) => {
                    seen_at = Instant::now();
                    if self.advance(&status)? {
                        return Ok(status.sink);
                    }
                }
                Err(failure) if failure.exit == 4 => {
                    let text = format!("sink {name} was removed");
                    return Err(Failure { text, ..failure });
                }
                // Exit code 6 means that the node is unreachable. Any other failure is its response.
                Err(failure) if failure.exit != 6 => return Err(failure),
                Err(failure) if seen_at.elapsed() >= timeout => {
                    return Err(failure.next(format!(
                        "the sink continues when its node is up; then run: pgcapture sink show {name}"
                    )));
                }
                Err(failure) => self.screen.report_unreachable(&failure.text),
            }
        }
    }

    async fn poll(&mut self) -> Result<SinkProgressView, Failure> {
        let sink = calls::get(connect::sinks(self.global).await?, self.name).await?;
        if self.goal == Goal::Resynced && sink.dump.is_some() {
            self.dump_id.clone_from(&sink.dump);
        }
        // Fetch the dump only for a running sink. Otherwise a failure of that call could hide the sink's own error.
        let id = self.dump_id.clone();
        let Some(id) = id.filter(|_| sink.state == SinkState::Running) else {
            return Ok(SinkProgressView { sink, dump: None });
        };
        let mut dumps = connect::dumps(self.global).await?;
        let dump = match dumps.get_dump(GetDumpRequest { id }).await {
            Ok(dump) => Some(DumpView::from(dump.into_inner())),
            Err(status) if status.code() == Code::NotFound => None,
            Err(status) => return Err(status.into()),
        };
        Ok(SinkProgressView { sink, dump })
    }

    /// Shows a status, and returns whether it reaches the goal.
    fn advance(&mut self, status: &SinkProgressView) -> Result<bool, Failure> {
        let (sink, is_resync) = (&status.sink, self.goal == Goal::Resynced);
        if sink.state == SinkState::Running || (is_resync && sink.state == SinkState::Retrying) {
            self.active_at = Instant::now();
        }
        let (waited, timeout) = (self.active_at.elapsed(), self.global.timeout.0);
        // Also wait for the dump's final state, which may arrive later. It shows whether the resync was cancelled.
        let has_dump_ended = status.dump.as_ref().is_none_or(DumpView::has_ended);
        let is_reached = self.goal.judge(sink, waited, timeout)? && has_dump_ended;
        if is_resync && is_reached {
            self.screen.line(&summary(status)?);
        } else if is_resync {
            self.screen.show(status);
            let problems = [sink.state_problem(), sink.resync_problem()];
            let problems: Vec<_> = problems.into_iter().flatten().collect();
            let new = problems.iter().filter(|it| !self.reported.contains(it));
            for line in new.flat_map(problem_lines) {
                self.screen.line(&line);
            }
            self.reported = problems;
        }
        Ok(is_reached)
    }
}

/// Describes a resync that has ended. Fails if another command cancelled it.
fn summary(progress: &SinkProgressView) -> Result<String, Failure> {
    let name = &progress.sink.name;
    match &progress.dump {
        Some(dump) if dump.state == "finished" => {
            Ok(format!("dump {} {}", dump.id, end_text(dump)))
        }
        Some(dump) if dump.state == "cancelled" => {
            let text = format!("dump {} of sink {name} was cancelled", dump.id);
            Err(Failure::new(1, &STALE, text).next(format!("pgcapture sink resync {name}")))
        }
        // A short dump can start and end between two polls.
        Some(_) | None => Ok(format!(
            "sink {name} has finished: no tables are left to dump"
        )),
    }
}

impl Progress for SinkProgressView {
    fn heading(&self) -> String {
        let SinkView { source, name, .. } = &self.sink;
        format!("dumping {source} to sink {name}")
    }

    fn ratio(&self) -> f64 {
        self.running_dump().map_or(0.0, DumpView::progress_ratio)
    }

    fn text(&self) -> String {
        match self.running_dump() {
            Some(dump) => format!("{}   {}", dump.id, progress_text(dump)),
            None if self.sink.state == SinkState::Running => {
                "waiting for a dump to start".to_owned()
            }
            None => format!("the sink is {}", self.sink.state_name()),
        }
    }

    fn waits_for(&self) -> Option<&str> {
        self.running_dump()?.waiting_for.as_deref()
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_proto::admin::v1::{Dump, Sink, StaleTables, Trouble};

    use super::*;

    const TIMEOUT: Duration = Duration::from_secs(30);

    fn sink(state: SinkState, approvals: &[bool]) -> SinkView {
        let stale = approvals.iter().map(|approved| StaleTables {
            approved: *approved,
            ..StaleTables::default()
        });
        let is_failing = matches!(state, SinkState::Retrying | SinkState::Halted);
        SinkView::from(Sink {
            name: "olap".to_owned(),
            state: state.into(),
            stale: stale.collect(),
            error: is_failing.then(|| Trouble {
                code: "PGC-K05".to_owned(),
                text: "a\nb".to_owned(),
                next: "fix it".to_owned(),
            }),
            ..Sink::default()
        })
    }

    #[test]
    fn the_wait_ends_with_the_goal_or_with_a_state_that_needs_a_command() {
        use SinkState::{Halted, Paused, Retrying, Running, Starting, Unavailable};
        for (goal, state, approvals, seconds, expected) in [
            (Goal::Running, Running, &[true][..], 0, Ok(true)),
            (Goal::Running, Starting, &[], 29, Ok(false)),
            (Goal::Running, Starting, &[], 30, Err(6)),
            (Goal::Running, Retrying, &[], 4, Ok(false)),
            (Goal::Running, Retrying, &[], 5, Err(1)),
            (Goal::Resynced, Running, &[false, true], 99, Ok(false)),
            (Goal::Resynced, Running, &[false], 0, Ok(true)),
            (Goal::Resynced, Retrying, &[], 99, Ok(false)),
            (Goal::Resynced, Unavailable, &[], 0, Ok(false)),
            (Goal::Resynced, Unavailable, &[], 30, Err(6)),
            (Goal::Resynced, Halted, &[true], 0, Err(1)),
            (Goal::Resynced, Paused, &[true], 0, Err(1)),
        ] {
            let judged = goal.judge(
                &sink(state, approvals),
                Duration::from_secs(seconds),
                TIMEOUT,
            );
            let judged = judged.map_err(|failure| failure.exit);
            assert_eq!(judged, expected, "{goal:?} {state:?} {seconds}");
        }
    }

    #[test]
    fn a_halted_sink_fails_with_its_own_error() {
        let judged = Goal::Running.judge(&sink(SinkState::Halted, &[]), Duration::ZERO, TIMEOUT);
        assert_eq!(
            judged.unwrap_err().to_string(),
            "PGC-K05 sink olap is halted: a\\nb; next: fix it"
        );
    }

    #[test]
    fn a_cancelled_dump_is_not_a_finished_resync() {
        let mut withdrawn = sink(SinkState::Running, &[false]);
        withdrawn.resync_error = Some(Trouble::default().into());
        let judged = Goal::Resynced.judge(&withdrawn, Duration::ZERO, TIMEOUT);
        assert_eq!(judged.unwrap_err().code, STALE.code);
        for (state, is_done) in [("finished", true), ("cancelled", false)] {
            let dump = Dump {
                state: state.to_owned(),
                ..Dump::default()
            };
            let status = SinkProgressView {
                sink: sink(SinkState::Running, &[]),
                dump: Some(dump.into()),
            };
            assert_eq!(summary(&status).is_ok(), is_done, "{state}");
        }
    }
}
