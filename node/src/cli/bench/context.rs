//! What every measurement is given: the directory that is measured, and a way to say what runs.
//!
//! That is a line that changes on a terminal, plain lines elsewhere. All of it on stderr.

use std::{
    io::{self, IsTerminal as _},
    path::PathBuf,
    time::Duration,
};

use indicatif::ProgressBar;
use pgcapture_commands::{Global, show::output};
use pgcapture_world::Folder;

/// How often the line on a terminal moves.
const TICK: Duration = Duration::from_millis(100);

/// See the module.
#[derive(Debug)]
pub(super) struct Bench {
    /// On the disk that is measured.
    pub(super) data: PathBuf,
    bar: Option<ProgressBar>,
    is_quiet: bool,
}

impl Bench {
    /// Starts; says nothing when the user asked for silence.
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

    /// Makes a folder on the disk that is measured.
    pub(super) fn folder(&self) -> anyhow::Result<Folder> {
        Folder::new(Some(&self.data))
    }

    /// What runs now.
    pub(super) fn step(&self, text: impl Into<String>) {
        let text = text.into();
        match &self.bar {
            Some(bar) => bar.set_message(text),
            None => self.line(&text),
        }
    }

    /// A result, which stays on the screen.
    pub(super) fn result(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.println(text),
            None => self.line(text),
        }
    }

    fn line(&self, text: &str) {
        if !self.is_quiet {
            output::talk(&format!("{text}\n"));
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

/// Numbers the rounds, and names them for people.
pub(super) fn rounds(count: u32) -> impl Iterator<Item = (u32, String)> {
    (1..=count).map(move |number| (number, format!("round {number} of {count}")))
}
