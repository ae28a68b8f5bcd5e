//! The `--option` flag, shared by the commands that define a source.
//!
//! The node validates names and values, so the CLI also works with options of a newer release.

use std::collections::HashMap;

use clap::Args;
use pgcapture_engine::codes::node;

use crate::Failure;

#[derive(Args, Clone, Debug)]
pub(super) struct OptionArgs {
    /// Set a source option, such as reader=log; may be repeated.
    ///
    /// The configuration reference lists the options. The error for an unknown name lists them too.
    /// If a name is repeated, its last value applies.
    #[arg(long = "option", value_name = "NAME=VALUE", value_parser = assignment)]
    options: Vec<(String, String)>,
}

impl OptionArgs {
    /// Returns the values by name. If a name is repeated, its last value applies.
    pub(super) fn into_map(self) -> HashMap<String, String> {
        self.options.into_iter().collect()
    }
}

fn assignment(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write it as NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

/// Returns the error for a node that dropped the options of a request.
pub(super) fn unsupported() -> Failure {
    let text = "the node runs an older version that has no source options; nothing was changed";
    let next = "upgrade every node in the cluster, or omit --option and --unset-option";
    Failure::new(7, &node::CONFLICT, text).next(next)
}
