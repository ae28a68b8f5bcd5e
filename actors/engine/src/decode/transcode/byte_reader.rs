//! Bounds-checked reader for byte slices with a known layout.

/// The unread bytes. Each method consumes bytes from the front. After a method returns `None`, the
/// reader must not be used again.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ByteReader<'a>(pub(crate) &'a [u8]);

impl<'a> ByteReader<'a> {
    pub(crate) fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (piece, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(piece)
    }

    pub(crate) fn u16(&mut self) -> Option<u16> {
        Some(u16::from_be_bytes(*self.take(2)?.first_chunk()?))
    }

    pub(crate) fn u32(&mut self) -> Option<u32> {
        Some(u32::from_be_bytes(*self.take(4)?.first_chunk()?))
    }

    /// Reads a length-prefixed value. The inner `None` is SQL NULL, which has a negative length.
    pub(crate) fn length_prefixed(&mut self) -> Option<Option<&'a [u8]>> {
        let length = self.u32()?.cast_signed();
        match usize::try_from(length) {
            Ok(length) => self.take(length).map(Some),
            Err(_) => Some(None),
        }
    }

    /// Reads a NUL-terminated string and consumes the terminator.
    pub(crate) fn c_string(&mut self) -> Option<&'a [u8]> {
        let length = self.0.iter().position(|byte| *byte == 0)?;
        let text = self.take(length)?;
        self.take(1)?;
        Some(text)
    }
}
