//! The text that an encoder writes, of which only a limited amount stays in memory.
//!
//! JSON can be many times larger than its row. A control character needs six bytes, and Debezium's
//! format repeats the table's schema in every event.

use std::{
    mem,
    ops::{Deref, DerefMut},
};

use pgcapture_values::{Types, Value, json};

/// A buffer for JSON. Short texts are appended to it as to a `String`. Code that writes a long text
/// calls [`Self::flush`] after each piece.
pub struct Output {
    text: String,
    overflow: Overflow,
}

/// Handles a text that has grown beyond `bytes_max`.
struct Overflow {
    bytes_max: usize,
    /// Receives the whole text when it exceeds `bytes_max`. If `None`, the excess is dropped.
    send: Option<Box<dyn FnMut(String) + Send>>,
    dropped: usize,
}

impl Overflow {
    #[inline]
    fn check(&mut self, text: &mut String) {
        if text.len() > self.bytes_max {
            self.handle(text);
        }
    }

    #[cold]
    fn handle(&mut self, text: &mut String) {
        if let Some(send) = &mut self.send {
            send(mem::take(text));
        } else {
            let end = text.floor_char_boundary(self.bytes_max);
            self.dropped += text.len() - end;
            text.truncate(end);
        }
    }
}

impl Default for Output {
    fn default() -> Self {
        Self::limited(usize::MAX)
    }
}

impl Output {
    /// Keeps the first `bytes_max` bytes, and only counts the others.
    #[must_use]
    pub const fn limited(bytes_max: usize) -> Self {
        Self {
            text: String::new(),
            overflow: Overflow {
                bytes_max,
                send: None,
                dropped: 0,
            },
        }
    }

    /// Passes the text to `send` whenever it exceeds `bytes_max`. [`Self::into_text`] returns the rest.
    #[must_use]
    pub fn streamed(bytes_max: usize, send: impl FnMut(String) + Send + 'static) -> Self {
        let mut output = Self::limited(bytes_max);
        output.overflow.send = Some(Box::new(send));
        output
    }

    /// Applies the limit to the text so far.
    #[inline]
    pub fn flush(&mut self) {
        self.overflow.check(&mut self.text);
    }

    /// Returns the bytes that were dropped. Unless it is zero, the text is incomplete.
    #[must_use]
    pub const fn dropped(&self) -> usize {
        self.overflow.dropped
    }

    /// Returns the length of the text, including its dropped bytes.
    #[must_use]
    pub const fn size(&self) -> usize {
        self.text.len() + self.overflow.dropped
    }

    /// Truncates the text to `length` bytes and resets the count of dropped bytes. The text must be
    /// complete up to `length`.
    pub fn rewind(&mut self, length: usize) {
        self.text.truncate(length);
        self.overflow.dropped = 0;
    }

    #[must_use]
    pub fn into_text(self) -> String {
        self.text
    }

    /// Appends a value as `pgcapture tail` prints it.
    pub(super) fn push_value(&mut self, types: &Types, value: Value<'_>) {
        let Self { text, overflow } = self;
        json::write_in_pieces(types, value, text, &mut |text| overflow.check(text));
        self.flush();
    }

    /// Appends a JSON string.
    pub(super) fn push_quoted(&mut self, string: &str) {
        let Self { text, overflow } = self;
        json::write_string_in_pieces(string, text, &mut |text| overflow.check(text));
    }
}

impl Deref for Output {
    type Target = String;

    fn deref(&self) -> &String {
        &self.text
    }
}

impl DerefMut for Output {
    fn deref_mut(&mut self) -> &mut String {
        &mut self.text
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use pgcapture_engine::{
        lsn::PgTime,
        sink::{
            cells::Cell,
            event::{Body, Event, Operation},
            settings::Format,
        },
    };

    use super::*;
    use crate::{
        format,
        testing::{column, event, int8, row, table, target},
    };

    /// Returns events whose JSON has several megabytes.
    fn growing_events() -> Vec<Event> {
        let text = "\u{1}é😀".repeat(300_000);
        let mut tags = column("tags", 2, 1009);
        (tags.base_type_oid, tags.is_array) = (25, true);
        let array = format!("{{{}}}", vec!["\u{1}"; 300_000].join(","));
        let rows = [(column("note", 2, 25), &text), (tags, &array)].map(|(last, value)| {
            let table = table("notes", vec![column("id", 1, 20), last]).into();
            let cells = vec![int8(1), Cell::Text(value.as_bytes())];
            row(1, &table, Operation::Insert, cells)
        });
        let message = Body::Message {
            prefix: text,
            content: "content".into(),
        };
        rows.into_iter().chain([event(2, message)]).collect()
    }

    #[test]
    fn no_format_holds_a_long_value_in_memory() {
        for format in [Format::Json, Format::Debezium] {
            for event in growing_events() {
                let encode = |mut out| {
                    let mut encoder = format::encoder(&target("file:///lake", format, &[]), "shop");
                    encoder.event(&event, PgTime(0), &mut out).unwrap();
                    out
                };
                let whole = encode(Output::default()).into_text();
                assert!(whole.len() > 2_000_000);
                serde_json::from_str::<serde_json::Value>(&whole).unwrap();

                let (sender, receiver) = mpsc::channel();
                let rest = encode(Output::streamed(1_000, move |it| sender.send(it).unwrap()));
                let pieces: Vec<_> = [rest.into_text()].into_iter().chain(receiver).collect();
                assert!(pieces.iter().all(|piece| piece.len() < 250_000));
                assert!(pieces[1..].concat() + &pieces[0] == whole);

                let limited = encode(Output::limited(1_000));
                assert_eq!(limited.size(), whole.len());
                assert!(limited.capacity() < 500_000);
            }
        }
    }
}
