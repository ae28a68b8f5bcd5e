//! The output of `pgcapture apply`: lines while it runs, or one JSON value at the end.

use std::io;

use pgcapture_api::{
    check::CheckView,
    diagnostic::DiagnosticView,
    manifest::{
        ApplyView, ChangeView, RejectionView, StepState, StepView, UnlistedView, UnverifiedView,
    },
};
use pgcapture_engine::{
    excerpt::short_list,
    manifest::{
        object::{ObjectId, Value},
        plan::{Action, Change, Plan, Step},
    },
};
use pgcapture_proto::admin::v1::check::Severity;

use super::{document::Document, keys, literal, steps::Outcome};
use crate::{
    Failure, Global,
    show::{check::Checks, output, plain::plain},
};

/// Maximum number of objects that a one-line message names.
const NAMED_MAX: usize = 10;

#[derive(Debug)]
pub(super) struct Report<'a> {
    global: &'a Global,
    plan: &'a Plan,
    /// One result for each step of the plan, in the same order.
    results: Vec<(StepState, Outcome)>,
}

const fn verb(action: Action) -> &'static str {
    match action {
        Action::Create => "create",
        Action::Update => "update",
        Action::Remove => "remove",
    }
}

pub(super) fn title(step: &Step) -> String {
    format!("{} {}", verb(step.action), plain(&step.id.to_string()))
}

pub(super) fn names<'a>(ids: impl ExactSizeIterator<Item = &'a ObjectId>) -> String {
    plain(&short_list(ids, NAMED_MAX, ", ")).into_owned()
}

fn ordered(step: &Step) -> Vec<&Change> {
    let mut changes: Vec<_> = step.changes.iter().collect();
    changes.sort_by_key(|change| keys::rank(step.id.kind, &change.key));
    changes
}

fn printable(step: &Step, change: &Change) -> [Option<Value>; 2] {
    let printable = |value: &Value| literal::printable(step.id.kind, &change.key, value);
    [&change.from, &change.to].map(|value| value.as_ref().map(printable))
}

fn step_lines(step: &Step) -> String {
    let sign = match step.action {
        Action::Create => '+',
        Action::Update => '~',
        Action::Remove => '-',
    };
    let mut out = format!("{sign} {}\n", title(step));
    for change in ordered(step) {
        let [from, to] = printable(step, change)
            .map(|value| value.as_ref().map_or("(unset)".to_owned(), literal::value));
        let key = plain(&change.key);
        out.push_str(&match step.action {
            Action::Update if from == to => format!("    {key} = {to} (another query)\n"),
            Action::Update => format!("    {key} = {from} -> {to}\n"),
            Action::Create | Action::Remove => format!("    {key} = {to}\n"),
        });
    }
    out
}

fn outcome_lines(outcome: &Outcome) -> String {
    let mut out = output::bullets(&outcome.effects);
    if outcome
        .checks
        .iter()
        .any(|it| it.severity() != Severity::Ok)
    {
        let lines = Checks::from(outcome.checks.clone()).lines();
        out.extend(lines.lines().map(|line| format!("  {line}\n")));
    }
    out
}

impl<'a> Report<'a> {
    pub(super) fn new(global: &'a Global, plan: &'a Plan) -> Self {
        let planned = |_| (StepState::Planned, Outcome::default());
        Self {
            global,
            plan,
            results: plan.steps.iter().map(planned).collect(),
        }
    }

    /// Prints text for people. A closed pipe does not stop the command between two steps.
    pub(super) fn print(&self, text: &str) -> Result<(), Failure> {
        if !self.global.output.is_human_readable() {
            return Ok(());
        }
        ignore_closed_pipe(output::data(text))
    }

    pub(super) fn print_plan(&self) -> Result<(), Failure> {
        let Plan {
            steps,
            rejections,
            unlisted,
            ..
        } = self.plan;
        let mut out: String = steps.iter().map(step_lines).collect();
        if !unlisted.is_empty() {
            let names = names(unlisted.iter());
            out.push_str(&format!("not in the file, and left unchanged: {names}\n"));
        }
        let count = |action| steps.iter().filter(|step| step.action == action).count();
        let [create, update, remove] = [Action::Create, Action::Update, Action::Remove].map(count);
        if !steps.is_empty() {
            out.push_str(&format!(
                "plan: {create} to create, {update} to update, {remove} to remove\n"
            ));
        } else if rejections.is_empty() {
            out.push_str("nothing to change\n");
        }
        self.print(&out)
    }

    /// Records and prints the result of the step at `index`. Details that were already printed are not repeated.
    pub(super) fn record(
        &mut self,
        index: usize,
        state: StepState,
        mut outcome: Outcome,
    ) -> Result<(), Failure> {
        let Some((step, result)) = self.plan.steps.get(index).zip(self.results.get_mut(index))
        else {
            return Ok(());
        };
        if outcome.checks.is_empty() {
            outcome.checks.clone_from(&result.1.checks);
        }
        let mut details = outcome_lines(&outcome);
        if details == outcome_lines(&result.1) {
            details.clear();
        }
        *result = (state, outcome);
        let title = title(step);
        self.print(&match state {
            StepState::Planned | StepState::Checked if details.is_empty() => details,
            StepState::Planned | StepState::Checked => format!("{title}:\n{details}"),
            StepState::Applied => format!("done: {title}\n{details}"),
            StepState::Failed => format!("failed: {title}\n{details}"),
        })
    }

    pub(super) fn count(&self, state: StepState) -> usize {
        self.results.iter().filter(|it| it.0 == state).count()
    }

    /// Prints the machine-readable form, if that was requested.
    pub(super) fn finish(
        &self,
        document: &Document,
        failure: Option<&Failure>,
    ) -> Result<(), Failure> {
        if self.global.output.is_human_readable() {
            return Ok(());
        }
        let plan = self.plan;
        let steps = plan.steps.iter().zip(&self.results);
        let steps = steps.map(|(step, (state, outcome))| {
            let changes = ordered(step).into_iter().map(|change| {
                let [from, to] = printable(step, change);
                let key = change.key.clone();
                ChangeView { key, from, to }
            });
            let checks = outcome.checks.iter().cloned().map(CheckView::from);
            StepView {
                action: verb(step.action),
                kind: step.id.kind.as_str(),
                name: step.id.name.clone(),
                state: *state,
                changes: changes.collect(),
                checks: checks.collect(),
                effects: outcome.effects.clone(),
            }
        });
        let rejections = plan.rejections.iter().map(|it| RejectionView {
            kind: it.id.kind.as_str(),
            name: it.id.name.clone(),
            key: it.key.clone(),
            line: document.line(&it.id, it.key.as_deref().unwrap_or_default()),
            text: it.reason.clone(),
            next: it.next.clone(),
        });
        let unlisted = plan.unlisted.iter().map(|id| UnlistedView {
            kind: id.kind.as_str(),
            name: id.name.clone(),
        });
        let unverified = plan.unverified.iter().map(|(id, key)| UnverifiedView {
            kind: id.kind.as_str(),
            name: id.name.clone(),
            key,
        });
        let view = ApplyView {
            differs: !plan.steps.is_empty() || !plan.rejections.is_empty(),
            applied: self.count(StepState::Applied),
            steps: steps.collect(),
            rejections: rejections.collect(),
            unlisted: unlisted.collect(),
            unverified: unverified.collect(),
            error: failure.map(|it| DiagnosticView {
                code: it.code.clone(),
                text: it.text.clone(),
                next: it.next.clone(),
            }),
        };
        ignore_closed_pipe(output::value(self.global, &view))
    }
}

fn ignore_closed_pipe(written: io::Result<()>) -> Result<(), Failure> {
    match written {
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
        written => Ok(written?),
    }
}
