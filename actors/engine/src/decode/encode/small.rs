//! Single-pass encoding of typical rows into a scratch buffer, which is then copied to the batch.
//!
//! A change is prefixed with its varint length. Computing that length first costs an extra pass
//! over all columns, so this module writes the row first and takes the length from the result. Most
//! fields have a short name and value. Their constant bytes are copied as one fixed-size block, in
//! which the two lengths are then patched. Rows that do not fit use the parent module's two-pass
//! encoder.

use prost::encoding::encode_varint;

use super::{
    CHANGE_NEW, CHANGE_OLD, CHANGE_UNCHANGED, FIELD_BINARY, RowChange, RowError, text_tag,
};
use crate::decode::{
    pgoutput::{ColumnValue, OldTuple},
    relations::{Column, TEMPLATE_BYTES},
};

/// Size of the scratch buffer. 16 KiB fits the rows of most tables and stays in the L1 cache.
const SCRATCH_BYTES: usize = 16 * 1024;

/// Lengths below this encode as a one-byte varint.
const ONE_BYTE_LENGTH: usize = 0x80;

const VARINT_BYTES_MAX: usize = 10;

/// A reusable buffer for encoding typical rows, allocated once.
#[derive(Debug)]
pub struct RowScratch {
    bytes: Box<[u8]>,
}

impl Default for RowScratch {
    fn default() -> Self {
        Self {
            bytes: vec![0; SCRATCH_BYTES].into_boxed_slice(),
        }
    }
}

impl RowChange<'_> {
    /// Writes the encoded `pgcapture.Change`. Returns `None` if the row is too large for `scratch`.
    ///
    /// # Errors
    ///
    /// Returns [`RowError`] if the row does not match its relation.
    #[inline]
    pub fn write_small<'s>(
        &self,
        scratch: &'s mut RowScratch,
    ) -> Result<Option<&'s [u8]>, RowError> {
        let mut out = ScratchWriter {
            bytes: &mut scratch.bytes,
            at: 0,
        };
        let mut fits = out.put(self.relation.change_head(self.operation));
        if let Some(new) = self.new {
            self.check_count(new)?;
            // Most rows have no old row to merge, and are faster without that iterator.
            fits = fits.and_then(|()| match self.old {
                Some(OldTuple::Full(_)) => out.put_fields(CHANGE_NEW, self.new_fields(new)),
                Some(OldTuple::Key(_)) | None => {
                    out.put_fields(CHANGE_NEW, self.relation.columns.iter().zip(new.columns()))
                }
            });
        }
        if let Some(old) = self.old {
            self.check_count(old.tuple())?;
            fits = fits.and_then(|()| out.put_fields(CHANGE_OLD, self.old_fields(old)));
        }
        let written = out.at;
        Ok(fits.and_then(|()| scratch.bytes.get(..written)))
    }
}

/// A write cursor into the scratch buffer. Its methods return `None` when the buffer is full.
struct ScratchWriter<'a> {
    bytes: &'a mut [u8],
    at: usize,
}

impl ScratchWriter<'_> {
    #[inline]
    fn put_fields<'a>(
        &mut self,
        tag: u8,
        fields: impl Iterator<Item = (&'a Column, ColumnValue<'a>)>,
    ) -> Option<()> {
        for (column, value) in fields {
            self.put_field(tag, column, value)?;
        }
        Some(())
    }

    #[inline(always)]
    fn put_field(&mut self, tag: u8, column: &Column, value: ColumnValue<'_>) -> Option<()> {
        let (kind, bytes) = match value {
            ColumnValue::Null => return self.put_counted(tag, &column.prefix),
            ColumnValue::Unchanged => {
                return self.put_counted(CHANGE_UNCHANGED, column.name.as_bytes());
            }
            ColumnValue::Text(bytes) => (text_tag(bytes), bytes),
            ColumnValue::Binary(bytes) => (FIELD_BINARY, bytes),
        };
        let prefix = column.prefix.len();
        let inner = prefix + 2 + bytes.len();
        match &column.template {
            Some(piece) if inner < ONE_BYTE_LENGTH => {
                let window = self.bytes.get_mut(self.at..)?;
                let window = window.first_chunk_mut::<TEMPLATE_BYTES>()?;
                *window = *piece;
                let [first, second, rest @ ..] = window;
                (*first, *second) = (tag, inner as u8);
                let target = rest.get_mut(prefix..prefix + 2)?.first_chunk_mut()?;
                *target = [kind, bytes.len() as u8];
                self.at += prefix + 4;
                self.put_value(bytes)
            }
            _ => self.put_long(tag, column, kind, bytes),
        }
    }

    fn put_counted(&mut self, tag: u8, bytes: &[u8]) -> Option<()> {
        self.put(&[tag])?;
        self.put_varint(bytes.len())?;
        self.put(bytes)
    }

    fn put_long(&mut self, tag: u8, column: &Column, kind: u8, value: &[u8]) -> Option<()> {
        let inner = super::inner_length(column, ColumnValue::Binary(value));
        self.put(&[tag])?;
        self.put_varint(inner)?;
        self.put(&column.prefix)?;
        self.put(&[kind])?;
        self.put_varint(value.len())?;
        self.put(value)
    }

    /// Copies the common fixed sizes (numbers, timestamps and UUIDs) inline, without a `memcpy`
    /// call.
    #[inline]
    fn put_value(&mut self, value: &[u8]) -> Option<()> {
        match value.len() {
            4 => self.put_fixed::<4>(value),
            8 => self.put_fixed::<8>(value),
            16 => self.put_fixed::<16>(value),
            _ => self.put(value),
        }
    }

    #[inline]
    fn put_fixed<const N: usize>(&mut self, value: &[u8]) -> Option<()> {
        let target = self.bytes.get_mut(self.at..)?.first_chunk_mut::<N>()?;
        *target = *value.first_chunk::<N>()?;
        self.at += N;
        Some(())
    }

    #[inline]
    fn put(&mut self, bytes: &[u8]) -> Option<()> {
        let end = self.at + bytes.len();
        self.bytes.get_mut(self.at..end)?.copy_from_slice(bytes);
        self.at = end;
        Some(())
    }

    #[inline]
    fn put_varint(&mut self, value: usize) -> Option<()> {
        let room = self.bytes.get_mut(self.at..)?;
        if let (Ok(short @ ..0x80), Some(target)) = (u8::try_from(value), room.first_mut()) {
            *target = short;
            self.at += 1;
            return Some(());
        }
        let (before, mut room) = (room.len(), room);
        if before < VARINT_BYTES_MAX {
            return None;
        }
        encode_varint(value as u64, &mut room);
        self.at += before - room.len();
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::decode::{
        pgoutput::Message,
        relations::{Operation, Relation},
    };

    /// Builds a relation with the named columns, and an INSERT message with `values`.
    fn row(names: &[&str], values: &[Option<&[u8]>]) -> (Relation, Vec<u8>) {
        let count = u16::try_from(names.len()).unwrap().to_be_bytes();
        let mut relation = [b"R\0\0\0\x01s\0t\0d", &count[..]].concat();
        for name in names {
            relation.extend([b"\0", name.as_bytes(), b"\0\0\0\0\x17\xff\xff\xff\xff"].concat());
        }
        let mut insert = [b"I\0\0\0\x01N", &count[..]].concat();
        for value in values {
            match value {
                None => insert.push(b'n'),
                Some(bytes) => {
                    insert.push(b'b');
                    insert.extend(u32::try_from(bytes.len()).unwrap().to_be_bytes());
                    insert.extend(*bytes);
                }
            }
        }
        let Ok(Message::Relation(relation)) = Message::parse(&relation) else {
            panic!("{relation:?}");
        };
        (Relation::new(&relation), insert)
    }

    /// Encodes a row with both encoders. Returns the single-pass output, if the row fitted, and the
    /// two-pass output.
    fn encode(relation: &Relation, insert: &[u8]) -> (Option<Vec<u8>>, Vec<u8>) {
        let Ok(Message::Insert(insert)) = Message::parse(insert) else {
            panic!("{insert:?}");
        };
        let row = RowChange {
            relation,
            operation: Operation::Insert,
            new: Some(insert.new),
            old: None,
        };
        let length = row.length().unwrap();
        let mut two_walks = BytesMut::new();
        row.write(length, &mut two_walks);
        let mut scratch = RowScratch::default();
        let small = row.write_small(&mut scratch).unwrap();
        let head = length.message() - length.change;
        (small.map(<[u8]>::to_vec), two_walks[head..].to_vec())
    }

    #[test]
    fn single_pass_and_two_pass_encodings_match_at_every_length() {
        let name = "n".repeat(200);
        for name_bytes in (0..40).chain([118, 119, 120, 121, 122, 123, 124, 125, 126, 127, 200]) {
            for value_bytes in (0..140).chain([300, 16_000]) {
                let value = vec![b'x'; value_bytes];
                let names = [&name[..name_bytes], "b", "c"];
                let (relation, insert) = row(&names, &[Some(&value), None, Some(&[1; 8])]);
                let (small, two_walks) = encode(&relation, &insert);
                assert_eq!(small, Some(two_walks), "{name_bytes}, {value_bytes}");
            }
        }
    }

    #[test]
    fn a_row_is_encoded_in_one_pass_if_it_fits_the_scratch_buffer() {
        let mut taken = 0;
        for missing in 0..100 {
            let value = vec![b'x'; SCRATCH_BYTES - missing];
            let (relation, insert) = row(&["a", "b"], &[Some(&value), Some(&[1; 4])]);
            let (small, two_walks) = encode(&relation, &insert);
            // A short field at the very end may not fit, because its fixed-size block is written in
            // full.
            assert!(small.is_none() || two_walks.len() <= SCRATCH_BYTES);
            assert!(small.is_some() || two_walks.len() + TEMPLATE_BYTES > SCRATCH_BYTES);
            taken += usize::from(small.is_some_and(|small| small == two_walks));
        }
        assert!((1..100).contains(&taken), "{taken}");
    }
}
