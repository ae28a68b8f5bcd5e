//! `pgcapture completion SHELL`.

use clap::{Args, Command};
use pgcapture_cli::{Failure, show::output};

/// Arguments of `completion`.
#[derive(Args, Debug)]
pub struct CompletionArgs {
    /// Shell to generate the script for.
    shell: clap_complete::Shell,
}

/// Prints the completion script for the command tree `line`.
pub(super) fn run(args: &CompletionArgs, mut line: Command) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut line, "pgcapture", &mut script);
    output::data(&String::from_utf8_lossy(&script))?;
    Ok(())
}
