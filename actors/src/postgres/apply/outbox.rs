//! Buffers outgoing protocol messages and tracks the responses that they will produce.

use std::collections::{HashSet, VecDeque};

use pgcapture_engine::apply::{Statement, planner::StatementSink};

/// Header of a binary COPY: the signature, no flags and no header extension.
const COPY_HEADER: &[u8] = b"PGCOPY\n\xff\r\n\0\0\0\0\0\0\0\0\0";
/// Trailer of a binary COPY.
const COPY_TRAILER: &[u8] = &[0xff, 0xff];

/// An expected response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Expected {
    /// The completion of a statement that must affect this many rows.
    Rows(u64),
    /// The completion of a statement for which only success matters.
    Done,
    /// The completion of a COMMIT. The server responds with ROLLBACK if the transaction had failed.
    Commit,
    /// `ReadyForQuery`.
    Ready,
}

#[derive(Debug, Default)]
pub(super) struct Outbox {
    pub(super) bytes: Vec<u8>,
    pub(super) expected: VecDeque<Expected>,
    /// Ids of the statements prepared in the session.
    prepared: HashSet<u32>,
}

impl Outbox {
    /// Adds a simple query whose statements produce the responses in `responses`.
    pub(super) fn query(&mut self, sql: &str, responses: &[Expected]) {
        self.message(b'Q', |bytes| put_text(sql, bytes));
        self.expected.extend(responses);
        self.expected.push_back(Expected::Ready);
    }

    /// Adds a `Sync` message, which makes the server respond to everything sent so far.
    pub(super) fn sync(&mut self) {
        self.message(b'S', |_| {});
        self.expected.push_back(Expected::Ready);
    }

    /// Clears the record of prepared statements. The caller must also deallocate them in the
    /// session.
    pub(super) fn forget_prepared(&mut self) {
        self.prepared.clear();
    }

    /// Adds a query for the text form of values of the given types. Each value in `values` is
    /// prefixed with its length.
    pub(super) fn query_texts(&mut self, types: &[u32], values: &[u8]) {
        let columns: Vec<_> = (1..=types.len()).map(|at| format!("${at}::text")).collect();
        self.parse("", &format!("SELECT {}", columns.join(", ")), types);
        self.bind("", types.len(), &[], values);
        self.expected.push_back(Expected::Done);
    }

    fn prepare(&mut self, statement: &Statement) -> String {
        let name = format!("s{}", statement.id);
        if self.prepared.insert(statement.id) {
            self.parse(&name, &statement.sql, &statement.types);
        }
        name
    }

    fn parse(&mut self, name: &str, sql: &str, types: &[u32]) {
        self.message(b'P', |bytes| {
            put_text(name, bytes);
            put_text(sql, bytes);
            put_count(types.len(), bytes);
            for type_oid in types {
                bytes.extend_from_slice(&type_oid.to_be_bytes());
            }
        });
    }

    /// Adds a `Bind` and an `Execute` message.
    fn bind(&mut self, name: &str, count: usize, texts: &[usize], values: &[u8]) {
        self.message(b'B', |bytes| {
            put_text("", bytes);
            put_text(name, bytes);
            if texts.is_empty() {
                // A single format code for all parameters: binary.
                bytes.extend_from_slice(&[0, 1, 0, 1]);
            } else {
                put_count(count, bytes);
                for at in 0..count {
                    bytes.extend_from_slice(&[0, u8::from(!texts.contains(&at))]);
                }
            }
            put_count(count, bytes);
            bytes.extend_from_slice(values);
            put_count(0, bytes);
        });
        self.message(b'E', |bytes| bytes.extend_from_slice(&[0; 5]));
    }

    fn message(&mut self, tag: u8, write: impl FnOnce(&mut Vec<u8>)) {
        self.bytes.push(tag);
        let start = self.bytes.len();
        self.bytes.extend_from_slice(&[0; 4]);
        write(&mut self.bytes);
        // Saturating is safe, because the server rejects a message of that length.
        let length = u32::try_from(self.bytes.len() - start).unwrap_or(u32::MAX);
        if let Some(length_field) = self.bytes.get_mut(start..start + 4) {
            length_field.copy_from_slice(&length.to_be_bytes());
        }
    }
}

impl StatementSink for Outbox {
    fn run(&mut self, statement: &Statement, texts: &[usize], values: &[u8], row_count: usize) {
        let name = self.prepare(statement);
        self.bind(&name, statement.types.len(), texts, values);
        self.expected.push_back(Expected::Rows(row_count as u64));
    }

    fn copy(&mut self, statement: &Statement, rows: &[u8], row_count: usize) {
        let name = self.prepare(statement);
        self.bind(&name, 0, &[], &[]);
        self.message(b'd', |bytes| {
            bytes.extend_from_slice(COPY_HEADER);
            bytes.extend_from_slice(rows);
            bytes.extend_from_slice(COPY_TRAILER);
        });
        self.message(b'c', |_| {});
        self.expected.push_back(Expected::Rows(row_count as u64));
    }
}

/// Writes a NUL-terminated string. Embedded NUL bytes are dropped, because PostgreSQL text cannot
/// contain them.
fn put_text(text: &str, bytes: &mut Vec<u8>) {
    bytes.extend(text.bytes().filter(|byte| *byte != 0));
    bytes.push(0);
}

/// Writes a 16-bit count. That is enough: a statement has at most 65,535 parameters, and a table at
/// most 1,600 columns.
fn put_count(count: usize, bytes: &mut Vec<u8>) {
    let count = u16::try_from(count).unwrap_or(u16::MAX);
    bytes.extend_from_slice(&count.to_be_bytes());
}
