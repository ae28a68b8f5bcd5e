//! Decides which commands need a resync, and whether a source can provide one.

use std::collections::BTreeSet;

use pgcapture_actors::dump::current_dump_sources;
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::{
    cluster::{OptionChanges, ReplicaKind, Source, State},
    codes,
    dump::TableName,
    lsn::Lsn,
    sink::{request::Request, rules::Rules, settings::RULE_OPTIONS},
    tables::pattern::TablePattern,
};

use crate::sources::SourceError;

/// The options that select tables. They do not change the rows of a table that stays selected.
const TABLE_OPTIONS: [&str; 2] = ["exclude_tables", "tables"];

/// The options, other than rules, that change the destination or the format. After such a change, the target lacks the
/// existing rows in their new form.
const TARGET_OPTIONS: [&str; 3] = ["debezium_schema", "format", "to"];

/// The options that choose the type of columns in the target. The sink itself finds the affected tables.
const TYPE_OPTIONS: [&str; 2] = ["string_columns", "text_columns"];

pub(super) fn retyping_warning(changes: &OptionChanges) -> Option<Check> {
    let option = TYPE_OPTIONS.iter().find(|it| changes.contains_key(**it))?;
    let text = format!(
        "a column that joins or leaves {option} is not converted: its table needs a resync from its next row on, and until \
         that has ended, the existing rows are NULL in ClickHouse and keep their type in files"
    );
    let warning = Check::with_code(CheckSeverity::Warning, &codes::sink::STALE, text);
    Some(warning.next(
        "list every such column in the new value, and make sure that the source has a dump source",
    ))
}

/// Returns the changed options that affect the rows in the target.
pub(super) fn row_options(changes: &OptionChanges) -> Vec<&str> {
    let names = changes.keys().map(String::as_str);
    names
        .filter(|name| RULE_OPTIONS.contains(name) || TARGET_OPTIONS.contains(name))
        .collect()
}

/// Returns the tables that are stale after `changes`. An entry `None` stands for all tables.
///
/// `before` is `None` if the previous options do not parse. `captured` is `None` if the source has no database.
pub(super) fn stale_after(
    changes: &OptionChanges,
    before: Option<&Rules>,
    after: &Rules,
    captured: Option<&[TableName]>,
) -> Vec<Option<TableName>> {
    let changed = row_options(changes);
    if changed.is_empty() {
        return Vec::new();
    }
    let only_selects = changed.iter().all(|name| TABLE_OPTIONS.contains(name));
    let Some((before, captured)) = before.zip(captured).filter(|_| only_selects) else {
        return vec![None];
    };
    let new = captured
        .iter()
        .filter(|it| after.selects(it) && !before.selects(it));
    new.cloned().map(Some).collect()
}

pub(super) fn requests(
    tables: Vec<Option<TableName>>,
    reason: &str,
    after: Lsn,
    is_approved: bool,
) -> Vec<Request> {
    let request = |table| Request::new(table, reason, after, is_approved);
    tables.into_iter().map(request).collect()
}

/// Returns the tables among `selected` that match `patterns`. Each pattern must match one.
pub(super) fn matching(
    sink: &str,
    selected: &[TableName],
    patterns: &[String],
) -> Result<BTreeSet<TableName>, SourceError> {
    let mut tables = BTreeSet::new();
    for text in patterns {
        let pattern = TablePattern::parse(text).map_err(SourceError::invalid)?;
        let matches = |table: &&TableName| pattern.matches(&table.schema, &table.table);
        let mut found = selected.iter().filter(matches).peekable();
        if found.peek().is_none() {
            return Err(SourceError::Checks {
                error_code: &codes::node::NOT_FOUND,
                text: format!("sink {sink} writes no captured table that matches {pattern}"),
                next: "compare the tables in `pgcapture source show` with the options in `pgcapture sink show`".to_owned(),
            });
        }
        tables.extend(found.cloned());
    }
    Ok(tables)
}

/// Fails unless a dump of this source would give a sink the same rows as its changes do.
pub(super) fn check_dump_source(state: &State, source: &Source) -> Result<(), SourceError> {
    let name = &source.name;
    let add = format!("pgcapture replica add NAME --source {name} --url URL");
    let current = current_dump_sources(state, source);
    let registered = || {
        current
            .iter()
            .filter(|it| state.replicas.contains_key(&it.name))
    };
    let of_kind = |kind| registered().find(|it| it.kind == kind);
    // Without a standby, dumps prefer logical replicas. Only those that pgcapture itself writes
    // deliver the source's type OIDs and published columns.
    let logical = of_kind(ReplicaKind::Logical).filter(|_| of_kind(ReplicaKind::Standby).is_none());
    let (text, next) = if !source.has_database() {
        (
            format!(
                "source {name} has no database in this cluster, so its tables cannot be listed for a dump"
            ),
            "add the sink to the installation that captures the source".to_owned(),
        )
    } else if let Some(replica) = logical.map(|it| &it.name) {
        (
            format!(
                "a dump would read replica {replica} of kind logical, whose type OIDs and columns can differ from the source's"
            ),
            format!(
                "add a physical standby, which dumps prefer: {add}; or remove replica {replica}"
            ),
        )
    } else if !current.is_empty() {
        return Ok(());
    } else {
        (
            format!("source {name} has no dump source"),
            format!(
                "add a standby as a dump source: {add}; with `--kind source`, dumps read the source itself"
            ),
        )
    };
    let error_code = &codes::dump::NO_REPLICA;
    Err(SourceError::Checks {
        error_code,
        text,
        next,
    })
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::{
        cluster::Replica,
        dump::DumpId,
        lsn::PgTime,
        sink::{
            progress::{PROGRESS_KIND, Progress},
            settings::Settings,
        },
    };

    use super::*;
    use crate::sinks::spec::{
        difference,
        fixtures::{change, state, stored},
        progress,
    };

    fn tables() -> [TableName; 3] {
        ["a", "b", "c"].map(|table| TableName {
            schema: "public".to_owned(),
            table: table.to_owned(),
        })
    }

    fn stale(before: &[(&str, &str)], after: &[(&str, &str)]) -> Vec<String> {
        let [before, after] = [before, after].map(|it| stored(&state(it)).user_options());
        let rules = |options| Settings::parse(options).ok().map(|it| it.rules);
        let (old, new) = (rules(&before), rules(&after).unwrap());
        let stale = stale_after(
            &difference(&before, &after),
            old.as_ref(),
            &new,
            Some(&tables()),
        );
        let names = stale.into_iter();
        names
            .map(|it| it.map_or("all".to_owned(), |it| it.table))
            .collect()
    }

    #[test]
    fn a_change_resyncs_only_the_tables_whose_rows_it_affects() {
        let (a, ab) = (("tables", "a"), ("tables", "a, b"));
        assert!(stale(&[a], &[a, ("batch_rows", "5")]).is_empty());
        assert!(stale(&[ab], &[a]).is_empty());
        assert_eq!(stale(&[a], &[ab]), ["b"]);
        assert_eq!(stale(&[a], &[("exclude_tables", "b")]), ["c"]);
        assert_eq!(stale(&[("tables", "public.")], &[a]), ["all"]);
        for option in [
            ("mask", "public.a.x=null"),
            ("filter", "a: x > 1"),
            ("format", "debezium"),
            ("to", "https://app.test/other"),
        ] {
            assert_eq!(stale(&[a], &[ab, option]), ["all"], "{option:?}");
            assert_eq!(stale(&[option], &[]), ["all"], "{option:?}");
        }
    }

    #[test]
    fn a_restarted_resync_keeps_its_requests_and_forgets_its_dump() {
        let (mut state, [a, b, _]) = (state(&[]), tables());
        let request = |table: &TableName| requests(vec![Some(table.clone())], "x", Lsn::ZERO, true);
        change(
            &mut state,
            PROGRESS_KIND,
            Progress::default().add(request(&a), 1),
        );
        let plan = progress(&state, "events").next_dump().unwrap();
        change(&mut state, PROGRESS_KIND, plan.started(Some(DumpId(1))));
        let changes = progress(&state, "events").restart_with(request(&b), &Rules::default(), 10);
        change(&mut state, PROGRESS_KIND, changes);
        let plan = progress(&state, "events").next_dump().unwrap();
        assert_eq!(plan.tables, Some(vec![a, b]));
    }

    #[test]
    fn every_pattern_of_a_resync_must_match() {
        let matching =
            |patterns: [&str; 2]| matching("events", &tables(), &patterns.map(str::to_owned));
        assert_eq!(matching(["a", "public.*"]).unwrap().len(), 3);
        assert!(matching(["a", "d"]).is_err());
        assert!(matching(["a", "public."]).is_err());
    }

    #[test]
    fn a_dump_must_not_read_a_replica_of_kind_logical() {
        let mut state = state(&[]);
        let source = stored(&state).source;
        let error = check_dump_source(&state, &source).unwrap_err();
        assert!(error.next().contains("replica add NAME --source shop"));
        for (kind, is_usable) in [
            (ReplicaKind::Source, true),
            (ReplicaKind::Logical, false),
            (ReplicaKind::Standby, true),
        ] {
            let replica = Replica {
                name: kind.as_str().to_owned(),
                source: "shop".to_owned(),
                url: String::new(),
                password: None,
                kind,
                system_identifier: 0,
                ranges_max: 1,
                lag_max: std::time::Duration::ZERO,
                created_at: PgTime(0),
            };
            state.replicas.insert(replica.name.clone(), replica);
            assert_eq!(
                check_dump_source(&state, &source).is_ok(),
                is_usable,
                "{kind:?}"
            );
        }
    }
}
