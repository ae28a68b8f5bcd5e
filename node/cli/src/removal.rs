//! Confirmation flow for removal commands: print the planned actions, and run them only with
//! `--yes`.

use clap::Args;

use crate::{Failure, show::output};

/// Flags that confirm an irreversible action.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct ConfirmArgs {
    /// Confirm the action and carry it out.
    #[arg(long)]
    yes: bool,
    /// Print the planned actions without changing anything.
    #[arg(long)]
    dry_run: bool,
}

/// Requests the removal plan from the node, and runs it if the user confirmed.
///
/// `remove` takes a dry-run flag and returns the actions. `what` describes the object, for example
/// `source "shop"`.
pub(super) async fn run(
    what: &str,
    consent: ConfirmArgs,
    remove: impl AsyncFn(bool) -> Result<Vec<String>, Failure>,
) -> Result<(), Failure> {
    let plan = remove(true).await?;
    if consent.yes && !consent.dry_run {
        let done = remove(false).await?;
        return Ok(output::data(&output::bullets(&done))?);
    }
    output::stderr("would:\n");
    output::data(&output::bullets(&plan))?;
    if consent.dry_run {
        return Ok(());
    }
    Err(Failure::needs_yes(&format!("{what} still exists")))
}
