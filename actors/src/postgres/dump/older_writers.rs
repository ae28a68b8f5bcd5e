//! Waits for the transactions whose rows a new dump must contain, because the stream does not.
//!
//! Adding a table to a publication, or altering one of its types, does not wait for the table's writers. PostgreSQL decodes
//! such an *older writer* with the earlier catalog, so the stream omits its rows or has them in the type's old form.
//!
//! The slot retains the catalog rows that any open transaction may need. A table whose relevant catalog rows are all older
//! than the slot's `catalog_xmin` therefore has no open older writer. They all ended before the slot's position.

use std::time::Duration;

use pgcapture_engine::{
    dump::older_writers::{Changes, Xids},
    lsn::Lsn,
};
use tokio::time::{Instant, sleep};

use crate::postgres::{
    Connection, PgError,
    catalog::{self, OpenTransaction, current_slot, with_spares},
    quote_literal,
};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Selects the transactions that changed what the publication sends of each heap in `$1`.
const PUBLICATION_CHANGES: &str = "\
    SELECT heap, p.xmin FROM family, pg_publication p WHERE p.oid IN (TABLE publications) \
    UNION ALL SELECT heap, r.xmin FROM family JOIN pg_publication_rel r ON prrelid = id WHERE prpubid IN (TABLE publications)";

/// The same for published schemas. `SET SCHEMA` rewrites the catalog row of a table's row type.
const SCHEMA_CHANGES: &str = "\
    SELECT heap, unnest(ARRAY[s.xmin, t.xmin]) FROM family JOIN pg_type t ON typrelid = id \
    JOIN pg_publication_namespace s ON pnnspid = typnamespace WHERE pnpubid IN (TABLE publications)";

/// Selects the transactions that changed a label or an attribute of each heap's types.
const TYPE_CHANGES: &str = "\
    SELECT heap, e.xmin FROM types JOIN pg_enum e ON enumtypid = id \
    UNION ALL SELECT heap, a.xmin FROM types JOIN pg_type t ON t.oid = id JOIN pg_attribute a ON attrelid = typrelid";

/// The state of the older writers of some heaps.
#[derive(Debug)]
pub enum OlderWriters {
    /// There is nothing to wait for.
    None,
    /// All of them ended before this server LSN, which standbys will soon pass.
    EndedBefore(Lsn),
    /// This transaction may be one, and did not end in time.
    Open(OpenTransaction),
}

impl OlderWriters {
    /// How long [`Self::wait`] waits.
    pub const TIMEOUT: Duration = Duration::from_secs(5);

    /// Waits for the older writers of `heaps`. `source` is the primary. This locks no table.
    /// `narrow` selects the older ones among the open writers of the changed heaps.
    pub async fn wait(
        source: &mut Connection,
        slot: &str,
        publication: &str,
        heaps: &[u32],
        narrow: impl FnOnce(&Changes, Xids) -> Xids + Send,
    ) -> Result<Self, PgError> {
        let sql = changed_heaps_sql(source.server_version(), slot, publication);
        let mut changes = Changes::new();
        for row in source.query(&sql, &[&heaps]).await? {
            let changed_by = changes.entry(row.get("heap")?).or_default();
            changed_by.insert(row.get("xid")?);
        }
        if changes.is_empty() {
            let slot = catalog::slot(source, slot).await?;
            let position = slot.and_then(|it| it.confirmed_flush_lsn);
            return Ok(position.map_or(Self::None, Self::EndedBefore));
        }
        let deadline = Instant::now() + Self::TIMEOUT;
        let changed_heaps = Vec::from_iter(changes.keys().copied());
        let open = catalog::open_writers(source, &changed_heaps).await?;
        let mut writers = narrow(&changes, open);
        while let Some(&xid) = writers.first() {
            match catalog::open_transaction(source, xid).await? {
                None => drop(writers.pop_first()),
                Some(writer) if Instant::now() >= deadline => return Ok(Self::Open(writer)),
                Some(_) => sleep(POLL_INTERVAL).await,
            }
        }
        // The transaction ID causes a commit record after this LSN, so that standbys pass it even if the source is idle.
        let sql = "SELECT pg_current_wal_insert_lsn() WHERE pg_current_xact_id() IS NOT NULL";
        Ok(Self::EndedBefore(source.query_value(sql, &[]).await?))
    }
}

/// Returns a query for those heaps in `$1` that may have older writers, with their recent changes. A change by the transaction that created a heap
/// does not count, because no other transaction could write to the heap yet.
fn changed_heaps_sql(version: u32, slot: &str, publication: &str) -> String {
    let changes = match version {
        ..150_000 => [PUBLICATION_CHANGES, TYPE_CHANGES].join(" UNION ALL "),
        _ => [PUBLICATION_CHANGES, SCHEMA_CHANGES, TYPE_CHANGES].join(" UNION ALL "),
    };
    format!(
        "WITH RECURSIVE publications AS ({}), \
         family (heap, id) AS (SELECT heap, heap FROM unnest($1::oid[]) heap \
           UNION SELECT heap, inhparent FROM family JOIN pg_inherits ON inhrelid = id), \
         types (heap, id) AS (SELECT attrelid, atttypid FROM pg_attribute WHERE attrelid = ANY ($1) AND atttypid >= 16384 \
           UNION SELECT heap, refobjid FROM types JOIN pg_type t ON t.oid = id, LATERAL (\
             SELECT refobjid, refclassid FROM pg_depend WHERE classid = 'pg_type'::regclass AND objid = t.oid \
             UNION ALL SELECT atttypid, t.tableoid FROM pg_attribute WHERE attrelid = t.typrelid) part \
           WHERE refclassid = t.tableoid AND refobjid >= 16384), \
         changes (heap, changed_by) AS ({changes}) \
         SELECT DISTINCT heap, changed_by::text::oid AS xid FROM changes JOIN pg_attribute created ON attrelid = heap AND attnum = -1 \
         WHERE NOT changed_by = created.xmin AND age(changed_by) BETWEEN 0 AND (SELECT age(catalog_xmin) FROM {})",
        with_spares(&quote_literal(publication)),
        current_slot(slot),
    )
}
