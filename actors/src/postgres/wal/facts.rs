//! Reads the catalog data that the WAL reader needs, in one snapshot.
//!
//! Only catalog tables are queried, because functions such as `pg_get_publication_tables` see rows
//! that are newer than the snapshot.

use std::collections::BTreeMap;

use pgcapture_engine::{
    decode::wal::catalog_rows::{
        Attribute, CatalogRows, Class, ExtensionFunction, FileNode, Label, Member, Publication,
        Snapshot, Storage, Type,
    },
    lsn::Lsn,
};

use super::error::WalError;
use crate::postgres::{
    Connection, PgError, Row,
    catalog::{current_slot, spares},
};

/// All relations are reloaded after a schema change. With more relations than this, decoding
/// through the slot is cheaper.
const CLASSES_MAX: usize = 50_000;

/// First version with schemas, column lists and row filters in publications.
const FILTERS_SINCE: u32 = 150_000;

/// OID of the table access method `heap`.
const HEAP_METHOD: u32 = 2;

const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL search_path = pg_catalog; \
                     SET LOCAL statement_timeout = '30s'";

/// Selects the send function of the base type `t`, if it belongs to an extension.
const EXTENSION_SEND: &str = "SELECT extname, extversion, prosrc FROM pg_proc p \
     JOIN pg_depend ON classid = 'pg_proc'::regclass AND objid = p.oid AND deptype = 'e' \
     JOIN pg_extension x ON x.oid = refobjid WHERE typtype = 'b' AND typsend >= 16384 AND p.oid = typsend LIMIT 1";

/// The positions that a logical slot retains.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    pub(super) restart: Lsn,
    pub(super) confirmed: Lsn,
    /// The slot's `catalog_xmin`. Catalog changes by older transactions apply to everything that the
    /// slot has yet to deliver.
    catalog_xmin: u32,
    /// The oldest open transaction of the server.
    pub(super) oldest_xid: u32,
}

/// Returns the column `writers`: the recent transactions that wrote the rows of these aliases. The
/// query must bind [`Slot::catalog_xmin`] to `$1`. A frozen row still shows its original transaction
/// ID, which may appear recent. That affects only performance.
fn writers_column(aliases: &[&str]) -> String {
    let one = |it| {
        format!("CASE WHEN age({it}.xmin) BETWEEN 0 AND age($1::text::xid) THEN {it}.xmin END")
    };
    format!(
        "array_remove(ARRAY[{}], NULL) AS writers",
        aliases.iter().map(one).collect::<Vec<_>>().join(", ")
    )
}

pub(super) async fn slot(control: &mut Connection, name: &str) -> Result<Slot, WalError> {
    let sql = format!(
        "SELECT restart_lsn, confirmed_flush_lsn, catalog_xmin, two_phase, \
         pg_snapshot_xmin(pg_current_snapshot())::xid AS oldest_xid FROM {} WHERE wal_status <> 'lost'",
        current_slot(name)
    );
    let missing = || WalError::unsupported("the slot is missing or invalidated");
    let row = control.query_opt(&sql, &[]).await?;
    let row = row.ok_or_else(missing)?;
    if row.get("two_phase")? {
        return Err(WalError::unsupported("the slot was created with two_phase"));
    }
    match (
        row.get("restart_lsn")?,
        row.get("confirmed_flush_lsn")?,
        row.get("catalog_xmin")?,
    ) {
        (Some(restart), Some(confirmed), Some(catalog_xmin)) => Ok(Slot {
            restart,
            confirmed,
            catalog_xmin,
            oldest_xid: row.get("oldest_xid")?,
        }),
        _ => Err(missing()),
    }
}

pub(super) async fn snapshot(control: &mut Connection) -> Result<Snapshot, PgError> {
    // The cast to `xid` drops the epoch.
    let sql = "SELECT pg_snapshot_xmax(s)::xid AS xmax, ARRAY(SELECT pg_snapshot_xip(s)::xid) AS running, \
         pg_current_wal_insert_lsn() AS horizon FROM pg_current_snapshot() s";
    let row = control.query_one(sql, &[]).await?;
    Ok(Snapshot {
        xmax: row.get("xmax")?,
        running: row.get("running")?,
        horizon: row.get("horizon")?,
    })
}

/// Returns true only if a running transaction has certainly not committed a change to this database
/// yet. That is the case if it belongs to another database, or if its session is in a state that no
/// committing session has. A transaction that waits for a synchronous standby also counts as
/// running, although its commit record is written.
pub(super) async fn cannot_have_committed(
    control: &mut Connection,
    xid: u32,
) -> Result<bool, PgError> {
    // Every role can see the database and the transaction ID of a session. The state needs pg_read_all_stats.
    let sql = "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE backend_xid = $1::text::xid \
         AND (datname <> current_database() OR state = 'idle in transaction' \
         OR wait_event_type IN ('Lock', 'Client') OR wait_event = 'PgSleep')) \
         OR EXISTS (SELECT FROM pg_prepared_xacts WHERE transaction = $1::text::xid AND database <> current_database())";
    control.query_value(sql, &[&xid]).await
}

/// Reads the catalog in one transaction. After an error, that transaction is still open.
pub(super) async fn read(
    control: &mut Connection,
    publication: &str,
    slot: &Slot,
) -> Result<CatalogRows, WalError> {
    control.batch_execute(BEGIN).await?;
    let database = format!(
        "SELECT {} FROM pg_database d WHERE datname = current_database()",
        writers_column(&["d"])
    );
    let mut facts = CatalogRows {
        snapshot: snapshot(control).await?,
        database_writers: control
            .query_value(&database, &[&slot.catalog_xmin])
            .await?,
        publication: read_publication(control, publication, slot).await?,
        classes: read_classes(control, slot).await?,
        ..CatalogRows::default()
    };
    // Each iteration loads one more level of nested types.
    while read_attributes(control, slot, &mut facts).await?
        | read_types(control, slot, &mut facts).await?
    {}
    let has_schemas = control.server_version() >= FILTERS_SINCE;
    facts.publication.has_no_removals = has_no_dead_rows(control, "pg_publication_rel").await?
        && (!has_schemas || has_no_dead_rows(control, "pg_publication_namespace").await?);
    control.batch_execute("COMMIT").await?;
    Ok(facts)
}

async fn read_publication(
    control: &mut Connection,
    name: &str,
    slot: &Slot,
) -> Result<Publication, WalError> {
    let writers = writers_column(&["p"]);
    let sql = format!(
        "SELECT oid, {writers}, puballtables, pubviaroot, \
         coalesce(to_jsonb(p) ->> 'pubgencols' = 's', false) AS has_generated, \
         concat(CASE WHEN pubinsert THEN 'I' END, CASE WHEN pubupdate THEN 'U' END, CASE WHEN pubdelete THEN 'D' END, \
         CASE WHEN pubtruncate THEN 'T' END) AS operations \
         FROM pg_publication p WHERE pubname = $2::name"
    );
    let row = control
        .query_opt(&sql, &[&slot.catalog_xmin, &name])
        .await?
        .ok_or_else(|| WalError::unsupported("the publication no longer exists"))?;
    let oid = row.get("oid")?;
    let unfiltered = "NULL AS columns, false AS is_filtered";
    let (filters, schemas) = if control.server_version() >= FILTERS_SINCE {
        let sql = format!(
            "SELECT pnnspid AS oid, {writers}, {unfiltered} FROM pg_publication_namespace p WHERE pnpubid = $2"
        );
        (
            "prattrs::int2[] AS columns, prqual IS NOT NULL AS is_filtered",
            read_members(control, &sql, slot, oid).await?,
        )
    } else {
        (unfiltered, BTreeMap::new())
    };
    let sql = format!(
        "SELECT prrelid AS oid, {writers}, {filters} FROM pg_publication_rel p WHERE prpubid = $2"
    );
    let mut tables = read_members(control, &sql, slot, oid).await?;
    for (table, member) in read_spare_members(control, name, slot).await? {
        tables.entry(table).or_insert(member);
    }
    Ok(Publication {
        writers: row.get("writers")?,
        is_for_all: row.get("puballtables")?,
        is_via_root: row.get("pubviaroot")?,
        has_generated: row.get("has_generated")?,
        operations: row.get("operations")?,
        tables,
        schemas,
        has_no_removals: false,
    })
}

/// Returns the tables of a publication's spares, as if they were its own.
async fn read_spare_members(
    control: &mut Connection,
    name: &str,
    slot: &Slot,
) -> Result<Vec<(u32, Member)>, WalError> {
    let sql = format!(
        "SELECT prrelid, {}, jsonb_strip_nulls(to_jsonb(r)) ?| '{{prattrs, prqual}}' \
         OR to_jsonb(s) - '{{oid, pubname, pubowner}}'::text[] <> to_jsonb(p) - '{{oid, pubname, pubowner}}'::text[] AS differs \
         FROM pg_publication p, pg_publication_rel r JOIN pg_publication s ON s.oid = prpubid \
         WHERE p.pubname = $2::name AND s.oid IN (SELECT oid FROM {} spare)",
        writers_column(&["r", "s"]),
        spares("$2::name")
    );
    let mut members = Vec::new();
    for row in control.query(&sql, &[&slot.catalog_xmin, &name]).await? {
        if row.get("differs")? {
            return Err(WalError::unsupported(
                "a spare publication has other options than the publication",
            ));
        }
        let writers = row.get("writers")?;
        members.push((
            row.get("prrelid")?,
            Member {
                writers,
                ..Member::default()
            },
        ));
    }
    Ok(members)
}

/// Runs a query for the tables or schemas of the publication whose OID is bound to `$2`.
async fn read_members(
    control: &mut Connection,
    sql: &str,
    slot: &Slot,
    publication: u32,
) -> Result<BTreeMap<u32, Member>, PgError> {
    let rows = control
        .query(sql, &[&slot.catalog_xmin, &publication])
        .await?;
    let mut members = BTreeMap::new();
    for row in rows {
        let member = Member {
            writers: row.get("writers")?,
            columns: row.get("columns")?,
            is_filtered: row.get("is_filtered")?,
        };
        members.insert(row.get("oid")?, member);
    }
    Ok(members)
}

async fn read_classes(
    control: &mut Connection,
    slot: &Slot,
) -> Result<BTreeMap<u32, Class>, WalError> {
    let writers = writers_column(&["c", "n", "h", "i"]);
    let sql = format!(
        "SELECT c.oid, {writers}, relkind, n.oid AS schema_oid, nspname, relname, \
         coalesce(nullif(relfilenode, 0), pg_relation_filenode(c.oid), 0) AS filenode, \
         coalesce(nullif(reltablespace, 0), (SELECT dattablespace FROM pg_database WHERE datname = current_database())) \
         AS tablespace, inhparent, relreplident, (indkey::int2[])[0:indnkeyatts - 1] AS key, \
         coalesce(inhdetachpending OR NOT indisvalid, false) AS is_unsettled, \
         relkind = 'r' AND relam <> {HEAP_METHOD} AS has_other_method \
         FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
         LEFT JOIN pg_inherits h ON relispartition AND inhrelid = c.oid \
         LEFT JOIN pg_index i ON indrelid = c.oid AND indimmediate \
         AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END \
         WHERE relpersistence <> 't' AND relkind NOT IN ('i', 'I', 'S') LIMIT {CLASSES_MAX}"
    );
    let rows = control.query(&sql, &[&slot.catalog_xmin]).await?;
    if rows.len() == CLASSES_MAX {
        return Err(WalError::unsupported(format!(
            "the database has {CLASSES_MAX} relations or more"
        )));
    }
    let classes = rows.iter().map(|row| class_of(row).map(|it| (it.oid, it)));
    Ok(classes.collect::<Result<_, PgError>>()?)
}

fn class_of(row: &Row) -> Result<Class, PgError> {
    Ok(Class {
        oid: row.get("oid")?,
        writers: row.get("writers")?,
        kind: letter(row, "relkind")?.unwrap_or_default(),
        schema_oid: row.get("schema_oid")?,
        schema: row.get("nspname")?,
        name: row.get("relname")?,
        file: FileNode {
            number: row.get("filenode")?,
            tablespace: row.get("tablespace")?,
        },
        parent: row.get("inhparent")?,
        identity: letter(row, "relreplident")?.unwrap_or_default(),
        key: row.get("key")?,
        is_unsettled: row.get("is_unsettled")?,
        has_other_method: row.get("has_other_method")?,
    })
}

/// Loads the missing attributes, and returns whether any were missing.
async fn read_attributes(
    control: &mut Connection,
    slot: &Slot,
    facts: &mut CatalogRows,
) -> Result<bool, PgError> {
    let oids = facts.missing_attributes();
    if oids.is_empty() {
        return Ok(false);
    }
    mark_known(&oids, &mut facts.attributes);
    // `attmissingval` is a one-element array, whose element starts after 24 bytes in binary format.
    let sql = format!(
        "SELECT attrelid, {}, attlen AS length, attalign AS alignment, attname, atttypid, atttypmod, attgenerated, \
         CASE WHEN atthasmissing AND NOT attisdropped THEN substr(anyarray_send(attmissingval), 25) END AS missing \
         FROM pg_attribute a WHERE attrelid = ANY ($2) AND attnum > 0 ORDER BY attrelid, attnum",
        writers_column(&["a"])
    );
    for row in &control.query(&sql, &[&slot.catalog_xmin, &oids]).await? {
        facts
            .attributes
            .entry(row.get("attrelid")?)
            .or_default()
            .push(Attribute {
                writers: row.get("writers")?,
                storage: storage_of(row)?,
                name: row.get("attname")?,
                type_oid: row.get("atttypid")?,
                modifier: row.get("atttypmod")?,
                generated: letter(row, "attgenerated")?,
                missing: row.get("missing")?,
            });
    }
    Ok(true)
}

/// Loads the missing types, and returns whether any were missing.
async fn read_types(
    control: &mut Connection,
    slot: &Slot,
    facts: &mut CatalogRows,
) -> Result<bool, PgError> {
    let oids = facts.missing_types();
    if oids.is_empty() {
        return Ok(false);
    }
    mark_known(&oids, &mut facts.types);
    let sql = format!(
        "SELECT t.oid, {}, typlen AS length, typalign AS alignment, CASE WHEN typtype = 'd' THEN 'domain' \
         WHEN t.oid < 16384 OR typtype <> 'b' OR typsend = 'array_send'::regproc THEN typsend::text ELSE '' END AS send, \
         coalesce(nullif(typbasetype, 0), nullif(typelem, 0), \
         (SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid))) AS inner_type, \
         nullif(typrelid, 0) AS class, e.oid AS label_oid, enumlabel, (SELECT {}) AS label_writers, \
         extname, extversion, prosrc FROM pg_type t LEFT JOIN pg_enum e ON enumtypid = t.oid \
         LEFT JOIN LATERAL ({EXTENSION_SEND}) x ON true WHERE t.oid = ANY ($2)",
        writers_column(&["t"]),
        writers_column(&["e"])
    );
    for row in &control.query(&sql, &[&slot.catalog_xmin, &oids]).await? {
        let found: &mut Type = facts.types.entry(row.get("oid")?).or_default();
        found.writers = row.get("writers")?;
        (found.storage, found.send) = (storage_of(row)?, row.get("send")?);
        (found.inner, found.class) = (row.get("inner_type")?, row.get("class")?);
        if let Some(label_oid) = row.get("label_oid")? {
            let (text, writers) = (row.get("enumlabel")?, row.get("label_writers")?);
            found.labels.insert(label_oid, Label { text, writers });
        }
        if let Some(extension) = row.get("extname")? {
            found.extension_send = Some(ExtensionFunction {
                extension,
                version: row.get("extversion")?,
                symbol: row.get("prosrc")?,
            });
        }
    }
    Ok(true)
}

/// Returns true only if it is certain that no deleted row of this catalog could still be needed by
/// the slot.
///
/// Queries cannot see such a row, but the slot retains it along with its index entries, which its
/// own decoding uses. There is therefore no such row if an index scan reads as many entries as it
/// returns rows. The first scan only removes the entries that are dead to every session.
async fn has_no_dead_rows(control: &mut Connection, catalog: &str) -> Result<bool, PgError> {
    let index = format!("'{catalog}_oid_index'::regclass");
    let scan = format!(
        "SELECT count(*) FROM (SELECT xmin FROM {catalog} ORDER BY oid OFFSET 0) found; \
         SELECT pg_stat_get_xact_numscans({index}) AS scans, pg_stat_get_xact_tuples_returned({index}) AS entries;"
    );
    let sql = format!("SET LOCAL enable_seqscan = off; SET LOCAL enable_sort = off; {scan} {scan}");
    let rows = control.simple_query(&sql).await?;
    let [_, before, count, after] = rows.as_slice() else {
        return Ok(false);
    };
    let grew_by = |counter: &str, amount: u64| -> Result<bool, PgError> {
        Ok(after.get::<u64>(counter)? == before.get::<u64>(counter)? + amount)
    };
    Ok(grew_by("scans", 1)? && grew_by("entries", count.value()?)?)
}

/// Marks the OIDs as known, so that they are not loaded again if the query finds no row for them.
fn mark_known<T: Default>(oids: &[u32], known: &mut BTreeMap<u32, T>) {
    known.extend(oids.iter().map(|oid| (*oid, T::default())));
}

/// Reads a `"char"` column. Returns `None` for a zero byte.
fn letter(row: &Row, column: &str) -> Result<Option<char>, PgError> {
    Ok(row.get::<String>(column)?.chars().next())
}

fn storage_of(row: &Row) -> Result<Storage, PgError> {
    let alignment = match letter(row, "alignment")? {
        Some('d') => 8,
        Some('i') => 4,
        Some('s') => 2,
        _ => 1,
    };
    Ok(Storage {
        length: row.get("length")?,
        alignment,
    })
}
