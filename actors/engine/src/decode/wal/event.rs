//! Classifies WAL records for logical decoding, like PostgreSQL's `decode.c`. Most records are
//! irrelevant.

use super::{
    catalog_rows::FileNode,
    fields::{Fields, words},
    format::Format,
    records::Record,
};
use crate::lsn::{Lsn, PgTime};

/// Resource managers.
const RM_XLOG: u8 = 0;
const RM_XACT: u8 = 1;
const RM_STANDBY: u8 = 8;
const RM_HEAP2: u8 = 9;
const RM_HEAP: u8 = 10;
const RM_MESSAGE: u8 = 21;

/// The bits of a record's `info` that select the record type within its resource manager.
const OPERATION: u8 = 0x70;
const COMMIT: (u8, u8) = (RM_XACT, 0x00);
const ABORT: (u8, u8) = (RM_XACT, 0x20);
const COMMIT_PREPARED: (u8, u8) = (RM_XACT, 0x30);
const ABORT_PREPARED: (u8, u8) = (RM_XACT, 0x40);
const INVALIDATIONS: (u8, u8) = (RM_XACT, 0x60);
const RUNNING: (u8, u8) = (RM_STANDBY, 0x10);
const MULTI_INSERT: (u8, u8) = (RM_HEAP2, 0x50);
const NEW_CID: (u8, u8) = (RM_HEAP2, 0x70);
const INSERT: (u8, u8) = (RM_HEAP, 0x00);
const DELETE: (u8, u8) = (RM_HEAP, 0x10);
const UPDATE: (u8, u8) = (RM_HEAP, 0x20);
const TRUNCATE: (u8, u8) = (RM_HEAP, 0x30);
const HOT_UPDATE: (u8, u8) = (RM_HEAP, 0x40);
const CONFIRM: (u8, u8) = (RM_HEAP, 0x50);
const MESSAGE: (u8, u8) = (RM_MESSAGE, 0x00);

/// Flags of heap records (`heapam_xlog.h`).
const INSERT_IS_LAST: u8 = 1 << 1;
const INSERT_IS_SPECULATIVE: u8 = 1 << 2;
const INSERT_HAS_NEW: u8 = 1 << 3;
const INSERT_IS_TOAST: u8 = 1 << 4;
const UPDATE_HAS_OLD: u8 = 1 << 2 | 1 << 3;
const UPDATE_HAS_NEW: u8 = 1 << 4;
const DELETE_HAS_OLD: u8 = 1 << 1 | 1 << 2;
const DELETE_IS_SUPER: u8 = 1 << 3;

/// Flag bits that are unassigned in the supported versions.
const INSERT_UNKNOWN: u8 = 0xC0;
const UPDATE_UNKNOWN: u8 = 0x80;
const DELETE_UNKNOWN: u8 = 0xE0;

/// Flags for the optional parts of a commit or abort record (`xact.h`).
pub(super) const HAS_INFO: u8 = 0x80;
pub(super) const HAS_DATABASE: u32 = 1 << 0;
const HAS_SUBTRANSACTIONS: u32 = 1 << 1;
const HAS_FILES: u32 = 1 << 2;
const HAS_INVALIDATIONS: u32 = 1 << 3;
const HAS_TWO_PHASE: u32 = 1 << 4;
const HAS_ORIGIN: u32 = 1 << 5;
const HAS_GID: u32 = 1 << 7;
const HAS_STATISTICS: u32 = 1 << 8;

/// The size of a `SharedInvalidationMessage`, and the first byte of one that invalidates a
/// relation.
const INVALIDATION_BYTES: usize = 16;
const OF_RELATION: u8 = 0xFE;

/// IDs of a record's fragment headers, and block flags (`xlogrecord.h`).
pub(super) const DATA_SHORT: u8 = 255;
pub(super) const DATA_LONG: u8 = 254;
pub(super) const ORIGIN: u8 = 253;
pub(super) const TOPLEVEL_XID: u8 = 252;
const BLOCK_MAX: u8 = 32;
const HAS_IMAGE: u8 = 0x10;
const SAME_RELATION: u8 = 0x80;
const IMAGE_HAS_HOLE: u8 = 0x01;

/// The size of `xl_heap_header`, which starts each tuple in the WAL.
const TUPLE_HEADER_BYTES: usize = 5;

pub(super) const fn is_commit(manager: u8, info: u8) -> bool {
    matches!((manager, info & OPERATION), COMMIT | COMMIT_PREPARED)
}

/// Returns whether a record is known to be irrelevant to logical decoding. Any other record may
/// carry rows, because a resource manager can have its own decoder (`rm_decode`).
const fn is_irrelevant(manager: u8, info: u8) -> bool {
    matches!(
        (manager, info >> 4),
        // Checkpoints, page images and the like.
        (RM_XLOG, 0x0..=0xB | 0xD | 0xE)
            // PREPARE and the assignment of subtransactions.
            | (RM_XACT, 0x1 | 0x5 | 0x9 | 0xD)
            // Locks, and invalidations without a transaction.
            | (RM_STANDBY, 0x0 | 0x2)
            // Both heap resource managers use all eight operation codes, so none is unknown. The operations that are
            // not decoded prune, freeze, lock or update in place.
            | (RM_HEAP2 | RM_HEAP, _)
            // The built-in managers without a decoder (`rmgrlist.h`).
            | (2..=7 | 11..=20, _)
    )
}

/// The meaning of a WAL record for one database.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event<'a> {
    Nothing,
    /// Only the server can interpret the record or tell which database it belongs to.
    Unknown,
    Change(Change<'a>),
    Inserts(Inserts<'a>),
    /// A logical message outside any transaction.
    Message(Change<'a>),
    /// A transaction wrote a system catalog row.
    Catalog {
        top_xid: u32,
        file: FileNode,
    },
    /// A command that changed a system catalog has ended. The rest of its transaction is decoded
    /// with the new catalog rows.
    CommandEnd,
    Commit(End<'a>),
    Abort(End<'a>),
    /// A running-transactions record. Every transaction before `oldest` has ended. `xids` are the
    /// transactions that other sessions cannot see yet.
    Running {
        oldest: u32,
        xids: &'a [u8],
    },
}

/// One change within a transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Change<'a> {
    /// The end LSN of the change's record.
    pub(super) lsn: Lsn,
    pub(super) kind: Kind,
    pub(super) file: FileNode,
    /// The old key or row, the prefix of a logical message, or the TRUNCATE flags. Empty if there
    /// is none.
    pub(super) old: &'a [u8],
    /// The new row, the content of a logical message, or the OIDs of the truncated tables.
    pub(super) new: &'a [u8],
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Insert,
    /// An insert from a multi-insert batch. More rows follow whose TOAST chunks were written before
    /// this row.
    MultiInsert,
    /// The speculative insert of an `ON CONFLICT`. It takes effect only when confirmed.
    Speculative,
    Confirm,
    SpeculativeAbort,
    Update,
    Delete,
    Truncate,
    Message,
    /// A row of a TOAST table.
    Chunk,
}

impl Kind {
    /// All variants in discriminant order.
    pub(super) const ALL: [Self; 10] = [
        Self::Insert,
        Self::MultiInsert,
        Self::Speculative,
        Self::Confirm,
        Self::SpeculativeAbort,
        Self::Update,
        Self::Delete,
        Self::Truncate,
        Self::Message,
        Self::Chunk,
    ];
}

/// The rows of a multi-insert record, which `COPY` writes for one page.
#[derive(Clone, Copy, Debug)]
pub(super) struct Inserts<'a> {
    /// `new` holds the remaining rows. `kind` is the kind of the last row.
    rest: Change<'a>,
}

impl<'a> Iterator for Inserts<'a> {
    type Item = Change<'a>;

    fn next(&mut self) -> Option<Change<'a>> {
        let mut fields = Fields(self.rest.new);
        let length = usize::from(fields.u16()?) + TUPLE_HEADER_BYTES;
        let new = fields.take(length)?;
        self.rest.new = fields.0.get(length % 2..).unwrap_or_default();
        let kind = match self.rest.new {
            [] => self.rest.kind,
            _ => Kind::MultiInsert,
        };
        Some(Change {
            kind,
            new,
            ..self.rest
        })
    }
}

/// A commit or abort record.
#[derive(Clone, Copy, Debug)]
pub(super) struct End<'a> {
    pub(super) xid: u32,
    /// The timestamp from the replication origin if there is one, otherwise the local timestamp.
    pub(super) time: PgTime,
    subtransactions: &'a [u8],
    invalidations: &'a [u8],
}

impl End<'_> {
    /// Returns the transaction's ID and the IDs of the subtransactions that end with it.
    pub(super) fn xids(&self) -> impl Iterator<Item = u32> {
        std::iter::once(self.xid).chain(words(self.subtransactions))
    }

    /// Returns whether the transaction changed a system catalog of the decoded database.
    pub(super) const fn has_invalidations(&self) -> bool {
        !self.invalidations.is_empty()
    }

    /// Returns the OIDs of the relations whose definition the transaction may have changed. 0 means
    /// all relations.
    pub(super) fn invalidated(&self) -> impl Iterator<Item = u32> {
        let (all, _) = self.invalidations.as_chunks::<INVALIDATION_BYTES>();
        all.iter()
            .filter(|message| message.first() == Some(&OF_RELATION))
            .filter_map(|message| words(message).nth(2))
    }

    /// Returns the hashed keys of the catalog rows that the transaction wrote. See [`oid_hash`].
    pub(super) fn invalidated_keys(&self) -> impl Iterator<Item = u32> {
        let (all, _) = self.invalidations.as_chunks::<INVALIDATION_BYTES>();
        // The first byte is the ID of a catalog cache unless it is negative.
        all.iter()
            .filter(|message| message.first().is_some_and(|id| id.cast_signed() >= 0))
            .filter_map(|message| words(message).nth(2))
    }
}

/// Returns the catalog cache hash of an OID key (`murmurhash32`).
pub(super) const fn oid_hash(oid: u32) -> u32 {
    let hash = (oid ^ (oid >> 16)).wrapping_mul(0x85EB_CA6B);
    let hash = (hash ^ (hash >> 13)).wrapping_mul(0xC2B2_AE35);
    hash ^ (hash >> 16)
}

/// The parts of a record that decoding uses.
#[derive(Clone, Copy, Debug, Default)]
struct Parts<'a> {
    /// `database`, `file` and `block` refer to block reference 0.
    database: u32,
    file: FileNode,
    block: &'a [u8],
    main: &'a [u8],
}

impl<'a> Event<'a> {
    /// Parses a record. Returns `None` if it does not match the layout of its type.
    #[inline]
    pub(super) fn of(record: &Record<'a>, format: Format, database: u32) -> Option<Self> {
        let main = || Some(Fields(Parts::of(record.body, format)?.main));
        let ended = || end(record, main()?, format, database);
        // The other resource managers use the highest bit as a flag.
        let operation = match record.manager {
            RM_STANDBY | RM_MESSAGE => record.info & 0xF0,
            _ => record.info & OPERATION,
        };
        let (of, event) = match (record.manager, operation) {
            kind @ (INSERT | MULTI_INSERT | UPDATE | HOT_UPDATE | DELETE | CONFIRM) => {
                let parts = Parts::of(record.body, format)?;
                (parts.database, row(kind, record.end, parts)?)
            }
            // No changes of other databases are buffered, so their commits and aborts have no
            // effect.
            COMMIT | COMMIT_PREPARED => (database, Self::Commit(ended()?)),
            ABORT | ABORT_PREPARED => (database, Self::Abort(ended()?)),
            RUNNING => (database, running(main()?)?),
            INVALIDATIONS => (database, Self::CommandEnd),
            TRUNCATE => truncate(record.end, main()?)?,
            MESSAGE => message(record.end, main()?)?,
            NEW_CID => {
                let mut main = main()?;
                let top_xid = main.u32()?;
                let (of, file) = locator(main.skip(12)?)?;
                (of, Self::Catalog { top_xid, file })
            }
            _ if is_irrelevant(record.manager, record.info) => return Some(Self::Nothing),
            _ => return Some(Self::Unknown),
        };
        Some(if of == database { event } else { Self::Nothing })
    }
}

impl<'a> Parts<'a> {
    #[inline]
    fn of(body: &'a [u8], format: Format) -> Option<Self> {
        let (mut fields, mut parts) = (Fields(body), Self::default());
        let (mut blocks, mut main, mut first) = (0, 0, 0..0);
        while fields.0.len() > blocks + main {
            match fields.u8()? {
                DATA_SHORT => main = usize::from(fields.u8()?),
                DATA_LONG => main = fields.u32()? as usize,
                ORIGIN => drop(fields.u16()?),
                TOPLEVEL_XID => drop(fields.u32()?),
                id @ 0..=BLOCK_MAX => {
                    let (flags, length) = (fields.u8()?, usize::from(fields.u16()?));
                    if flags & HAS_IMAGE != 0 {
                        blocks += usize::from(fields.u16()?);
                        let image = fields.skip(2)?.u8()?;
                        if image & IMAGE_HAS_HOLE != 0 && image & format.compressed_image != 0 {
                            fields.skip(2)?;
                        }
                    }
                    if id == 0 {
                        (parts.database, parts.file) = locator(&mut fields)?;
                        first = blocks..blocks + length;
                    } else if flags & SAME_RELATION == 0 {
                        locator(&mut fields)?;
                    }
                    fields.skip(4)?;
                    blocks += length;
                }
                _ => return None,
            }
        }
        parts.block = fields.take(blocks)?.get(first)?;
        parts.main = fields.take(main)?;
        Some(parts)
    }
}

/// Reads a `RelFileLocator` and returns its database OID and file.
#[inline]
fn locator(fields: &mut Fields<'_>) -> Option<(u32, FileNode)> {
    let (tablespace, database, number) = (fields.u32()?, fields.u32()?, fields.u32()?);
    Some((database, FileNode { number, tablespace }))
}

fn bare(kind: Kind, lsn: Lsn) -> Change<'static> {
    Change {
        lsn,
        kind,
        file: FileNode::default(),
        old: &[],
        new: &[],
    }
}

/// Decodes a heap record. A record without tuple data is ignored: it comes from a system catalog, a
/// table rewrite, or a DELETE without a replica identity.
#[inline]
fn row(operation: (u8, u8), lsn: Lsn, parts: Parts<'_>) -> Option<Event<'_>> {
    let (mut main, file, new) = (Fields(parts.main), parts.file, parts.block);
    let (kind, old): (_, &[u8]) = match operation {
        INSERT => match main.skip(2)?.u8()? {
            flags if flags & INSERT_UNKNOWN != 0 => return Some(Event::Unknown),
            flags if flags & INSERT_HAS_NEW == 0 => return Some(Event::Nothing),
            flags if flags & INSERT_IS_TOAST != 0 => (Kind::Chunk, &[]),
            flags if flags & INSERT_IS_SPECULATIVE != 0 => (Kind::Speculative, &[]),
            _ => (Kind::Insert, &[]),
        },
        MULTI_INSERT => match main.u8()? {
            flags if flags & INSERT_UNKNOWN != 0 => return Some(Event::Unknown),
            flags if flags & INSERT_HAS_NEW == 0 => return Some(Event::Nothing),
            flags if flags & INSERT_IS_LAST == 0 => (Kind::MultiInsert, &[]),
            _ => (Kind::Insert, &[]),
        },
        UPDATE | HOT_UPDATE => match main.skip(7)?.u8()? {
            flags if flags & UPDATE_UNKNOWN != 0 => return Some(Event::Unknown),
            flags if flags & UPDATE_HAS_NEW == 0 => return Some(Event::Nothing),
            flags if flags & UPDATE_HAS_OLD == 0 => (Kind::Update, &[]),
            _ => (Kind::Update, main.skip(6)?.0),
        },
        DELETE => match main.skip(7)?.u8()? {
            flags if flags & DELETE_UNKNOWN != 0 => return Some(Event::Unknown),
            flags if flags & DELETE_IS_SUPER != 0 => (Kind::SpeculativeAbort, &[]),
            flags if flags & DELETE_HAS_OLD == 0 => return Some(Event::Nothing),
            _ => (Kind::Delete, main.0),
        },
        _ => (Kind::Confirm, &[]),
    };
    let change = Change {
        lsn,
        kind,
        file,
        old,
        new,
    };
    if operation != MULTI_INSERT {
        return Some(Event::Change(change));
    }
    let inserts = Inserts { rest: change };
    (inserts.count() == usize::from(main.skip(1)?.u16()?)).then_some(Event::Inserts(inserts))
}

fn end<'a>(
    record: &Record<'_>,
    mut main: Fields<'a>,
    format: Format,
    database: u32,
) -> Option<End<'a>> {
    let (mut time, mut xid) = (main.u64()?, record.xid);
    let has = if record.info & HAS_INFO == 0 {
        0
    } else {
        main.u32()?
    };
    let mut is_ours = true;
    if has & HAS_DATABASE != 0 {
        is_ours = main.u32()? == database;
        main.skip(4)?;
    }
    let mut list = |part: u32, item_bytes| match has & part {
        0 => Some([].as_slice()),
        _ => main.list(item_bytes),
    };
    let subtransactions = list(HAS_SUBTRANSACTIONS, 4)?;
    list(HAS_FILES, 12)?;
    list(HAS_STATISTICS, format.statistic_bytes)?;
    let invalidations = list(HAS_INVALIDATIONS, INVALIDATION_BYTES)?;
    if has & HAS_TWO_PHASE != 0 {
        xid = main.u32()?;
    }
    if has & HAS_GID != 0 {
        main.c_string()?;
    }
    if has & HAS_ORIGIN != 0 {
        time = main.skip(8)?.u64()?;
    }
    main.0.is_empty().then_some(End {
        xid,
        time: PgTime(time.cast_signed()),
        subtransactions,
        invalidations: if is_ours { invalidations } else { &[] },
    })
}

fn running(mut main: Fields<'_>) -> Option<Event<'_>> {
    let (count, subtransactions) = (main.u32()? as usize, main.u32()? as usize);
    let (oldest, xids) = (main.skip(8)?.u32()?, main.skip(4)?.take(4 * count)?);
    (main.0.len() == 4 * subtransactions).then_some(Event::Running { oldest, xids })
}

fn truncate(lsn: Lsn, mut main: Fields<'_>) -> Option<(u32, Event<'_>)> {
    let (database, count) = (main.u32()?, main.u32()? as usize);
    let change = Change {
        old: main.take(1)?,
        new: main.skip(3)?.take(4 * count)?,
        ..bare(Kind::Truncate, lsn)
    };
    main.0
        .is_empty()
        .then_some((database, Event::Change(change)))
}

fn message(lsn: Lsn, mut main: Fields<'_>) -> Option<(u32, Event<'_>)> {
    let (database, is_transactional) = (main.u32()?, main.u8()? != 0);
    let (prefix, content) = (main.skip(3)?.u64()?, main.u64()?);
    let change = Change {
        old: main.take(usize::try_from(prefix).ok()?)?,
        new: main.take(usize::try_from(content).ok()?)?,
        ..bare(Kind::Message, lsn)
    };
    Some(match is_transactional {
        true => (database, Event::Change(change)),
        false => (database, Event::Message(change)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_unknown(manager: u8, info: u8, body: &[u8]) -> bool {
        let record = Record {
            lsn: Lsn(8),
            end: Lsn(64),
            xid: 7,
            info,
            manager,
            body,
        };
        let format = Format::of(180_000).unwrap();
        matches!(Event::of(&record, format, 0), Some(Event::Unknown))
    }

    #[test]
    fn only_the_built_in_resource_managers_are_known() {
        for manager in 0..=u8::MAX {
            assert_eq!(is_unknown(manager, 0, &[]), manager > 21, "{manager}");
        }
    }

    #[test]
    fn unassigned_record_types_and_flags_are_unknown() {
        for (manager, info) in [
            (RM_XLOG, 0xF0),
            (RM_XACT, 0x70),
            (RM_STANDBY, 0x30),
            (RM_STANDBY, 0x90),
            (RM_MESSAGE, 0x10),
            (RM_MESSAGE, 0x80),
        ] {
            assert!(is_unknown(manager, info, &[]), "{manager} {info:#x}");
        }
        let insert = |flags| [DATA_SHORT, 3, 1, 0, flags];
        assert!(!is_unknown(RM_HEAP, 0, &insert(INSERT_HAS_NEW)));
        assert!(is_unknown(RM_HEAP, 0, &insert(0x40)));
    }
}
