//! Context shared by all benchmarks: the data directory and progress output.
//!
//! Progress goes to stderr, as a spinner line on a terminal and as plain lines otherwise.

use std::{
    io::{self, IsTerminal as _},
    path::PathBuf,
    time::Duration,
};

use indicatif::ProgressBar;
use pgcapture_cli::{Global, show::output};
use pgcapture_harness::Folder;

/// Refresh interval of the spinner.
const TICK: Duration = Duration::from_millis(100);

#[derive(Debug)]
pub(super) struct Bench {
    /// A directory on the disk being measured.
    pub(super) data: PathBuf,
    bar: Option<ProgressBar>,
    is_quiet: bool,
}

impl Bench {
    /// Creates the context. With `--quiet` it prints nothing.
    pub(super) fn new(global: &Global, data: PathBuf) -> Self {
        let is_terminal = io::stderr().is_terminal() && !global.quiet;
        let bar = is_terminal.then(ProgressBar::new_spinner);
        if let Some(bar) = &bar {
            bar.enable_steady_tick(TICK);
        }
        Self {
            data,
            bar,
            is_quiet: global.quiet,
        }
    }

    /// Creates a temporary directory on the disk being measured.
    pub(super) fn folder(&self) -> anyhow::Result<Folder> {
        Folder::new(Some(&self.data))
    }

    /// Shows the current step.
    pub(super) fn step(&self, text: impl Into<String>) {
        let text = text.into();
        match &self.bar {
            Some(bar) => bar.set_message(text),
            None => self.line(&text),
        }
    }

    /// Prints a result, which stays on the screen.
    pub(super) fn result(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.println(text),
            None => self.line(text),
        }
    }

    fn line(&self, text: &str) {
        if !self.is_quiet {
            output::stderr(&format!("{text}\n"));
        }
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// Yields each round's number and display name.
pub(super) fn rounds(count: u32) -> impl Iterator<Item = (u32, String)> {
    (1..=count).map(move |number| (number, format!("round {number} of {count}")))
}
