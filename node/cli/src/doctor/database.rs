//! `pgcapture doctor --url`: checks a database from this process, before any node exists.

use std::time::Duration;

use clap::Args;
use pgcapture_actors::{
    agent::AgentLimits,
    postgres::{Config, Secret, doctor::inspect},
};
use pgcapture_api::doctor::FindingView;
use pgcapture_config::config::{default_publication, default_slot, read_secret};
use pgcapture_engine::{
    cluster::{SecretRef, check_name},
    codes,
    doctor::{checks, facts::SourceSpec, finding::Finding, source},
    excerpt::excerpt,
    tables::pattern::TablePattern,
};

use crate::{Failure, address};

/// PostgreSQL's length limit for slot and publication names.
const NAME_BYTES_MAX: usize = 63;

/// The arguments that describe a source, as `source add` takes them.
#[derive(Args, Debug)]
pub(super) struct DatabaseArgs {
    /// Check this database directly, without a node: postgres://user@host/database.
    ///
    /// As in psql, missing parameters are taken from PGSERVICE, PGHOST and related variables, and
    /// from ~/.pgpass.
    #[arg(long)]
    pub(super) url: Option<String>,
    /// Password reference that this command resolves: env:NAME or file:/path.
    #[arg(long, value_name = "REF", requires = "url")]
    password: Option<String>,
    /// Table patterns to capture (default: public.*, or the tables of the publication if it already
    /// exists).
    #[arg(long, value_delimiter = ',', requires = "url")]
    tables: Vec<String>,
    /// Table patterns to exclude.
    #[arg(long, value_delimiter = ',', requires = "url")]
    exclude: Vec<String>,
    /// Name of the replication slot (default: SOURCE_pgcapture).
    #[arg(long, requires = "url")]
    slot: Option<String>,
    /// Name of the publication (default: pgcapture_SOURCE).
    #[arg(long, requires = "url")]
    publication: Option<String>,
}

pub(super) async fn check(
    args: &DatabaseArgs,
    name: Option<&str>,
    budget: Duration,
    transaction_age: Duration,
) -> Result<Vec<FindingView>, Failure> {
    let config = connection(args)?;
    let spec = SourceSpec {
        transaction_age,
        ..spec(args, name, config.database())?
    };
    let mut findings = source::judge(&spec, &inspect(&config, &spec, budget).await);
    let later = Finding::not_applicable("a node runs this check once the source is added");
    findings.extend([checks::DUMP_SOURCES, checks::TOPIC].map(|it| later.clone().of(it)));
    let subject = format!("source {}", spec.name);
    Ok(findings
        .into_iter()
        .map(|it| FindingView::new(&subject, it))
        .collect())
}

fn connection(args: &DatabaseArgs) -> Result<Config, Failure> {
    // Report an invalid URL with exit code 2. For `doctor`, exit code 3 means that a check has failed.
    let url = address::complete(args.url.as_deref().unwrap_or_default());
    let url = url.map_err(|failure| Failure { exit: 2, ..failure })?;
    let parsed = Config::parse(&url);
    let mut config =
        parsed.map_err(|error| Failure::new(2, error.error_code(), error.to_string()))?;
    if let Some(reference) = config.key_password_reference().cloned() {
        config = config.with_key_password(secret(&reference)?);
    }
    if let Some(text) = &args.password {
        let reference = text.parse::<SecretRef>();
        let reference =
            reference.map_err(|error| Failure::usage(format!("--password: {error}")))?;
        config = config.with_password(secret(&reference)?);
    }
    Ok(config)
}

fn secret(reference: &SecretRef) -> Result<Secret, Failure> {
    let read = read_secret(reference).map(Secret::new);
    read.map_err(|error| Failure {
        exit: 2,
        ..Failure::cannot_start(&error, Some(&codes::config::SECRET))
    })
}

fn spec(args: &DatabaseArgs, name: Option<&str>, database: &str) -> Result<SourceSpec, Failure> {
    // The name appears in suggested commands, so it must be safe in a shell.
    let default = check_name("source", database).map_or("source", |()| database);
    let name = name.unwrap_or(default);
    check_name("source", &excerpt(name)).map_err(|error| Failure::usage(error.to_string()))?;
    for pattern in args.tables.iter().chain(&args.exclude) {
        TablePattern::parse(pattern).map_err(|error| Failure::usage(error.to_string()))?;
    }
    let slot = args.slot.clone().unwrap_or_else(|| default_slot(name));
    let is_plain = |it: u8| it.is_ascii_lowercase() || it.is_ascii_digit() || it == b'_';
    if !(1..=NAME_BYTES_MAX).contains(&slot.len()) || !slot.bytes().all(is_plain) {
        return Err(Failure::usage(format!(
            "--slot must have 1 to {NAME_BYTES_MAX} characters from a-z, 0-9 and \"_\""
        )));
    }
    let publication = args
        .publication
        .clone()
        .unwrap_or_else(|| default_publication(name));
    if !(1..=NAME_BYTES_MAX).contains(&publication.len()) {
        return Err(Failure::usage(format!(
            "--publication must have 1 to {NAME_BYTES_MAX} bytes"
        )));
    }
    Ok(SourceSpec {
        name: name.to_owned(),
        slot,
        publication,
        tables: args.tables.clone(),
        exclude: args.exclude.clone(),
        row_bytes_max: AgentLimits::default().row_bytes_max as u64,
        ..SourceSpec::default()
    })
}
