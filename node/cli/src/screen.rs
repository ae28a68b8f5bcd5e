//! Progress display for long-running operations: a bar on a terminal, plain lines elsewhere.

use std::{
    io::{self, IsTerminal as _},
    time::Duration,
};

use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    Format, Global,
    show::{output, plain::plain},
};

/// Interval between plain progress lines, long enough that they do not flood a log.
const LINE_INTERVAL: Duration = Duration::from_secs(2);

const STEPS: u64 = 1_000;

/// A long-running operation whose progress can be displayed.
pub(crate) trait Progress: Serialize {
    /// Describes the operation. Printed once.
    fn heading(&self) -> String;
    /// Completed fraction, from 0 to 1.
    fn ratio(&self) -> f64;
    /// Current progress as text.
    fn text(&self) -> String;
    /// The reason why the operation is blocked, if any.
    fn waits_for(&self) -> Option<&str>;
}

/// Writes progress to stderr. With `-o ndjson`, progress records are data and also go to stdout.
#[derive(Debug)]
pub(crate) struct ProgressDisplay<'a> {
    global: &'a Global,
    bar: Option<ProgressBar>,
    line_at: Option<Instant>,
    /// The blocking reason in the last line printed.
    waits_for: Option<String>,
    heading_printed: bool,
    is_unreachable: bool,
}

impl<'a> ProgressDisplay<'a> {
    pub(crate) fn new(global: &'a Global) -> Self {
        let is_terminal = io::stderr().is_terminal() && !global.quiet;
        let bar = is_terminal.then(|| ProgressBar::new(STEPS));
        if let Some(bar) = &bar {
            let style = ProgressStyle::with_template("  [{bar:20}]  {wide_msg}");
            bar.set_style(
                style
                    .unwrap_or_else(|_| ProgressStyle::default_bar())
                    .progress_chars("=>."),
            );
        }
        Self {
            global,
            bar,
            line_at: None,
            waits_for: None,
            heading_printed: false,
            is_unreachable: false,
        }
    }

    pub(crate) fn show(&mut self, thing: &impl Progress) {
        self.is_unreachable = false;
        if !self.heading_printed {
            self.heading_printed = true;
            self.line(&thing.heading());
        }
        if self.global.output == Format::Ndjson {
            // If stdout is closed, the command fails later, when it writes the result.
            drop(output::value(self.global, thing));
        }
        match &self.bar {
            Some(bar) => {
                bar.set_position((thing.ratio() * STEPS as f64) as u64);
                bar.set_message(plain(&thing.text()).into_owned());
            }
            None => {
                let is_due = self.line_at.is_none_or(|at| at.elapsed() >= LINE_INTERVAL);
                // Print a changed blocking reason immediately: the next update may take a long
                // time.
                if is_due || self.waits_for.as_deref() != thing.waits_for() {
                    self.waits_for = thing.waits_for().map(str::to_owned);
                    self.line_at = Some(Instant::now());
                    self.line(&format!("  {}", thing.text()));
                }
            }
        }
    }

    /// Reports that the node is unreachable, once per outage.
    pub(crate) fn report_unreachable(&mut self, text: &str) {
        if !self.is_unreachable {
            self.is_unreachable = true;
            self.line(&format!("  the node is unreachable ({text}); retrying"));
        }
    }

    /// Prints a line above the progress bar.
    pub(crate) fn line(&self, text: &str) {
        let text = plain(text);
        match &self.bar {
            _ if self.global.quiet => (),
            Some(bar) => bar.println(text.as_ref()),
            None => output::stderr(&format!("{text}\n")),
        }
    }

    /// Removes the progress bar.
    pub(crate) fn clear(&self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
