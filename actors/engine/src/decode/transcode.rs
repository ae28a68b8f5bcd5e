//! Converts pgoutput messages and COPY rows to the standard form: binary values with text in UTF-8.
//!
//! This is used only for a source that cannot send that form itself ([`crate::decode::value_format`]). Text
//! in the database's encoding is converted to UTF-8 ([`crate::decode::charset`]). Values of common types
//! are converted from text format to binary format. The rewritten message then goes through the
//! normal decoder, so the path for other sources is unaffected.

pub(crate) mod byte_reader;
mod names;
mod text_values;
mod types;
mod values;

use std::collections::HashMap;

use self::byte_reader::ByteReader;
pub use self::{
    names::with_names,
    types::{Shape, Shapes},
};
use crate::decode::charset::Charset;

/// Converts values to binary format with text in UTF-8.
#[derive(Debug)]
pub struct Transcoder {
    charset: Charset,
    shapes: Shapes,
    /// The column type OIDs of each relation, from its latest description.
    relations: HashMap<u32, Vec<u32>>,
    message: Vec<u8>,
    /// The OID of an unknown type that was found nested in a value of `message`.
    unknown: Option<u32>,
}

/// A relation uses a type that was created after the types were loaded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("type {0} is not known yet")]
pub struct UnknownType(pub u32);

impl Transcoder {
    /// Creates a transcoder for a database with this encoding and these types.
    #[must_use]
    pub fn new(charset: Charset, shapes: Shapes) -> Self {
        Self {
            charset,
            shapes,
            relations: HashMap::new(),
            message: Vec::new(),
            unknown: None,
        }
    }

    /// Sets a fallback layout for a type that no longer exists on the server. A known type is left
    /// unchanged.
    pub fn set_fallback_shape(&mut self, oid: u32, shape: Shape) {
        if !self.shapes.has(oid) {
            self.shapes.insert(oid, shape);
        }
    }

    /// Takes over the types of `earlier` that have since been dropped, because older rows in the WAL still use them.
    pub fn keep_types_of(&mut self, earlier: Self) {
        self.shapes.add_dropped(earlier.shapes);
    }

    /// Replaces the type OID `oid` with `to` inside arrays and composites. Rows read from a logical
    /// replica must carry the source's OIDs.
    pub fn remap_oid(&mut self, oid: u32, to: u32) {
        self.shapes.renumbered.insert(oid, to);
    }

    /// Converts a pgoutput message to the standard form. A malformed message is returned unchanged,
    /// so that the decoder reports the error.
    ///
    /// # Errors
    ///
    /// Returns [`UnknownType`] for a relation or a value with an unknown type. The caller must reload
    /// the types from the server.
    pub fn message<'a>(&'a mut self, message: &'a [u8]) -> Result<&'a [u8], UnknownType> {
        self.message.clear();
        let is_written = match message.first() {
            Some(b'I' | b'U' | b'D') => self.row(message).is_some(),
            Some(b'R') => {
                self.describe(message)?;
                self.names(message)
            }
            Some(b'Y' | b'O' | b'M') => self.names(message),
            _ => false,
        };
        if let Some(oid) = self.unknown.take() {
            return Err(UnknownType(oid));
        }
        Ok(if is_written { &self.message } else { message })
    }

    /// Converts the text in a binary COPY row to UTF-8. `columns` holds the column type OIDs, with
    /// `None` for a column that was cast to text.
    ///
    /// A value of an unknown type is copied unchanged, which is safe for both callers. A dump that converts text has
    /// loaded all types in the same snapshot as its rows. A dump that only remaps OIDs does not need the other types.
    pub fn copy_row(&mut self, row: &[u8], columns: &[Option<u32>]) -> Option<&[u8]> {
        self.message.clear();
        let mut pieces = ByteReader(row);
        self.message.extend_from_slice(pieces.take(2)?);
        for column in columns {
            let Some(value) = pieces.length_prefixed()? else {
                self.message.extend_from_slice(&(-1_i32).to_be_bytes());
                continue;
            };
            self.value(*column, value);
        }
        pieces.0.is_empty().then_some(&self.message)
    }

    fn names(&mut self, message: &[u8]) -> bool {
        let charset = self.charset;
        match with_names(message, |name| charset.name(name)) {
            Some(named) => {
                self.message = named;
                true
            }
            None => false,
        }
    }

    /// Records the column types of a relation.
    fn describe(&mut self, message: &[u8]) -> Result<(), UnknownType> {
        let Some((id, columns)) = names::column_types(message) else {
            return Ok(());
        };
        if let Some(unknown) = columns.iter().find(|oid| !self.shapes.has(**oid)) {
            return Err(UnknownType(*unknown));
        }
        self.relations.insert(id, columns);
        Ok(())
    }

    /// Rewrites a row change. Returns `None` if it is malformed or its relation is unknown.
    fn row(&mut self, message: &[u8]) -> Option<()> {
        let mut pieces = ByteReader(message);
        let head = pieces.take(5)?;
        let id = u32::from_be_bytes(*head.last_chunk::<4>()?);
        // Remove the entry temporarily, because writing the values borrows `self` mutably.
        let columns = self.relations.remove(&id)?;
        self.message.extend_from_slice(head);
        let mut written = Some(());
        while written.is_some() && !pieces.0.is_empty() {
            written = self.tuple(&mut pieces, &columns);
        }
        self.relations.insert(id, columns);
        written
    }

    /// Writes a tuple's kind byte and its columns.
    fn tuple(&mut self, pieces: &mut ByteReader<'_>, columns: &[u32]) -> Option<()> {
        let head = pieces.take(3)?;
        self.message.extend_from_slice(head);
        let count = usize::from(u16::from_be_bytes(*head.last_chunk::<2>()?));
        for index in 0..count {
            let kind = pieces.take(1)?;
            match kind {
                b"b" => {
                    let value = pieces.length_prefixed()??;
                    self.message.push(b'b');
                    self.value(Some(*columns.get(index)?), value);
                }
                b"t" => {
                    let value = pieces.length_prefixed()??;
                    self.text(*columns.get(index)?, value);
                }
                _ => self.message.extend_from_slice(kind),
            }
        }
        Some(())
    }

    /// Writes the format byte and the value of a column that arrived in text format.
    fn text(&mut self, type_oid: u32, text: &[u8]) {
        match text_values::to_binary(&self.shapes, type_oid, text) {
            Some(binary) => {
                self.message.push(b'b');
                self.value(Some(type_oid), &binary);
            }
            None => {
                self.message.push(b't');
                self.value(None, text);
            }
        }
    }

    /// Writes a length-prefixed value. A value without a type is treated as text.
    fn value(&mut self, type_oid: Option<u32>, value: &[u8]) {
        let out = &mut self.message;
        self.unknown =
            values::put(self.charset, &self.shapes, type_oid, value, out).or(self.unknown);
    }
}

#[cfg(test)]
mod tests;
