//! Checks a sink's options against its source and its target, without changing anything.

use std::time::Duration;

use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    cluster::{OPTION_VALUE_BYTES_MAX, Options, Source},
    codes::{self, dump_source::NOT_IN_WAL, sink},
    dump::TableName,
    excerpt::short_list,
    sink::{
        allow::redacted,
        error::SinkError,
        former_rules::{Removal, SourceNames},
        rules::Rules,
        settings::Settings,
    },
    tables::pattern::TablePattern,
};
use pgcapture_sinks::definition::Definition;
use tokio::time::timeout;

use super::{
    catalog::{self, Catalog},
    services::Services,
    spec::StoredSink,
};
use crate::sources::SourceError;

/// Maximum time for checking the targets. A forwarded command times out after 30 seconds.
const TARGET_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of tables that one check names.
const NAMED_MAX: usize = 10;

#[derive(Debug, Default)]
pub(super) struct Checked {
    pub(super) checks: Vec<Check>,
    /// `None` if the options do not parse.
    pub(super) settings: Option<Settings>,
    /// The source's tables and columns, if they could be read.
    pub(super) names: Option<SourceNames>,
}

impl Checked {
    pub(super) fn has_errors(&self) -> bool {
        self.checks.iter().any(Check::is_error)
    }

    /// Turns the warnings into errors that would make every attempt at a dump fail.
    pub(super) fn require_dumpable(&mut self) {
        let fatal = self.checks.iter_mut();
        let fatal = fatal.filter(|check| check.code == NOT_IN_WAL.code);
        fatal.for_each(|check| check.severity = CheckSeverity::Error);
    }
}

pub(super) fn finding(severity: CheckSeverity, error: &SourceError) -> Check {
    Check::with_code(severity, error.error_code(), error.to_string()).next(error.next())
}

fn failed(error: impl Into<SourceError>) -> Check {
    finding(CheckSeverity::Error, &error.into())
}

fn warning(text: impl Into<String>) -> Check {
    Check {
        severity: CheckSeverity::Warning,
        ..Check::passed(text)
    }
}

/// Runs the checks for the sink `stored`, with `options` in place of its current user options.
pub(super) async fn check(services: &Services, stored: &StoredSink, options: &Options) -> Checked {
    let mut checked = Checked::default();
    let parsed = stored.parse(options, &services.state());
    let definition = match parsed.and_then(|it| check_lengths(options).map(|()| it)) {
        Ok(definition) => definition,
        Err(error) => {
            checked.checks.push(failed(error));
            return checked;
        }
    };
    let (source, rules) = (&stored.source, &definition.settings.rules);
    let mut catalog = Catalog::default();
    if source.has_database() {
        match catalog::read(&services.sources, source, |it| rules.selects(it)).await {
            Ok(read) => {
                checked.checks.extend(check_source(source, rules, &read));
                checked.names = Some(SourceNames {
                    captured: read.captured.clone(),
                    schemas: read.schemas.clone(),
                    read_at: read.read_at,
                });
                catalog = read;
            }
            Err(error) => checked.checks.push(failed(error)),
        }
    } else {
        checked.checks.push(warning(format!(
            "source {} has no database in this cluster: the names in the rules cannot be checked, \
             columns are known only from the rows, and the sink cannot resync",
            source.name
        )));
    }
    checked
        .checks
        .extend(check_target(services, &definition, catalog).await);
    checked.settings = Some(definition.settings);
    checked
}

pub(super) fn describe_removal(removal: &Removal) -> Vec<Check> {
    let mut checks = Vec::new();
    if !removal.retained.is_empty() {
        let text = format!(
            "these removed rules still apply to pending changes: {}",
            removal.retained.join("; ")
        );
        checks.push(Check {
            severity: CheckSeverity::Note,
            ..Check::passed(text)
        });
    }
    if !removal.forgotten.is_empty() {
        let text = format!(
            "the sink cannot retain these removed rules: {}",
            removal.forgotten.join("; ")
        );
        checks.push(warning(text).next("add them again if pending changes still have these names"));
    }
    checks
}

fn check_lengths(options: &Options) -> Result<(), SinkError> {
    let too_long = options
        .iter()
        .find(|(_, value)| value.len() > OPTION_VALUE_BYTES_MAX);
    too_long.map_or(Ok(()), |(name, _)| {
        let reason = format!("it is longer than {OPTION_VALUE_BYTES_MAX} bytes");
        Err(SinkError::option(name, reason))
    })
}

async fn check_target(
    services: &Services,
    definition: &Definition,
    catalog: Catalog,
) -> Vec<Check> {
    let (access, to) = (services.access(), redacted(&definition.settings.to));
    let check = Box::pin(definition.check(&access, &catalog.schemas, catalog.types));
    let result = timeout(TARGET_TIMEOUT, check).await.unwrap_or_else(|_| {
        let message = format!("the check of {to} took longer than {TARGET_TIMEOUT:?}");
        Err(SinkError::new(&sink::UNAVAILABLE, message))
    });
    match result {
        Ok(warnings) => {
            let passed = Check::passed(format!(
                "the {} target {to} passed its checks",
                definition.kind.name
            ));
            [passed]
                .into_iter()
                .chain(warnings.into_iter().map(warning))
                .collect()
        }
        Err(error) => vec![failed(explain_generated(error, &catalog.unpublished))],
    }
}

/// Adds the reason if a rule's column is missing only because it is generated.
fn explain_generated(mut error: SinkError, unpublished: &[(TableName, String)]) -> SinkError {
    let is_named = |(table, column): &(TableName, String)| {
        let missing = format!("{table}: the table has no column \"{column}\"");
        error.message.ends_with(&missing)
    };
    if unpublished.iter().any(is_named) {
        error.message +=
            " in the stream, because the source does not publish this generated column";
    }
    error
}

fn check_source(source: &Source, rules: &Rules, catalog: &Catalog) -> Vec<Check> {
    let (name, captured) = (&source.name, &catalog.captured);
    let list = format!("list the captured tables: pgcapture source show {name}");
    let mut checks = vec![
        match captured.iter().filter(|it| rules.selects(it)).count() {
            0 => warning(format!(
                "the sink selects no table that source {name} captures now"
            ))
            .next(&list),
            count => Check::passed(format!(
                "the sink selects {count} of the {} tables that source {name} captures",
                captured.len()
            )),
        },
    ];
    // A rule for a literal name that matches no table is an error: a typo would leave a column unmasked.
    let rule_patterns = rules
        .patterns()
        .map(|pattern| (pattern, is_literal(pattern)));
    let exclusions = rules.exclude_tables.iter().map(|pattern| (pattern, false));
    for (pattern, is_error) in rule_patterns.chain(exclusions) {
        let severity = match is_error {
            true => CheckSeverity::Error,
            false => CheckSeverity::Warning,
        };
        let text = format!("\"{pattern}\" matches no table that source {name} captures");
        let next = match is_error {
            true => format!(
                "for a table's former or future name, write the schema as *; otherwise {list}"
            ),
            false => list.clone(),
        };
        let check = Check::with_code(severity, &sink::INVALID_OPTION, text).next(next);
        let matches = |table: &TableName| pattern.matches(&table.schema, &table.table);
        if !captured.iter().any(matches) && !checks.contains(&check) {
            checks.push(check);
        }
    }
    checks.extend(stream_warnings(source, rules, catalog));
    checks
}

/// Warns of changes that the source's stream does not give to the sink.
fn stream_warnings(source: &Source, rules: &Rules, catalog: &Catalog) -> Vec<Check> {
    let (name, mut checks) = (&source.name, Vec::new());
    if !catalog.omitted_operations.is_empty() {
        let operations = catalog.omitted_operations.join(", ");
        let text = format!(
            "the publication of source {name} omits {operations}, so the target will differ from the source"
        );
        let check = Check::with_code(
            CheckSeverity::Warning,
            &codes::source::PUBLICATION_PARTIAL,
            text,
        );
        checks.push(check.next(
            "if that is not intended, publish all operations; `doctor` prints the statement",
        ));
    }
    if !catalog.unlogged.is_empty() {
        let text = format!(
            "these partitions are unlogged, so neither changes nor a dump can deliver their rows: {}",
            short_list(&catalog.unlogged, NAMED_MAX, ", ")
        );
        let next = format!(
            "run ALTER TABLE … SET LOGGED on them; to exclude them instead, see: pgcapture source show {name}"
        );
        checks.push(Check::with_code(CheckSeverity::Warning, &NOT_IN_WAL, text).next(next));
    }
    if !catalog.records_schemas {
        let mut text = format!(
            "source {name} does not capture DDL with event triggers, so the sink notices a schema \
             change only at the table's next row"
        );
        if rules.restrictions().next().is_some() {
            text += ", and a rename can expose the values that its rules hide";
        }
        let next = format!("pgcapture source ddl install {name}");
        let check = Check::with_code(CheckSeverity::Warning, &codes::source::DDL_MISSING, text);
        checks.push(check.next(next));
    }
    if catalog.is_pglogical {
        let text = format!(
            "source {name} uses pglogical, so the sink is not notified that a new or replaced table or partition has rows"
        );
        checks.push(Check::with_code(
            CheckSeverity::Warning,
            &codes::source::PGLOGICAL_LATE,
            text,
        ));
    }
    if source.paused {
        let text = format!("source {name} is paused, so the sink gets no new changes");
        checks.push(warning(text).next(format!("pgcapture source resume {name}")));
    }
    checks
}

/// Returns whether a pattern has no wildcard.
fn is_literal(pattern: &TablePattern) -> bool {
    let mut names = pattern.names();
    names.any(|(schema, _)| schema.is_some() || !pattern.to_string().contains('*'))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sinks::spec::fixtures::{state, stored};

    fn severities(options: &[(&str, &str)], records_schemas: bool) -> Vec<&'static str> {
        let sink = stored(&state(options));
        let rules = Settings::parse(&sink.user_options()).unwrap().rules;
        let (schema, table) = ("public".to_owned(), "users".to_owned());
        let catalog = Catalog {
            captured: vec![TableName { schema, table }],
            records_schemas,
            ..Catalog::default()
        };
        let checks = check_source(&sink.source, &rules, &catalog);
        checks.iter().map(|it| it.severity.as_str()).collect()
    }

    #[test]
    fn a_name_that_matches_no_table_is_an_error_and_a_wildcard_is_a_warning() {
        for (option, wanted) in [
            (("mask", "public.users.a=null"), &["ok"][..]),
            (
                ("mask", "public.user.a=null, public.user.b=null"),
                &["ok", "error"],
            ),
            (("mask", "*.user.a=null"), &["ok", "warning"]),
            (("filter", "user: a > 1"), &["ok", "error"]),
            (("tables", "audit.*"), &["warning", "warning"]),
            (("exclude_tables", "public.user"), &["ok", "warning"]),
        ] {
            assert_eq!(severities(&[option], true), wanted, "{option:?}");
        }
        assert_eq!(severities(&[], false), ["ok", "warning"]);
    }
}
