//! Preflight checks of the tables that a new source would capture.

use pgcapture_actors::postgres::catalog::pglogical;
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    cluster::Source,
    codes::{node, source},
    dump::TableName,
    excerpt::short_list,
    tables::{
        coverage::{
            Captured, Coverage, Missing, MissingReason, OWN_SCHEMA, Publication, Split,
            SplitReason, quote_ident, sql_name,
        },
        pattern::TablePattern,
        watch::Partial,
    },
};

use super::{ALL_TABLES, Definition, SourcePlan};

/// Maximum number of tables listed individually for one finding. The rest are only counted.
const LISTED_TABLES_MAX: usize = 20;

impl SourcePlan {
    /// Rejects invalid patterns. An invalid pattern would match nothing, so an exclusion would
    /// silently have no effect.
    pub(super) fn reject_invalid_patterns(&mut self, definition: &Definition) {
        for text in definition.tables.iter().chain(&definition.exclude) {
            if let Err(error) = TablePattern::parse(text) {
                self.fail(&node::BAD_REQUEST, error.to_string());
            }
        }
    }

    /// Reports which tables will be captured and which will not. `role` is the source's login role.
    pub(in crate::sources) fn check_tables(
        &mut self,
        found: &Coverage,
        publication: Option<&Publication>,
        role: &str,
    ) {
        let captured = found.captured.iter().map(|captured| &captured.table);
        let tables = captured.chain(found.publishable());
        // Hide the DDL log table, which the user did not request.
        let tables = tables.filter(|table| table.schema != OWN_SCHEMA);
        self.tables = tables.map(sql_name).collect();
        self.tables.sort();
        if self.tables.is_empty() && self.patterns.is_empty() {
            let text = "the publication has no tables yet".to_owned();
            self.warn(&node::BAD_REQUEST, text);
        } else if self.tables.is_empty() && self.patterns == [ALL_TABLES] {
            let text =
                "no table can be captured yet; tables created later are captured automatically";
            self.warn(&node::BAD_REQUEST, text.to_owned());
        } else if self.tables.is_empty() {
            let text = if found.missing.is_empty() {
                "no table matches the patterns"
            } else {
                "no table matches the patterns and can be captured"
            };
            self.fail(&node::BAD_REQUEST, text);
        } else {
            self.passed(format!("{} table(s) match", self.tables.len()));
        }
        for pattern in &found.unmatched {
            let text = format!("pattern \"{pattern}\" matches no table");
            self.warn(&node::BAD_REQUEST, text);
        }
        self.report_missing(&found.missing, role);
        self.report_each(&found.split, split);
        if let Some(publication) = publication {
            self.report_published(found, publication);
        }
    }

    /// Reports the tables that a change removes from the publication.
    pub(in crate::sources) fn warn_of_dropped(&mut self, tables: &[TableName]) {
        if tables.is_empty() {
            return;
        }
        let names: Vec<_> = tables.iter().map(sql_name).collect();
        let (count, names) = (names.len(), name_list(&names));
        let text = format!("this stops the capture of {count} table(s): {names}");
        self.warn(&source::TABLES_DROPPED, text);
    }

    /// Warns of tables that already had rows when they were added to a pglogical replication set. The agent does not
    /// see these additions, so it cannot warn.
    pub(in crate::sources) fn warn_of_late_tables(
        &mut self,
        source: &Source,
        mirrored: &pglogical::Mirrored,
    ) {
        if !mirrored.incomplete.is_empty() {
            let text = format!(
                "the stream lacks the earlier rows of {}",
                name_list(&mirrored.incomplete)
            );
            tracing::warn!(
                source = source.name,
                code = source::PGLOGICAL_LATE.code,
                "{text}"
            );
            self.warn(&source::PGLOGICAL_LATE, text);
        }
    }

    fn report_each<T>(&mut self, all: &[T], check: impl Fn(&T) -> Check) {
        self.checks
            .extend(all.iter().take(LISTED_TABLES_MAX).map(check));
        let more = all.len().saturating_sub(LISTED_TABLES_MAX);
        if more > 0 {
            let text = format!("the same applies to {more} more table(s)");
            self.warn(&source::IDENTITY_MISSING, text);
        }
    }

    fn report_missing(&mut self, missing: &[Missing], role: &str) {
        let (mut silent, mut owned, mut left_out) = (Vec::new(), Vec::new(), Vec::new());
        let mut partitions = Vec::new();
        for each in missing {
            match &each.reason {
                MissingReason::NotPublished => {}
                MissingReason::Unlogged | MissingReason::Foreign => {
                    silent.push(sql_name(&each.table));
                }
                MissingReason::UnloggedPartition => partitions.push(sql_name(&each.table)),
                MissingReason::OtherOwner(owner) => owned.push((each, owner)),
                MissingReason::NoIdentity
                | MissingReason::HidesGenerated
                | MissingReason::NoPartition => left_out.push(each),
            }
        }
        if !partitions.is_empty() {
            let text = format!(
                "the changes of unlogged partitions are not captured: {}",
                name_list(&partitions)
            );
            self.warn(&source::TABLES_MISSING, text);
        }
        if !silent.is_empty() {
            // Not a warning, because users rarely expect changes from these tables.
            self.passed(format!(
                "{} unlogged or foreign table(s) match, but their changes cannot be captured: {}",
                silent.len(),
                name_list(&silent)
            ));
        }
        self.report_each(&left_out, |missing| {
            Check::with_code(
                CheckSeverity::Warning,
                &source::IDENTITY_MISSING,
                format!("{} is skipped: {}", sql_name(&missing.table), missing.reason),
            )
            .next(match &missing.help {
                Some(statement) => format!("{statement} then run the same command again"),
                None => {
                    "add a primary key that includes no generated column, then run the same command again"
                        .to_owned()
                }
            })
        });
        if let Some((first, owner)) = owned.first() {
            let names: Vec<_> = owned
                .iter()
                .map(|(each, _)| sql_name(&each.table))
                .collect();
            let text = format!(
                "{} table(s) are owned by another role, and only the owner can publish them: {}",
                names.len(),
                name_list(&names)
            );
            let (owner, role) = (quote_ident(owner), quote_ident(role));
            // pgcapture's own table belongs to a superuser, whose rights this role must not get.
            let next = match first.table.schema == "pgcapture" {
                true => format!(
                    "remove the source and add it again with the new publication; that prints the one \
                     statement that {owner} must run"
                ),
                false => format!(
                    "GRANT {owner} TO {role}; as a superuser, or run the printed SQL as the owner, or leave \
                     the table(s) out with --exclude"
                ),
            };
            let check =
                Check::with_code(CheckSeverity::Error, &source::PRIVILEGE_MISSING, text).next(next);
            self.checks.push(check);
        }
    }

    /// Reports the consequences of using an existing publication that pgcapture did not create.
    fn report_published(&mut self, found: &Coverage, publication: &Publication) {
        for captured in &found.captured {
            self.report_missing_identity(captured, publication);
        }
        self.report_omitted_operations(publication);
        let by_partition = found.captured.iter().filter(|it| it.label.is_none());
        let by_partition: Vec<_> = by_partition.map(|it| sql_name(&it.table)).collect();
        if !by_partition.is_empty() {
            let name = quote_ident(&publication.name);
            let text = format!(
                "rows of {} are delivered under their partitions' names, as the publication specifies",
                name_list(&by_partition)
            );
            let next = format!(
                "ALTER PUBLICATION {name} SET (publish_via_partition_root = true); makes them \
                 use the partitioned table's name"
            );
            let check =
                Check::with_code(CheckSeverity::Warning, &node::BAD_REQUEST, text).next(next);
            self.checks.push(check);
        }
        if !found.unrequested.is_empty() {
            let names: Vec<_> = found.unrequested.iter().map(sql_name).collect();
            let text = format!(
                "the publication includes {} table(s) that were not requested, and their changes are also \
                 delivered: {}",
                names.len(),
                name_list(&names)
            );
            let check = Check::with_code(CheckSeverity::Warning, &node::BAD_REQUEST, text)
                .next("no action needed, or remove these tables from the publication");
            self.checks.push(check);
        }
    }

    fn report_omitted_operations(&mut self, publication: &Publication) {
        let partial = Partial {
            operations: publication.omitted_operations(),
            filtered: Vec::new(),
        };
        if partial.is_whole() {
            return;
        }
        let (name, operations) = (&publication.name, partial.operations.join(", "));
        let text = format!("the existing publication {name} omits {operations}");
        let next = format!(
            "if that is not intended, make sure that each table has a replica identity, then run: {}",
            partial.fix_sql(name)
        );
        let check = Check::with_code(CheckSeverity::Warning, &source::PUBLICATION_PARTIAL, text);
        self.checks.push(check.next(next));
    }

    /// Reports published tables without a usable replica identity.
    ///
    /// This is an error for a table published by name, because its changes are clearly wanted. It
    /// is a warning for a table included with all others, which may be insert-only.
    fn report_missing_identity(&mut self, captured: &Captured, publication: &Publication) {
        let is_named = !publication.all_tables && publication.schemas.is_empty();
        for (table, help) in captured.write_blocked.iter().take(LISTED_TABLES_MAX) {
            let severity = match is_named && *table == captured.table {
                true => CheckSeverity::Error,
                false => CheckSeverity::Warning,
            };
            let text = format!(
                "UPDATE and DELETE fail on {}: it is published and has no usable replica identity",
                sql_name(table)
            );
            let next = help.clone().unwrap_or_default();
            let check = Check::with_code(severity, &source::IDENTITY_MISSING, text).next(next);
            self.checks.push(check);
        }
    }
}

fn split(split: &Split) -> Check {
    let (problem, next) = match split.reason {
        SplitReason::NoKey => (
            &source::IDENTITY_MISSING,
            "no action needed, or first add a primary key to receive the rows under the table's own name",
        ),
        SplitReason::Identity(_) => (
            &source::IDENTITY_MISSING,
            "no action needed, or first fix the partition to receive the rows under the table's own name",
        ),
        SplitReason::Excluded(_) | SplitReason::Unlogged => (&node::BAD_REQUEST, ""),
    };
    Check::with_code(
        CheckSeverity::Warning,
        problem,
        format!(
            "{} is captured partition by partition, each under its own name: {}",
            sql_name(&split.table),
            split.reason
        ),
    )
    .next(next)
}

fn name_list(names: &[String]) -> String {
    short_list(names, LISTED_TABLES_MAX, ", ")
}
