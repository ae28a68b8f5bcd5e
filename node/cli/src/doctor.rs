//! `pgcapture doctor`: checks a database directly, or a cluster through one of its nodes.

mod bundle;
mod cluster;
mod database;

use std::{path::PathBuf, time::Duration};

use clap::Args;
use pgcapture_api::doctor::{FindingView, ReportView, bundle::Bundle};
use pgcapture_config::units::Span;
use pgcapture_engine::{
    doctor::{
        checks::{self, Check},
        source::TRANSACTION_AGE,
    },
    excerpt::excerpt,
};

use self::{bundle::BundleFile, cluster::Request, database::DatabaseArgs};
use crate::{
    Failure, Format, Global,
    interrupt::until_interrupted,
    show::{doctor as show, output},
};

/// Arguments of `doctor`.
#[derive(Args, Debug)]
pub struct DoctorArgs {
    /// Source to check (default: all sources). With --url, the name that the source will have
    /// (default: the name of the database).
    source: Option<String>,
    #[command(flatten)]
    database: DatabaseArgs,
    /// Report only these checks, by ID or name, such as D12,slot.
    #[arg(long, value_delimiter = ',', value_name = "CHECKS", value_parser = check)]
    only: Vec<Check>,
    /// Do not report these checks.
    #[arg(long, value_delimiter = ',', value_name = "CHECKS", value_parser = check)]
    ignore: Vec<Check>,
    /// Report write transactions that are open for longer than this.
    #[arg(long, value_name = "TIME", default_value_t = Span(TRANSACTION_AGE))]
    transaction_age: Span,
    /// Print the SQL of the fixes as a script for psql, instead of the report. Nothing is run.
    #[arg(long)]
    fix_sql: bool,
    /// Also write a support bundle, without secrets and row values, to this new JSON file.
    #[arg(long, value_name = "FILE")]
    bundle: Option<PathBuf>,
}

fn check(text: &str) -> Result<Check, String> {
    checks::find(text.trim()).ok_or_else(|| {
        let names: Vec<_> = checks::ALL.iter().map(|it| it.name).collect();
        let last = checks::ALL.last().map_or("", |it| it.id);
        format!(
            "use an ID from D01 to {last}, or one of: {}",
            names.join(", ")
        )
    })
}

impl DoctorArgs {
    /// Whether `--only` and `--ignore` select the check `id`. The ID is a string, because a newer node may
    /// report checks that this release does not know.
    fn selects(&self, id: &str) -> bool {
        let has = |checks: &[Check]| checks.iter().any(|it| it.id == id);
        (self.only.is_empty() || has(&self.only)) && !has(&self.ignore)
    }
}

pub(super) async fn run(global: &Global, args: DoctorArgs) -> Result<(), Failure> {
    until_interrupted(Box::pin(diagnose(global, args))).await
}

async fn diagnose(global: &Global, args: DoctorArgs) -> Result<(), Failure> {
    if args.fix_sql && !global.output.is_human_readable() {
        let failure = Failure::usage("--fix-sql prints SQL, not another output format");
        return Err(failure.next("omit --fix-sql; with -o json, each finding has the field sql"));
    }
    let file = args
        .bundle
        .as_deref()
        .map(BundleFile::prepare)
        .transpose()?;
    let mut bundle = file.as_ref().map(|_| Bundle::new(jiff::Timestamp::now()));
    let mut findings = gather(global, &args, bundle.as_mut()).await?;
    findings.retain(|it| args.selects(&it.check));
    if findings.is_empty() {
        let failure = Failure::usage("none of the selected checks applies");
        return Err(
            failure.next("check --only and --ignore; the checks of nodes do not run with --url")
        );
    }
    let report = ReportView::new(findings);
    if let Some((file, mut bundle)) = file.zip(bundle) {
        bundle.set_checks(report.clone());
        file.write(global, &bundle)?;
    }
    if args.fix_sql {
        output::data(&show::fix_script(&report)?)?;
        if report.findings.iter().all(|it| it.sql.is_empty()) {
            let text = "no finding has a fix in SQL, so the script has no statement\n";
            output::notice(global, text);
        }
    } else if global.output.is_human_readable() {
        output::data(&show::text(&report, global.output == Format::Wide))?;
    } else if global.output == Format::Ndjson {
        output::value(global, &report.findings)?;
    } else {
        output::value(global, &report)?;
    }
    show::verdict(&report, args.fix_sql)
}

async fn gather(
    global: &Global,
    args: &DoctorArgs,
    bundle: Option<&mut Bundle>,
) -> Result<Vec<FindingView>, Failure> {
    let source = args.source.as_deref();
    if let Some(name) = source.filter(|name| name.contains("://") || name.contains('=')) {
        // The argument may contain a password, so only its start is shown.
        let start = name.split([':', '=']).next().unwrap_or_default();
        let text = format!(
            "\"{}…\" is a connection string, not a source's name",
            excerpt(start)
        );
        return Err(Failure::usage(text).next("pass it with --url"));
    }
    // Send at least 1 ms, because the node replaces zero with its default.
    let transaction_age = args.transaction_age.0.max(Duration::from_millis(1));
    if args.database.url.is_some() {
        return database::check(&args.database, source, global.timeout.0, transaction_age).await;
    }
    let is_selected = |scope| checks::in_scope(scope).any(|it| args.selects(it.id));
    let request = Request {
        source,
        transaction_age,
        checks_sources: is_selected(checks::Scope::Source),
    };
    cluster::check(global, &request, bundle).await
}
