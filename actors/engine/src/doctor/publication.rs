//! Checks of the publication and of the tables that it includes and lacks.

use std::collections::BTreeSet;

use super::{
    facts::{Catalog, Ddl, Fact, SourceFacts, SourceSpec},
    finding::{Finding, or_passed},
};
use crate::{
    codes::source::{self, NAME},
    dump::TableName,
    tables::coverage::{
        Missing, MissingReason, OWN_SCHEMA, Publication, TableKind, TableSpec, evaluate,
        quote_ident, sql_name,
    },
};

/// Returns the requested tables that are not captured for a reason that `is_reason` accepts. Omits pgcapture's own
/// tables.
fn missing(catalog: &Catalog, is_reason: fn(&MissingReason) -> bool) -> Vec<&Missing> {
    let missing = catalog.coverage.missing.iter();
    let missing = missing.filter(|it| it.table.schema != OWN_SCHEMA && is_reason(&it.reason));
    missing.collect()
}

fn names(missing: &[&Missing]) -> Vec<String> {
    missing.iter().map(|it| sql_name(&it.table)).collect()
}

/// Removes duplicate statements, because several tables can share a fix that alters the publication.
fn distinct(statements: impl Iterator<Item = String>) -> impl Iterator<Item = String> {
    let mut seen = BTreeSet::new();
    statements.filter(move |it| seen.insert(it.clone()))
}

fn fixes(missing: &[&Missing]) -> Vec<String> {
    distinct(missing.iter().filter_map(|it| it.help.clone())).collect()
}

/// Returns all tables on which `publication` makes UPDATE and DELETE fail, requested or not.
fn write_blocked(catalog: &Catalog, publication: &Publication) -> Vec<(TableName, Option<String>)> {
    let published = evaluate(Some(publication), &TableSpec::default(), &catalog.tables);
    let captured = published.captured.into_iter();
    captured.flat_map(|it| it.write_blocked).collect()
}

pub(super) fn privilege(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let (role, catalog) = (facts.role.as_ref()?, facts.catalog.as_ref()?);
    let (name, database) = (quote_ident(&role.name), quote_ident(&facts.database));
    // A missing privilege is an error before the source is added, because `source add` would fail. For a running source
    // it is a warning, because some tables are merely not captured.
    let finding = |evidence: String| match spec.registered {
        None => Finding::error(evidence).code(&source::PRIVILEGE_MISSING),
        Some(_) => Finding::warning(evidence).code(&source::PRIVILEGE_MISSING),
    };
    let create = (catalog.publication.is_none() && !role.may_create).then(|| {
        finding(format!(
            "role {name} may not create a publication in {database}"
        ))
        .sql([format!("GRANT CREATE ON DATABASE {database} TO {name};")])
    });
    let foreign = missing(catalog, |it| matches!(it, MissingReason::OtherOwner(_)));
    // Membership in the owner's role is not part of the fix, because the owner may be a superuser.
    let next = match catalog.publication {
        Some(_) => "run the SQL as the owner of the tables and the publication",
        None => {
            "let the tables' owner run the SQL that `source add --dry-run` prints, or leave the tables \
             out with --exclude"
        }
    };
    let owners = finding(format!(
        "role {name} may not publish tables that it does not own"
    ))
    .sql(fixes(&foreign))
    .next(next)
    .if_any(names(&foreign));
    let evidence = format!("role {name} lacks no privilege to publish the requested tables");
    Ok(or_passed([create, owners], evidence))
}

pub(super) fn replica_identity(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let catalog = facts.catalog.as_ref()?;
    let next = "add a primary key without generated columns, or run the SQL as the tables' owner";
    let publication = catalog.publication.as_ref();
    let blocked = publication.map_or_else(Vec::new, |it| write_blocked(catalog, it));
    let failing = Finding::error(format!(
        "the application's UPDATE and DELETE fail on tables that publication {} includes and that \
         have no replica identity",
        quote_ident(&spec.publication)
    ))
    .code(&source::IDENTITY_MISSING)
    .sql(distinct(blocked.iter().filter_map(|it| it.1.clone())))
    .next(next)
    .if_any(blocked.iter().map(|it| sql_name(&it.0)));
    let skipped = missing(catalog, |it| {
        use MissingReason::{HidesGenerated, NoIdentity, NoPartition};
        matches!(it, NoIdentity | HidesGenerated | NoPartition)
    });
    let skipped = Finding::warning("requested tables without a replica identity are not captured")
        .code(&source::IDENTITY_MISSING)
        .sql(fixes(&skipped))
        .next(next)
        .if_any(names(&skipped));
    Ok(or_passed(
        [failing, skipped],
        "every table has a replica identity",
    ))
}

pub(super) fn contents(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let catalog = facts.catalog.as_ref()?;
    let (coverage, name) = (&catalog.coverage, quote_ident(&spec.publication));
    if catalog.publication.is_none() && spec.registered.is_some() {
        let finding = Finding::error(format!("publication {name} does not exist"))
            .code(&source::PUBLICATION_DROPPED)
            .next(source::PUBLICATION_DROPPED.next.replace(NAME, &spec.name));
        return Ok(vec![finding]);
    }
    let captured = coverage.captured.iter().map(|it| &it.table);
    let tables = captured.chain(coverage.publishable());
    let count = tables.filter(|it| it.schema != OWN_SCHEMA).count();
    let empty = (count == 0).then(|| {
        let evidence = "no table matches the patterns and can be captured";
        let has_patterns = !spec.tables.is_empty() || catalog.publication.is_none();
        let is_rejected = spec.registered.is_none() && has_patterns && spec.tables != ["*.*"];
        let finding = match is_rejected {
            true => Finding::error(evidence),
            false => Finding::warning(evidence),
        };
        finding.next("check --tables and the database in the URL")
    });
    let unmatched = Finding::warning("patterns match no table")
        .next("correct or remove these patterns")
        .if_any(coverage.unmatched.iter().cloned());
    let mut findings = vec![empty, unmatched];
    let Some(publication) = &catalog.publication else {
        let evidence = format!("publication {name} will be created with {count} table(s)");
        return Ok(or_passed(findings, evidence));
    };
    let lacking = missing(catalog, |it| *it == MissingReason::NotPublished);
    findings.extend([
        Finding::warning(format!("publication {name} lacks requested tables"))
            .code(&source::TABLES_MISSING)
            .sql(fixes(&lacking))
            .next("run the SQL as the publication's owner, then dump these tables")
            .if_any(names(&lacking)),
        Finding::note(format!(
            "publication {name} also delivers tables that were not requested"
        ))
        .if_any(coverage.unrequested.iter().map(sql_name)),
        missing_operations(catalog, publication),
    ]);
    findings.extend(filters(catalog));
    let evidence = format!("publication {name} publishes all changes of {count} table(s)");
    Ok(or_passed(findings, evidence))
}

fn missing_operations(catalog: &Catalog, publication: &Publication) -> Option<Finding> {
    let operations = publication.omitted_operations().into_iter();
    let name = quote_ident(&publication.name);
    let finding = Finding::warning(format!("publication {name} omits operations"))
        .code(&source::PUBLICATION_PARTIAL)
        .if_any(operations.map(str::to_owned))?;
    let complete = Publication {
        updates: true,
        deletes: true,
        ..publication.clone()
    };
    // Publishing UPDATE and DELETE must not make the application's statements fail.
    let is_safe = catalog.filtered.is_empty() && write_blocked(catalog, &complete).is_empty();
    let fix =
        format!("ALTER PUBLICATION {name} SET (publish = 'insert, update, delete, truncate');");
    Some(match is_safe {
        true => finding.sql([fix]),
        false => finding.next(format!(
            "first give every table a replica identity that fits its row filter and column list, \
             or the application's writes will fail. Then run: {fix}"
        )),
    })
}

/// There is no SQL for these findings, because a filter may withhold data on purpose.
fn filters(catalog: &Catalog) -> [Option<Finding>; 2] {
    let names = |oids: &[u32]| -> Vec<String> {
        let oids: BTreeSet<_> = oids.iter().collect();
        let tables = catalog.tables.iter().filter(|it| oids.contains(&it.oid));
        tables.map(|it| sql_name(&it.name)).collect()
    };
    [
        Finding::error(
            "the application's UPDATE and DELETE fail on tables whose row filter or column list \
             conflicts with their replica identity",
        )
        .code(&source::IDENTITY_MISSING)
        .next("filter only on replica identity columns, and include all of them in column lists")
        .if_any(names(&catalog.conflicting)),
        Finding::note("a row filter or a column list withholds data")
            .code(&source::PUBLICATION_PARTIAL)
            .if_any(names(&catalog.filtered)),
    ]
}

pub(super) fn age(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let publication = facts.catalog.as_ref()?.publication.as_ref();
    let Some(slot) = &facts.slots.as_ref()?.own else {
        return Ok(vec![Finding::not_applicable("the slot does not exist")]);
    };
    let recorded = spec.registered.as_ref().and_then(|it| it.publication_oid);
    let recreate = || match spec.registered {
        Some(_) => source::PUBLICATION_DROPPED.next.replace(NAME, &spec.name),
        None => "choose a new slot with --slot, which skips the changes in this slot".to_owned(),
    };
    Ok(vec![match (publication, recorded) {
        _ if slot.plugin != "pgoutput" => Finding::not_applicable("the slot does not use pgoutput"),
        (None, _) => {
            Finding::error("the slot exists without its publication, so it cannot be decoded")
                .code(&source::PUBLICATION_MISSING)
                .next(recreate())
        }
        (Some(found), Some(oid)) if found.oid != oid => Finding::error(format!(
            "the publication was recreated: its OID is {}, but the source was read with {oid}",
            found.oid
        ))
        .code(&source::PUBLICATION_DROPPED)
        .next(recreate()),
        (Some(_), Some(_)) => Finding::passed("the source was read with this publication"),
        (Some(_), None) if slot.follows_publication == Some(true) => {
            Finding::passed("the publication is older than all changes in the slot")
        }
        (Some(_), None) => Finding::warning(
            "the publication may be newer than the slot, and changes from before its creation cannot \
             be decoded",
        )
        .code(&source::PUBLICATION_MISSING)
        .next(format!("if the slot was created first: {}", recreate())),
    }])
}

pub(super) fn uncaptured(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let (catalog, found) = (facts.catalog.as_ref()?, facts.uncaptured.as_ref()?);
    let tables = missing(catalog, |it| {
        matches!(
            it,
            MissingReason::Unlogged | MissingReason::UnloggedPartition | MissingReason::Foreign
        )
    });
    let tables = tables
        .iter()
        .map(|it| match it.reason != MissingReason::Foreign {
            true => format!("unlogged table {}", sql_name(&it.table)),
            false => format!("foreign table {}", sql_name(&it.table)),
        });
    let views = found.materialized_views.iter();
    let views = views.map(|it| format!("materialized view {}", sql_name(it)));
    let sequences = (found.sequences > 0).then(|| format!("{} sequence(s)", found.sequences));
    let large = found.has_large_objects.then(|| "large objects".to_owned());
    let objects = sequences
        .into_iter()
        .chain(large)
        .chain(tables)
        .chain(views);
    let note = Finding::note("the changes of some objects cannot be captured").if_any(objects);
    Ok(or_passed(
        [note],
        "the captured schemas store data only in logged tables",
    ))
}

pub(super) fn partitions(_: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let catalog = facts.catalog.as_ref()?;
    if !catalog
        .tables
        .iter()
        .any(|it| it.kind == TableKind::Partitioned)
    {
        return Ok(vec![Finding::not_applicable("no table is partitioned")]);
    }
    let coverage = &catalog.coverage;
    let by_leaf = coverage.captured.iter().filter(|it| it.label.is_none());
    let by_leaf = by_leaf.map(|it| {
        format!(
            "{} (publish_via_partition_root is off)",
            sql_name(&it.table)
        )
    });
    let split = coverage.split.iter();
    let split = split.map(|it| format!("{} ({})", sql_name(&it.table), it.reason));
    let note =
        Finding::note("rows of partitioned tables are delivered under each partition's name");
    let evidence = "rows of partitions are delivered under the partitioned table's name";
    Ok(or_passed([note.if_any(by_leaf.chain(split))], evidence))
}

pub(super) fn ddl(spec: &SourceSpec, facts: &SourceFacts) -> Fact<Vec<Finding>> {
    let install = format!(
        "let an administrator run the SQL printed by: pgcapture source ddl install {} --print",
        spec.name
    );
    Ok(vec![match (*facts.ddl.as_ref()?, &spec.registered) {
        (Ddl::Captured, _) => Finding::passed("DDL is captured"),
        (Ddl::Outdated, _) => Finding::warning("the event triggers are from an earlier release")
            .code(&source::DDL_OUTDATED)
            .next(install),
        (Ddl::NotRecorded, None) if facts.role.as_ref()?.is_superuser => {
            Finding::passed("the role may install DDL capture")
        }
        (Ddl::NotRecorded, None) => {
            Finding::note("DDL capture needs a superuser or a managed service's administrator role")
                .code(&source::DDL_MISSING)
                .next(format!("after adding the source, {install}"))
        }
        (Ddl::NotPublished, None) if facts.catalog.as_ref()?.publication.is_none() => {
            Finding::passed("the database already records DDL")
        }
        (Ddl::NotRecorded | Ddl::NotPublished, _) => Finding::note("DDL is not captured")
            .code(&source::DDL_MISSING)
            .next(install),
    }])
}
