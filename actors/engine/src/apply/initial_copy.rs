//! Pure decision logic for the initial copy, which loads a source's existing rows into a logical
//! replica.
//!
//! The copy uses one snapshot of the source, with a known position. It copies the schema first,
//! then the rows in pieces, then indexes and constraints. Last, it stores the position from which
//! changes are applied.

mod archive;

mod column_order;

mod guarded;

mod key_order;

mod literals;

mod pieces;

mod progress;

mod queue;

mod script;
mod superuser_statements;
mod unused;

pub use self::{
    archive::{ObjectId, RequiredObjects, choose, choose_all},
    column_order::{ColumnTemplate, ColumnTemplates, with_column_order},
    guarded::{EntryKey, GuardedEntries, GuardedEntry, Step, steps},
    key_order::{KeyOrder, OrderedEntry, PrimaryKeyReference},
    literals::standard_statements,
    pieces::{PIECE_BYTES, Piece, TableSize, cut},
    progress::{CopyProgress, CopyStep, TableCopy},
    queue::{PieceQueue, QueuedTable},
    script::{
        has_implicit_operator, not_null_lookalikes, with_bare_row_operators, with_optional_schemas,
        without_column_versions, without_tablespaces,
    },
    superuser_statements::SuperuserStatement,
    unused::{ReplicaCatalog, UnusedKind, UnusedObject, UnusedSelection},
};
