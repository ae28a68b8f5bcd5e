//! Reports tests that cannot run on this machine.
//!
//! Rust's test harness cannot skip a test at run time: a test that returns early counts as passed. `deploy/quickstart
//! test` therefore reads these reports, lists them, and counts those tests as skipped instead.

use std::{
    io::{self, Write as _},
    thread,
};

use anyhow::{Context as _, Result};

/// Reports that the calling test is skipped. Call it on the test's own thread, and then return from
/// the test.
pub fn skip(reason: &str) -> Result<()> {
    let thread = thread::current();
    let test = thread.name().context("the test's thread has no name")?;
    let line = format!("skipped: {test}: {reason}\n");
    // Do not use `eprintln!`: Rust's test harness captures its output and shows it only for failed
    // tests.
    let written = io::stderr().write_all(line.as_bytes());
    written.context("report a skipped test")
}
