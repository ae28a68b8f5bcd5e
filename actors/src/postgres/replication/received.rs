//! The events of a replication stream, borrowed from the read buffer.

use pgcapture_engine::lsn::Lsn;

use crate::postgres::{
    connection::framing::{
        FRAME_BYTES_MAX, HEADER_BYTES, Inbound, frame_bytes, malformed, read_u64,
    },
    error::PgError,
};

/// Size of the `XLogData` header: type, start, end and time.
const DATA_HEADER_BYTES: usize = 1 + 8 + 8 + 8;
/// Size of a keepalive: type, end, time and reply flag.
const KEEPALIVE_BYTES: usize = 1 + 8 + 8 + 1;

/// A message from a walsender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicationEvent<'a> {
    /// One message of the output plugin.
    Data {
        /// The change's LSN.
        wal_start: Lsn,
        /// The end of the WAL as reported by the server. For pgoutput it equals `wal_start`.
        server_end: Lsn,
        /// The output plugin's message.
        payload: &'a [u8],
    },
    /// The server has nothing to send, or checks that the client is up.
    KeepAlive {
        /// Everything before this LSN has been sent.
        server_end: Lsn,
        /// The server requests a reply, which the status task sends.
        reply_requested: bool,
    },
}

/// The events that have arrived, in order.
#[derive(Clone, Debug)]
pub struct Received<'a> {
    bytes: &'a [u8],
}

impl<'a> Received<'a> {
    /// Wraps complete frames that have been validated.
    pub(super) const fn new(bytes: &'a [u8]) -> Self {
        Self { bytes }
    }

    /// Returns the size of the events in bytes, including headers.
    #[must_use]
    pub const fn byte_count(&self) -> usize {
        self.bytes.len()
    }
}

impl<'a> Iterator for Received<'a> {
    type Item = ReplicationEvent<'a>;

    fn next(&mut self) -> Option<Self::Item> {
        // `scan` has validated the frames, so this cannot fail.
        let size = frame_bytes(self.bytes, FRAME_BYTES_MAX).ok()??;
        let (frame, rest) = self.bytes.split_at_checked(size)?;
        self.bytes = rest;
        event(frame.get(HEADER_BYTES..)?)
    }
}

fn event(body: &[u8]) -> Option<ReplicationEvent<'_>> {
    match body.first()? {
        b'w' => Some(ReplicationEvent::Data {
            wal_start: Lsn(read_u64(body, 1)?),
            server_end: Lsn(read_u64(body, 9)?),
            payload: body.get(DATA_HEADER_BYTES..)?,
        }),
        b'k' => Some(ReplicationEvent::KeepAlive {
            server_end: Lsn(read_u64(body, 1)?),
            reply_requested: *body.get(KEEPALIVE_BYTES - 1)? != 0,
        }),
        _ => None,
    }
}

/// A summary of the events that [`scan`] found.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct EventSummary {
    /// The highest LSN.
    pub(super) received: Lsn,
    pub(super) reply_requested: bool,
}

/// The complete events at the front of the buffer.
#[derive(Debug, Default)]
pub(super) struct Scan {
    /// Their total size.
    pub(super) bytes: usize,
    pub(super) summary: EventSummary,
    /// The tag of the next complete frame, if it is not an event.
    pub(super) other: Option<u8>,
}

/// Finds and validates the complete events.
pub(super) fn scan(inbound: &Inbound) -> Result<Scan, PgError> {
    let unread = inbound.unread();
    let mut scan = Scan::default();
    loop {
        let rest = unread.get(scan.bytes..).unwrap_or_default();
        let size = match frame_bytes(rest, inbound.frame_bytes_max()) {
            Ok(Some(size)) if size <= rest.len() => size,
            Ok(_) => return Ok(scan),
            // Return the earlier events first. The next call hits the error again.
            Err(_) if scan.bytes > 0 => return Ok(scan),
            Err(error) => return Err(error),
        };
        let frame = rest.get(..size).unwrap_or_default();
        if frame.first() != Some(&b'd') {
            scan.other = frame.first().copied();
            return Ok(scan);
        }
        match frame.get(HEADER_BYTES..).and_then(event) {
            Some(ReplicationEvent::Data { wal_start, .. }) => {
                scan.summary.received = scan.summary.received.max(wal_start);
            }
            Some(ReplicationEvent::KeepAlive {
                server_end,
                reply_requested,
            }) => {
                scan.summary.received = scan.summary.received.max(server_end);
                scan.summary.reply_requested |= reply_requested;
            }
            None if scan.bytes > 0 => return Ok(scan),
            None => return Err(malformed("replication message")),
        }
        scan.bytes += size;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(tag: u8, body: &[u8]) -> Vec<u8> {
        let mut frame = vec![tag];
        frame.extend(u32::try_from(body.len() + 4).unwrap().to_be_bytes());
        frame.extend(body);
        frame
    }

    fn data(wal_start: u64, payload: &[u8]) -> Vec<u8> {
        let mut body = vec![b'w'];
        body.extend(wal_start.to_be_bytes());
        body.extend((wal_start + 1).to_be_bytes());
        body.extend([0; 8]);
        body.extend(payload);
        frame(b'd', &body)
    }

    fn keepalive(server_end: u64, reply: u8) -> Vec<u8> {
        let mut body = vec![b'k'];
        body.extend(server_end.to_be_bytes());
        body.extend([0; 8]);
        body.push(reply);
        frame(b'd', &body)
    }

    fn inbound(bytes: &[u8]) -> Inbound {
        let mut inbound = Inbound::new();
        inbound.spare_capacity().unwrap()[..bytes.len()].copy_from_slice(bytes);
        inbound.filled(bytes.len());
        inbound
    }

    #[test]
    fn a_buffer_split_at_any_byte_loses_no_events() {
        let bytes = [data(5, b"one"), keepalive(9, 1), data(7, b"")].concat();
        for cut in 0..=bytes.len() {
            let scan = scan(&inbound(&bytes[..cut])).unwrap();
            let events: Vec<_> = Received::new(&bytes[..scan.bytes]).collect();
            let complete = match cut {
                0..33 => 0,
                33..56 => 1,
                56..86 => 2,
                _ => 3,
            };
            assert_eq!(events.len(), complete, "cut at {cut}");
        }
        let events: Vec<_> = Received::new(&bytes).collect();
        let (server_end, reply_requested) = (Lsn(9), true);
        assert_eq!(
            events[1],
            ReplicationEvent::KeepAlive {
                server_end,
                reply_requested
            }
        );
    }

    #[test]
    fn scanning_stops_at_a_non_event_message() {
        let bytes = [data(5, b"x"), frame(b'E', b"\0"), data(6, b"y")].concat();
        let scan = scan(&inbound(&bytes)).unwrap();
        assert_eq!((scan.bytes, scan.other), (31, Some(b'E')));
        assert_eq!(scan.summary.received, Lsn(5));
    }

    #[test]
    fn a_malformed_event_is_an_error_after_earlier_events_are_returned() {
        for damaged in [frame(b'd', b""), frame(b'd', b"w123"), frame(b'd', b"?")] {
            assert!(scan(&inbound(&damaged)).is_err());
            let bytes = [data(5, b"x"), damaged].concat();
            assert_eq!(scan(&inbound(&bytes)).unwrap().bytes, 31);
        }
    }
}
