//! The decisions of an initial copy: how a replica that follows its source gets the rows that were there before.
//!
//! A copy is made at one snapshot of the source, whose position is known. The schema comes first, then the rows
//! in pieces, then indexes and constraints, and last the position from which on the changes are applied.
//! Nothing here talks to a server.

mod archive;

mod pieces;

mod progress;

pub use self::{
    archive::{Needed, ObjectId, choose, choose_all, statements, without_tablespaces},
    pieces::{PIECE_BYTES, Piece, TableSize, cut},
    progress::{CopyProgress, CopyStep},
};
