//! Runs a test in a process of its own.

use std::{env, process::Command};

/// Returns a command that runs a single test of the current test binary. `module` is the test's
/// `module_path!()`.
pub(crate) fn test_alone(module: &str, name: &str) -> Command {
    let (_program, module) = module.split_once("::").unwrap();
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", &format!("{module}::{name}"), "--nocapture"]);
    command
}
