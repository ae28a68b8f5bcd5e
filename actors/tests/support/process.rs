//! A test in a process of its own.

use std::{env, process::Command};

/// This program once more, for one test only. `module` is its `module_path!()`.
pub(crate) fn test_alone(module: &str, name: &str) -> Command {
    let (_program, module) = module.split_once("::").unwrap();
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", &format!("{module}::{name}"), "--nocapture"]);
    command
}
