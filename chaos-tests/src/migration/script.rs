//! The steps of a round, and their text form: an SQL script with one step per line.
//!
//! `/* 2 */ COMMIT;` is a message of session 2. `-- pgcapture cutover` is a milestone. Other comments are ignored.

use std::{fmt, fs, path::Path};

use anyhow::{Context as _, Result, ensure};

/// Number of concurrent application sessions.
pub(super) const SESSIONS: usize = 3;

const MILESTONE_PREFIX: &str = "-- pgcapture ";

/// One simple-protocol message, which may hold several statements.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Message {
    pub(super) session: usize,
    pub(super) sql: String,
}

impl Message {
    pub(super) fn new(session: usize, sql: impl Into<String>) -> Self {
        let sql = sql.into();
        Self { session, sql }
    }
}

/// A pgcapture command. An upgrade runs the first four in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Milestone {
    AddSource,
    StartUpgrade,
    Cutover,
    Rollback,
    /// Adds a replica without the whole schema, in place of the previous one.
    AddReplica,
    CheckReplica,
}

impl Milestone {
    const ALL: [Self; 6] = [
        Self::AddSource,
        Self::StartUpgrade,
        Self::Cutover,
        Self::Rollback,
        Self::AddReplica,
        Self::CheckReplica,
    ];

    pub(super) const fn command(self) -> &'static str {
        match self {
            Self::AddSource => "source add",
            Self::StartUpgrade => "upgrade start",
            Self::Cutover => "upgrade cutover",
            Self::Rollback => "upgrade rollback",
            Self::AddReplica => "replica add",
            Self::CheckReplica => "replica show",
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Send(Message),
    Reach(Milestone),
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Send(Message { session, sql }) => writeln!(f, "/* {session} */ {sql};"),
            Self::Reach(milestone) => writeln!(f, "{MILESTONE_PREFIX}{}", milestone.command()),
        }
    }
}

pub(super) fn print(steps: &[Step]) -> String {
    steps.iter().map(Step::to_string).collect()
}

pub(super) fn read(file: &Path) -> Result<Vec<Step>> {
    parse(&fs::read_to_string(file).context("read the script")?)
}

fn parse(script: &str) -> Result<Vec<Step>> {
    let is_step = |line: &&str| {
        line.starts_with(MILESTONE_PREFIX) || !(line.is_empty() || line.starts_with("--"))
    };
    let lines = script.lines().map(str::trim).filter(is_step);
    lines
        .map(|line| parse_step(line).with_context(|| format!("in the line: {line}")))
        .collect()
}

fn parse_step(line: &str) -> Result<Step> {
    if let Some(command) = line.strip_prefix(MILESTONE_PREFIX) {
        let found = Milestone::ALL.iter().find(|it| it.command() == command);
        return Ok(Step::Reach(*found.context("unknown command")?));
    }
    let numbered = line
        .strip_prefix("/* ")
        .and_then(|it| it.split_once(" */ "));
    let (session, sql) = numbered.unwrap_or(("0", line));
    let session = session.parse().context("the session is not a number")?;
    ensure!(session < SESSIONS, "there are only {SESSIONS} sessions");
    let sql = sql.strip_suffix(';').unwrap_or(sql);
    Ok(Step::Send(Message::new(session, sql)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_printed_script_parses_to_the_same_steps() {
        let mut steps = Milestone::ALL.map(Step::Reach).to_vec();
        steps.push(Step::Send(Message::new(2, "BEGIN; /* x */ SAVEPOINT s")));
        let script = format!("-- a comment\n\n{}", print(&steps));
        assert_eq!(parse(&script).unwrap(), steps);
        assert!(parse("/* 9 */ SELECT 1").is_err());
        assert!(parse("-- pgcapture typo").is_err());
    }
}
