//! Cuts the log, which comes in pieces of any size, into its records (`xlogreader.c`).
//!
//! Every page is checked for its address, every record for its checksum and its link to the one before: none is
//! passed over by mistake. A record that lies on one page of one piece is borrowed from there.

use super::{doubt::Doubt, fields::Fields, format::WalLayout};
use crate::lsn::Lsn;

/// The flag of a page that begins with the rest of a record.
const CONTINUES: u16 = 0x0001;

/// Header of a page, and of the first one of a segment.
pub(super) const PAGE_HEADER_BYTES: usize = 24;
pub(super) const LONG_PAGE_HEADER_BYTES: usize = 40;

/// The part of a record's header that stands before its checksum.
const CHECKED_BYTES: usize = 20;

/// Up to this size a copy costs less than a second call for the checksum.
const JOINED_BYTES_MAX: usize = 1_024;

/// Records begin at multiples of this.
const ALIGNMENT: u64 = 8;

/// The manager of the log itself, and its record after which a segment is left empty.
const RM_XLOG: u8 = 0;
const SWITCH: u8 = 0x40;

/// Only logical messages and whole old rows come near it.
const RECORD_BYTES_MAX: usize = 128 << 20;

/// Memory that stays after a larger record.
const KEPT_BYTES_MAX: usize = 1 << 20;

/// A whole record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Record<'a> {
    pub(super) lsn: Lsn,
    pub(super) end: Lsn,
    pub(super) xid: u32,
    pub(super) info: u8,
    pub(super) manager: u8,
    /// Everything behind its header.
    pub(super) body: &'a [u8],
}

/// See the module.
#[derive(Clone, Debug)]
pub(super) struct Records {
    layout: WalLayout,
    /// `None` takes the pages of any version.
    magic: Option<u16>,
    /// Position of the next byte.
    at: u64,
    /// Where the next header of a page begins, or the one that is not whole yet.
    next_page: u64,
    page_header: Vec<u8>,
    /// No record begins before.
    next_record: u64,
    /// Where the record begins of which `partial` has the first bytes.
    open: Option<u64>,
    partial: Vec<u8>,
    previous: Option<u64>,
    /// For [`checksum`].
    joined: Vec<u8>,
}

impl Records {
    /// Reads bytes that begin `at`. `first` is on the same page: where a record begins or ends.
    pub(super) const fn new(layout: WalLayout, magic: Option<u16>, at: Lsn, first: Lsn) -> Self {
        Self {
            layout,
            magic,
            at: at.0,
            next_page: at.0.next_multiple_of(layout.page_bytes),
            page_header: Vec::new(),
            next_record: first.0,
            open: None,
            partial: Vec::new(),
            previous: None,
            joined: Vec::new(),
        }
    }

    /// Returns the position of the next byte.
    pub(super) const fn at(&self) -> Lsn {
        Lsn(self.at)
    }

    /// Takes the next record off `input`; `None` when all of that is used up.
    #[inline]
    pub(super) fn next<'r, 'i: 'r>(
        &'r mut self,
        input: &mut &'i [u8],
    ) -> Result<Option<Record<'r>>, Doubt> {
        let (lsn, bytes) = loop {
            if input.is_empty() {
                return Ok(None);
            }
            if self.at >= self.next_page {
                self.take_page_header(input)?;
            } else if self.at < self.next_record {
                self.take(input, self.next_record - self.at);
            } else if let Some(lsn) = self.open {
                if self.take_part(input)? {
                    self.open = None;
                    break (lsn, self.partial.as_slice());
                }
            } else {
                let here = (self.next_page - self.at).min(input.len() as u64);
                match Fields(input).u32().map(u64::from) {
                    Some(length) if length <= here => break (self.at, self.take(input, length)),
                    _ => self.begin_parts(),
                }
            }
        };
        let Some(mut record) = parse(bytes, lsn, self.previous, &mut self.joined) else {
            return Err(malformed("a record", lsn));
        };
        self.previous = Some(lsn);
        self.next_record = self.at.next_multiple_of(ALIGNMENT);
        if record.manager == RM_XLOG && record.info & 0xF0 == SWITCH {
            // The pages in between have no headers.
            self.next_record = self.at.next_multiple_of(self.layout.segment_bytes);
            self.next_page = self.next_record;
        }
        record.end = Lsn(self.next_record);
        Ok(Some(record))
    }

    #[inline]
    fn take<'i>(&mut self, input: &mut &'i [u8], most: u64) -> &'i [u8] {
        let count = most.min(input.len() as u64);
        self.at += count;
        input.split_off(..count as usize).unwrap_or_default()
    }

    fn begin_parts(&mut self) {
        self.open = Some(self.at);
        self.partial.clear();
        self.partial.shrink_to(KEPT_BYTES_MAX);
    }

    /// Adds to the open record what this page has of it; tells whether it is whole.
    fn take_part(&mut self, input: &mut &[u8]) -> Result<bool, Doubt> {
        let length = Fields(&self.partial).u32().map(|length| length as usize);
        if length > Some(RECORD_BYTES_MAX) {
            return Err(Doubt::Limit("a record is"));
        }
        let missing = length.unwrap_or(4).saturating_sub(self.partial.len());
        let part = self.take(input, (self.next_page - self.at).min(missing as u64));
        self.partial.extend_from_slice(part);
        Ok(length.is_some_and(|length| length <= self.partial.len()))
    }

    fn take_page_header(&mut self, input: &mut &[u8]) -> Result<(), Doubt> {
        let page = self.next_page;
        let length = match page.is_multiple_of(self.layout.segment_bytes) {
            true => LONG_PAGE_HEADER_BYTES,
            false => PAGE_HEADER_BYTES,
        };
        let part = self.take(input, (length - self.page_header.len()) as u64);
        self.page_header.extend_from_slice(part);
        if self.page_header.len() == length {
            self.enter(page).ok_or_else(|| malformed("a page", page))?;
            self.page_header.clear();
            self.next_page += self.layout.page_bytes;
        }
        Ok(())
    }

    /// Checks the header of a page against what came before.
    fn enter(&mut self, page: u64) -> Option<()> {
        let mut header = Fields(&self.page_header);
        let (magic, flags, address) = (header.u16()?, header.u16()?, header.skip(4)?.u64()?);
        if flags & CONTINUES == 0 && self.open.take().is_some() {
            // A crash has cut it off. The flag that says so differs between versions; the next record's link proves it.
            self.previous = self
                .previous
                .or_else(|| Fields(&self.partial).skip(8)?.u64());
        }
        let is_before_first = self.at < self.next_record;
        let fits = is_before_first || (flags & CONTINUES != 0) == self.open.is_some();
        (fits && address == page && self.magic.is_none_or(|known| known == magic)).then_some(())
    }
}

#[inline]
fn parse<'a>(
    bytes: &'a [u8],
    lsn: u64,
    previous: Option<u64>,
    joined: &mut Vec<u8>,
) -> Option<Record<'a>> {
    let mut fields = Fields(bytes);
    let (xid, link) = (fields.skip(4)?.u32()?, fields.u64()?);
    let (info, manager, said) = (fields.u8()?, fields.u8()?, fields.skip(2)?.u32()?);
    let found = checksum(fields.0, bytes.first_chunk()?, joined);
    (found == said && previous.is_none_or(|previous| previous == link)).then_some(Record {
        lsn: Lsn(lsn),
        end: Lsn::ZERO,
        xid,
        info,
        manager,
        body: fields.0,
    })
}

#[inline]
fn checksum(body: &[u8], header: &[u8; CHECKED_BYTES], joined: &mut Vec<u8>) -> u32 {
    if body.len() > JOINED_BYTES_MAX {
        return crc32c::crc32c_append(crc32c::crc32c(body), header);
    }
    joined.clear();
    joined.extend_from_slice(body);
    joined.extend(*header);
    crc32c::crc32c(joined)
}

#[cold]
const fn malformed(what: &'static str, at: u64) -> Doubt {
    Doubt::Malformed { what, at: Lsn(at) }
}
