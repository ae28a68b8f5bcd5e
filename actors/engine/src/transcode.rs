//! Messages of pgoutput, and rows of a COPY, that did not come in the usual form: the same in that form.
//!
//! Only for a source that could not be asked for it ([`crate::asked_form`]): texts in the database's own
//! encoding become UTF-8 ([`crate::charset`]), values in text form get their binary form back where their
//! type is a common one. The message is written anew and then decoded as any other, so that nothing on the
//! way of all other sources knows of this. Keeps the types of each relation's columns as last described.

mod from_text;
mod names;
pub(crate) mod pieces;
mod types;
mod values;

use std::collections::HashMap;

use self::pieces::Pieces;
pub use self::{
    names::with_names,
    types::{Shape, Shapes},
};
use crate::charset::Charset;

/// Brings values into the usual form: binary, with texts in UTF-8.
#[derive(Debug)]
pub struct Transcoder {
    charset: Charset,
    shapes: Shapes,
    /// Types of the columns of each relation, in order.
    relations: HashMap<u32, Vec<u32>>,
    message: Vec<u8>,
}

/// A relation has a type that is not among the known ones: it was made since.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("type {0} is not known yet")]
pub struct UnknownType(pub u32);

impl Transcoder {
    /// Prepares for the values of a database.
    #[must_use]
    pub fn new(charset: Charset, shapes: Shapes) -> Self {
        Self {
            charset,
            shapes,
            relations: HashMap::new(),
            message: Vec::new(),
        }
    }

    /// Says what a type is that the server does not know any more.
    pub fn settle(&mut self, oid: u32, shape: Shape) {
        if !self.shapes.has(oid) {
            self.shapes.insert(oid, shape);
        }
    }

    /// Has arrays and composites name a type by another OID: that of the source, in rows of a logical replica.
    pub fn renumber(&mut self, oid: u32, to: u32) {
        self.shapes.renumbered.insert(oid, to);
    }

    /// Returns a message of pgoutput in the usual form. One that is damaged is returned as it is:
    /// the decoder says what is wrong with it.
    ///
    /// # Errors
    ///
    /// [`UnknownType`] for the description of a relation: ask the server for its types again.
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
        Ok(if is_written { &self.message } else { message })
    }

    /// Returns a row of a binary COPY with its texts in UTF-8; `columns` are their types, `None` for
    /// one that was cast to text.
    pub fn copy_row(&mut self, row: &[u8], columns: &[Option<u32>]) -> Option<&[u8]> {
        self.message.clear();
        let mut pieces = Pieces(row);
        self.message.extend_from_slice(pieces.take(2)?);
        for column in columns {
            let Some(value) = pieces.counted()? else {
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

    /// Keeps the types of a relation's columns.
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

    /// Writes a change of a row anew; `None` when it is damaged or its relation is not known.
    fn row(&mut self, message: &[u8]) -> Option<()> {
        let mut pieces = Pieces(message);
        let head = pieces.take(5)?;
        let id = u32::from_be_bytes(*head.last_chunk::<4>()?);
        // Taken out for the time: the values borrow everything else.
        let columns = self.relations.remove(&id)?;
        self.message.extend_from_slice(head);
        let mut written = Some(());
        while written.is_some() && !pieces.0.is_empty() {
            written = self.tuple(&mut pieces, &columns);
        }
        self.relations.insert(id, columns);
        written
    }

    /// Writes the kind of a tuple and its columns.
    fn tuple(&mut self, pieces: &mut Pieces<'_>, columns: &[u32]) -> Option<()> {
        let head = pieces.take(3)?;
        self.message.extend_from_slice(head);
        let count = usize::from(u16::from_be_bytes(*head.last_chunk::<2>()?));
        for place in 0..count {
            let kind = pieces.take(1)?;
            match kind {
                b"b" => {
                    let value = pieces.counted()??;
                    self.message.push(b'b');
                    self.value(Some(*columns.get(place)?), value);
                }
                b"t" => {
                    let value = pieces.counted()??;
                    self.text(*columns.get(place)?, value);
                }
                _ => self.message.extend_from_slice(kind),
            }
        }
        Some(())
    }

    /// Writes a value that came as text, with its kind.
    fn text(&mut self, type_oid: u32, text: &[u8]) {
        match values::from_text(&self.shapes, type_oid, text) {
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

    /// Writes the length of a value and the value; without a type it is text.
    fn value(&mut self, type_oid: Option<u32>, value: &[u8]) {
        let out = &mut self.message;
        values::put(self.charset, &self.shapes, type_oid, value, out);
    }
}

#[cfg(test)]
mod tests;
