//! `pgcapture apply`: validates a manifest, prints the plan, checks its steps, and runs them.

use std::path::PathBuf;

use clap::Args;
use pgcapture_api::manifest::StepState;
use pgcapture_config::config::{ConfigError, Origin, Problem};
use pgcapture_engine::{
    codes::{self, manifest::DRIFT, manifest::REJECTED},
    manifest::{
        object::ObjectId,
        plan::{Action, Plan, plan},
    },
};
use pgcapture_proto::admin::v1::{Check, check::Severity};

use super::{
    document::Document,
    input,
    report::{Report, names, title},
    sink_options,
    snapshot::{Clients, Snapshot},
    steps::{Outcome, Runner},
};
use crate::{Failure, Global, show::output};

/// Arguments of `apply`.
#[derive(Args, Debug)]
pub struct ApplyArgs {
    /// The manifest, a TOML file as `pgcapture export` writes it; - reads standard input.
    #[arg(short, long, value_name = "FILE")]
    file: PathBuf,
    /// Print the plan and run its checks without changing anything.
    #[arg(long)]
    dry_run: bool,
    /// Print the plan without changing anything, and exit with code 3 if the cluster differs from
    /// the file.
    #[arg(long, conflicts_with_all = ["dry_run", "yes"])]
    check: bool,
    /// Remove the sources, replicas, sinks and consumers that are not in the file; requires --yes.
    #[arg(long)]
    prune: bool,
    /// Confirm the removals of --prune, and changes that stop the capture of tables.
    #[arg(long)]
    yes: bool,
    /// Let new sources take over replication slots that another installation has used; that
    /// installation will not receive the changes consumed here.
    #[arg(long)]
    take_slot: bool,
    /// Let new sinks use targets that other sinks have written; those sinks must no longer run.
    #[arg(long)]
    take_over: bool,
}

/// Runs `apply`.
pub async fn run(global: &Global, args: ApplyArgs) -> Result<(), Failure> {
    let (name, text) = input::read(&args.file)?;
    let document = Document::parse(&name, &text).map_err(|error| invalid(&error))?;
    let mut clients = Clients::connect(global).await?;
    let context = clients.context().await?;
    let problems = sink_options::problems(&document, &context.sink_kinds);
    document
        .fail_on(problems)
        .map_err(|error| invalid(&error))?;

    let manifest = &document.manifest;
    let snapshot = Snapshot::read(global, &mut clients, &context, Some(manifest)).await?;
    let plan = plan(manifest, &snapshot.cluster, args.prune);
    let mut report = Report::new(global, &plan);
    report.print_plan()?;
    for (id, key) in &plan.unverified {
        let reason = snapshot.uninspected.get(&id.name);
        let reason = reason.map_or("it has no database", String::as_str);
        output::stderr(&format!("! cannot compare {key} of {id}: {reason}\n"));
    }
    let runner = Runner {
        global,
        clients,
        manifest,
        snapshot: &snapshot,
        take_slot: args.take_slot,
        take_over: args.take_over,
    };
    let result = match reject(&document, &plan) {
        Err(failure) if !args.check => Err(failure),
        _ if args.check => fail_on_drift(&plan),
        _ => Box::pin(execute(&args, &plan, runner, &mut report)).await,
    };
    report.finish(&document, result.as_ref().err())?;
    result
}

fn invalid(error: &ConfigError) -> Failure {
    output::stderr(&format!("{error}\n"));
    Failure::silent(2)
}

/// Prints each change that the plan rejects, with its line in the manifest. Fails if there are any.
fn reject(document: &Document, plan: &Plan) -> Result<(), Failure> {
    let problems = plan.rejections.iter().map(|it| {
        let origin = document.origin(&it.id, it.key.as_deref().unwrap_or_default());
        let label = match origin == Origin::Default {
            true => "--prune would remove it",
            false => "declared here",
        };
        Problem::new(&REJECTED, format!("{}: {}", it.id, it.reason))
            .label(label)
            .help(&it.next)
            .at_key(origin)
    });
    document.fail_on(problems.collect()).map_err(|error| {
        output::stderr(&format!("{error}\n\n"));
        let count = plan.rejections.len();
        let text = format!("{count} change(s) cannot be made; nothing was changed");
        Failure::new(7, &REJECTED, text)
    })
}

fn fail_on_drift(plan: &Plan) -> Result<(), Failure> {
    if !plan.steps.is_empty() || !plan.rejections.is_empty() {
        return Err(Failure::new(3, &DRIFT, "the cluster differs from the file"));
    }
    if !plan.unverified.is_empty() {
        let text = "some settings cannot be compared; all others match the file";
        let failure = Failure::new(6, &codes::source::UNREACHABLE, text);
        return Err(failure.next("check the sources with `pgcapture source ls`"));
    }
    Ok(())
}

async fn execute(
    args: &ApplyArgs,
    plan: &Plan,
    mut runner: Runner<'_>,
    report: &mut Report<'_>,
) -> Result<(), Failure> {
    if plan.steps.is_empty() {
        return Ok(());
    }
    let dropping = check_steps(plan, &mut runner, report).await?;
    if args.dry_run {
        return report.print(&match report.count(StepState::Planned) {
            0 => "dry run: nothing was changed\n".to_owned(),
            count => format!(
                "dry run: nothing was changed; {count} step(s) depend on earlier steps and were not \
                 checked\n"
            ),
        });
    }
    let removals = plan.steps.iter().filter(|it| it.action == Action::Remove);
    let removed: Vec<_> = removals.map(|step| &step.id).collect();
    if !removed.is_empty() && !args.yes {
        let names = names(removed.into_iter());
        return Err(Failure::needs_yes(&format!("the plan removes {names}")));
    }
    if !dropping.is_empty() && !args.yes {
        let names = names(dropping.into_iter());
        return Err(Failure::needs_yes(&format!(
            "{names} would stop capturing tables"
        )));
    }
    run_steps(plan, &mut runner, report).await
}

/// Runs the node's checks of all steps that it can check now, and fails if any check failed.
/// Returns the sources that would stop capturing tables.
async fn check_steps<'a>(
    plan: &'a Plan,
    runner: &mut Runner<'_>,
    report: &mut Report<'_>,
) -> Result<Vec<&'a ObjectId>, Failure> {
    let mut dropping = Vec::new();
    for (index, step) in plan.steps.iter().enumerate() {
        let outcome = match runner.check(step).await {
            Ok(Some(outcome)) => outcome,
            Ok(None) => continue,
            // Every further call would fail in the same way, possibly after a timeout.
            Err(failure) if failure.code == codes::node::UNREACHABLE.code => return Err(failure),
            Err(failure) => as_failed_check(failure),
        };
        let state = outcome
            .first_error()
            .map_or(StepState::Checked, |_| StepState::Failed);
        if outcome
            .checks
            .iter()
            .any(|it| it.code == codes::source::TABLES_DROPPED.code)
        {
            dropping.push(&step.id);
        }
        report.record(index, state, outcome)?;
    }
    match report.count(StepState::Failed) {
        0 => Ok(dropping),
        count => Err(Failure {
            exit: 3,
            code: String::new(),
            text: format!("the checks of {count} step(s) failed; nothing was changed"),
            next: "follow the advice of each check, and apply the file again".to_owned(),
        }),
    }
}

fn as_failed_check(failure: Failure) -> Outcome {
    let check = Check {
        severity: Severity::Error.into(),
        code: failure.code,
        text: failure.text,
        next: failure.next,
    };
    Outcome {
        checks: vec![check],
        effects: Vec::new(),
    }
}

/// Runs the steps in order, and stops at the first that fails.
async fn run_steps(
    plan: &Plan,
    runner: &mut Runner<'_>,
    report: &mut Report<'_>,
) -> Result<(), Failure> {
    let total = plan.steps.len();
    for (index, step) in plan.steps.iter().enumerate() {
        let (outcome, failure) = match runner.run(step).await {
            Ok(outcome) => {
                let failure = outcome.first_error().map(|check| Failure {
                    exit: 3,
                    code: check.code.clone(),
                    text: check.text.clone(),
                    next: check.next.clone(),
                });
                (outcome, failure)
            }
            Err(failure) => (Outcome::default(), Some(failure)),
        };
        let Some(failure) = failure else {
            report.record(index, StepState::Applied, outcome)?;
            continue;
        };
        report.record(index, StepState::Failed, outcome)?;
        let applied = match index {
            0 => "no earlier step was applied".to_owned(),
            _ => {
                let names = names(plan.steps.iter().take(index).map(|step| &step.id));
                format!("{index} of {total} steps were applied: {names}")
            }
        };
        return Err(Failure {
            text: format!("cannot {}: {}\n  {applied}", title(step), failure.text),
            next: format!("{}\n  then: apply the file again to continue", failure.next),
            ..failure
        });
    }
    report.print(&format!("applied {total} step(s)\n"))
}
