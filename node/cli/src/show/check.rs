//! Output of a node's preflight checks, in human-readable and machine-readable form.

use pgcapture_api::check::CheckView;
use pgcapture_config::check::CheckSeverity;
use pgcapture_proto::admin::v1::Check;

use crate::{
    Failure, Global,
    show::{output, plain::plain},
};

/// Results of the checks that run before an operation.
#[derive(Clone, Debug)]
pub(crate) struct Checks(Vec<CheckView>);

impl From<Vec<Check>> for Checks {
    fn from(reported: Vec<Check>) -> Self {
        Self(reported.into_iter().map(CheckView::from).collect())
    }
}

impl Checks {
    fn count(&self, verdict: CheckSeverity) -> usize {
        let checks = self.0.iter();
        checks.filter(|check| check.severity == verdict).count()
    }

    /// Human-readable form: a line of totals, then the checks that need attention.
    pub(crate) fn lines(&self) -> String {
        let mut out = format!(
            "checks: {} passed, {} warnings, {} errors\n",
            self.count(CheckSeverity::Ok) + self.count(CheckSeverity::Note),
            self.count(CheckSeverity::Warning),
            self.count(CheckSeverity::Error)
        );
        for check in &self.0 {
            let sign = match check.severity {
                CheckSeverity::Ok => continue,
                CheckSeverity::Note => "i",
                CheckSeverity::Warning => "!",
                CheckSeverity::Error => "✗",
            };
            out.push_str(&format!(" {sign} {} {}\n", check.code, plain(&check.text)));
            if !check.next.is_empty() {
                out.push_str(&format!("   next: {}\n", plain(&check.next)));
            }
        }
        out
    }

    /// Machine-readable form.
    pub(crate) fn views(&self) -> Vec<CheckView> {
        self.0.clone()
    }

    /// Prints the checks, as data in a dry run and to stderr otherwise. Fails if any check failed.
    pub(crate) fn report(&self, global: &Global, dry_run: bool) -> Result<(), Failure> {
        output::plan(global, dry_run, &self.0, &self.lines())?;
        self.fail_on_errors()
    }

    /// Fails with exit code 3 if any check failed.
    pub(crate) fn fail_on_errors(&self) -> Result<(), Failure> {
        let errors = self.count(CheckSeverity::Error);
        if errors == 0 {
            return Ok(());
        }
        Err(Failure {
            exit: 3,
            code: String::new(),
            text: format!("{errors} check(s) failed; nothing was changed"),
            next: "follow the steps above and run the command again".to_owned(),
        })
    }
}
