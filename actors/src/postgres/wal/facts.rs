//! Reads the catalog data that the WAL reader needs, in one snapshot.
//!
//! Only catalog tables are queried, because functions such as `pg_get_publication_tables` see rows
//! that are newer than the snapshot.

use std::collections::BTreeMap;

use pgcapture_engine::{
    decode::wal::catalog_rows::{
        Attribute, CatalogRows, Class, FileNode, Member, Publication, Snapshot, Storage, Type,
    },
    lsn::Lsn,
};

use super::error::WalError;
use crate::postgres::{
    Connection, PgError, quote_literal,
    row::{Row, bytea, flag, only, owned, parsed, text},
};

/// All relations are reloaded after a schema change. With more relations than this, decoding
/// through the slot is cheaper.
const CLASSES_MAX: usize = 50_000;

/// First version with schemas, column lists and row filters in publications.
const FILTERS_SINCE: u32 = 150_000;

/// OID of the table access method `heap`.
const HEAP_METHOD: u32 = 2;

const BEGIN: &str = "BEGIN ISOLATION LEVEL REPEATABLE READ READ ONLY; SET LOCAL search_path = pg_catalog; \
                     SET LOCAL jit = off; SET LOCAL statement_timeout = '30s'";

/// The positions that a logical slot retains.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slot {
    pub(super) restart: Lsn,
    pub(super) confirmed: Lsn,
    /// Catalog changes by older transactions apply to everything that the slot has yet to deliver.
    catalog_xmin: u32,
}

impl Slot {
    /// Returns an expression for the recent transactions that wrote the rows of these aliases. A
    /// frozen row still shows its original transaction ID, which may appear recent. That affects
    /// only performance.
    fn writers(&self, aliases: &[&str]) -> String {
        let oldest = self.catalog_xmin;
        let one = |it| {
            format!(
                "CASE WHEN age({it}.xmin) BETWEEN 0 AND age('{oldest}'::xid) THEN {it}.xmin END"
            )
        };
        format!(
            "concat_ws(' ', {})",
            aliases.iter().map(one).collect::<Vec<_>>().join(", ")
        )
    }
}

pub(super) async fn slot(control: &mut Connection, name: &str) -> Result<Slot, WalError> {
    let sql = format!(
        "SELECT restart_lsn, confirmed_flush_lsn, catalog_xmin, two_phase FROM pg_replication_slots \
         WHERE slot_name = {} AND wal_status <> 'lost'",
        quote_literal(name)
    );
    let row = control.query(&sql).await?.pop().unwrap_or_default();
    match (parsed(&row, 0), parsed(&row, 1), parsed(&row, 2)) {
        _ if flag(&row, 3) => Err(WalError::unsupported("the slot was created with two_phase")),
        (Some(restart), Some(confirmed), Some(catalog_xmin)) => Ok(Slot {
            restart,
            confirmed,
            catalog_xmin,
        }),
        _ => Err(WalError::unsupported("the slot is missing or invalidated")),
    }
}

pub(super) async fn snapshot(control: &mut Connection) -> Result<Snapshot, PgError> {
    let row = only(
        control
            .query("SELECT pg_current_snapshot(), pg_current_wal_insert_lsn()")
            .await?,
    )?;
    let mut xids = numbers(&row, 0).unwrap_or_default().into_iter().skip(1);
    let (xmax, horizon) = xids
        .next()
        .zip(parsed(&row, 1))
        .ok_or_else(|| PgError::Protocol("a snapshot without an xmax".to_owned()))?;
    Ok(Snapshot {
        xmax,
        running: xids.collect(),
        horizon,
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
    let sql = format!(
        "SELECT EXISTS (SELECT FROM pg_stat_activity WHERE backend_xid = '{xid}'::xid \
         AND (datname <> current_database() OR state = 'idle in transaction' \
         OR wait_event_type IN ('Lock', 'Client') OR wait_event = 'PgSleep')) \
         OR EXISTS (SELECT FROM pg_prepared_xacts WHERE transaction = '{xid}'::xid AND database <> current_database())"
    );
    Ok(flag(&only(control.query(&sql).await?)?, 0))
}

/// Reads the catalog in one transaction. After an error, that transaction is still open.
pub(super) async fn read(
    control: &mut Connection,
    publication: &str,
    slot: &Slot,
) -> Result<CatalogRows, WalError> {
    control.query(BEGIN).await?;
    let mut facts = CatalogRows {
        snapshot: snapshot(control).await?,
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
    control.query("COMMIT").await?;
    Ok(facts)
}

async fn read_publication(
    control: &mut Connection,
    name: &str,
    slot: &Slot,
) -> Result<Publication, WalError> {
    let (writers, name) = (slot.writers(&["p"]), quote_literal(name));
    let sql = format!(
        "SELECT oid, {writers}, puballtables, pubviaroot, to_jsonb(p) ->> 'pubgencols' = 's', \
         concat(CASE WHEN pubinsert THEN 'I' END, CASE WHEN pubupdate THEN 'U' END, CASE WHEN pubdelete THEN 'D' END, \
         CASE WHEN pubtruncate THEN 'T' END) \
         FROM pg_publication p WHERE pubname = {name}"
    );
    let row = control
        .query(&sql)
        .await?
        .pop()
        .ok_or_else(|| WalError::unsupported("the publication no longer exists"))?;
    let oid = number(&row, 0);
    let (filters, schemas) = match control.server_version() >= FILTERS_SINCE {
        true => (
            ", prattrs, prqual IS NOT NULL",
            control.query(&format!("SELECT pnnspid, {writers} FROM pg_publication_namespace p WHERE pnpubid = {oid}")).await?,
        ),
        false => ("", Vec::new()),
    };
    let tables = format!(
        "SELECT prrelid, {writers} {filters} FROM pg_publication_rel p WHERE prpubid = {oid}"
    );
    let member = |row: &Row| {
        let member = Member {
            writers: writers_of(row),
            columns: numbers(row, 2),
            is_filtered: flag(row, 3),
        };
        (number(row, 0), member)
    };
    Ok(Publication {
        writers: writers_of(&row),
        is_for_all: flag(&row, 2),
        is_via_root: flag(&row, 3),
        has_generated: flag(&row, 4),
        operations: owned(&row, 5),
        tables: control.query(&tables).await?.iter().map(member).collect(),
        schemas: schemas.iter().map(member).collect(),
        has_no_removals: false,
    })
}

async fn read_classes(
    control: &mut Connection,
    slot: &Slot,
) -> Result<BTreeMap<u32, Class>, WalError> {
    let writers = slot.writers(&["c", "n", "h", "i"]);
    let sql = format!(
        "SELECT c.oid, {writers}, relkind, n.oid, nspname, relname, \
         coalesce(nullif(relfilenode, 0), pg_relation_filenode(c.oid)), \
         coalesce(nullif(reltablespace, 0), (SELECT dattablespace FROM pg_database WHERE datname = current_database())), \
         inhparent, relreplident, array_to_string(indkey[0:indnkeyatts - 1], ' '), inhdetachpending OR NOT indisvalid, \
         relkind = 'r' AND relam <> {HEAP_METHOD} \
         FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
         LEFT JOIN pg_inherits h ON relispartition AND inhrelid = c.oid \
         LEFT JOIN pg_index i ON indrelid = c.oid AND indimmediate \
         AND CASE relreplident WHEN 'd' THEN indisprimary WHEN 'i' THEN indisreplident END \
         WHERE relpersistence <> 't' AND relkind NOT IN ('i', 'I', 'S') LIMIT {CLASSES_MAX}"
    );
    let rows = control.query(&sql).await?;
    if rows.len() == CLASSES_MAX {
        return Err(WalError::unsupported(format!(
            "the database has {CLASSES_MAX} relations or more"
        )));
    }
    let class = |row: &Row| Class {
        oid: number(row, 0),
        writers: writers_of(row),
        kind: parsed(row, 2).unwrap_or_default(),
        schema_oid: number(row, 3),
        schema: owned(row, 4),
        name: owned(row, 5),
        file: FileNode {
            number: number(row, 6),
            tablespace: number(row, 7),
        },
        parent: parsed(row, 8),
        identity: parsed(row, 9).unwrap_or_default(),
        key: numbers(row, 10),
        is_unsettled: flag(row, 11),
        has_other_method: flag(row, 12),
    };
    Ok(rows.iter().map(class).map(|it| (it.oid, it)).collect())
}

/// Loads the missing attributes, and returns whether any were missing.
async fn read_attributes(
    control: &mut Connection,
    slot: &Slot,
    facts: &mut CatalogRows,
) -> Result<bool, PgError> {
    let Some(oids) = oids_to_load(&facts.missing_attributes(), &mut facts.attributes) else {
        return Ok(false);
    };
    // `attmissingval` is a one-element array, whose element starts after 24 bytes in binary format.
    let sql = format!(
        "SELECT attrelid, {}, attlen, attalign, attname, atttypid, atttypmod, attgenerated, \
         CASE WHEN atthasmissing AND NOT attisdropped THEN encode(substr(anyarray_send(attmissingval), 25), 'base64') END \
         FROM pg_attribute a WHERE attrelid = ANY ({oids}) AND attnum > 0 ORDER BY attrelid, attnum",
        slot.writers(&["a"])
    );
    for row in &control.query(&sql).await? {
        facts
            .attributes
            .entry(number(row, 0))
            .or_default()
            .push(Attribute {
                writers: writers_of(row),
                storage: storage_of(row),
                name: owned(row, 4),
                type_oid: number(row, 5),
                modifier: parsed(row, 6).unwrap_or(-1),
                generated: parsed(row, 7),
                missing: bytea(row, 8),
            });
    }
    Ok(true)
}

/// Loads the missing types, and returns whether any were missing. An extension's base type gets no
/// send function here, because only the server can encode it.
async fn read_types(
    control: &mut Connection,
    slot: &Slot,
    facts: &mut CatalogRows,
) -> Result<bool, PgError> {
    let Some(oids) = oids_to_load(&facts.missing_types(), &mut facts.types) else {
        return Ok(false);
    };
    let sql = format!(
        "SELECT t.oid, {}, typlen, typalign, CASE WHEN typtype = 'd' THEN 'domain' \
         WHEN t.oid < 16384 OR typtype <> 'b' OR typsend = 'array_send'::regproc THEN typsend::text END, \
         coalesce(nullif(typbasetype, 0), nullif(typelem, 0), \
         (SELECT rngsubtype FROM pg_range WHERE t.oid IN (rngtypid, rngmultitypid))), nullif(typrelid, 0), e.oid, enumlabel \
         FROM pg_type t LEFT JOIN pg_enum e ON enumtypid = t.oid WHERE t.oid = ANY ({oids})",
        slot.writers(&["t", "e"])
    );
    for row in &control.query(&sql).await? {
        let found: &mut Type = facts.types.entry(number(row, 0)).or_default();
        found.writers.extend(writers_of(row));
        (found.storage, found.send) = (storage_of(row), owned(row, 4));
        (found.inner, found.class) = (parsed(row, 5), parsed(row, 6));
        found
            .labels
            .extend(parsed::<u32>(row, 7).zip(parsed::<String>(row, 8)));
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
         SELECT pg_stat_get_xact_numscans({index}), pg_stat_get_xact_tuples_returned({index});"
    );
    let sql = format!("SET LOCAL enable_seqscan = off; SET LOCAL enable_sort = off; {scan} {scan}");
    let values = control.query(&sql).await?.into_iter().flatten().flatten();
    let values: Vec<u64> = values.filter_map(|value| value.parse().ok()).collect();
    Ok(
        matches!(*values, [_, scans, entries, rows, scans_then, entries_then]
        if scans_then == scans + 1 && entries_then == entries + rows),
    )
}

/// Returns the OIDs as a SQL array, or `None` if there are none. Marks them as known, even if the
/// query then finds no row for them.
fn oids_to_load<T: Default>(oids: &[u32], known: &mut BTreeMap<u32, T>) -> Option<String> {
    known.extend(oids.iter().map(|oid| (*oid, T::default())));
    (!oids.is_empty()).then(|| format!("ARRAY{oids:?}::oid[]"))
}

fn number(row: &Row, column: usize) -> u32 {
    parsed(row, column).unwrap_or_default()
}

/// Parses all numbers in a column, regardless of the separators. Transaction IDs lose their epoch.
fn numbers(row: &Row, column: usize) -> Option<Vec<u32>> {
    let words = text(row, column)?.split(|it: char| !it.is_ascii_digit());
    Some(
        words
            .filter_map(|word| Some(word.parse::<u64>().ok()? as u32))
            .collect(),
    )
}

fn writers_of(row: &Row) -> Vec<u32> {
    numbers(row, 1).unwrap_or_default()
}

fn storage_of(row: &Row) -> Storage {
    let alignment = match text(row, 3) {
        Some("d") => 8,
        Some("i") => 4,
        Some("s") => 2,
        _ => 1,
    };
    Storage {
        length: parsed(row, 2).unwrap_or(-1),
        alignment,
    }
}
