//! Writes and reads a run's files, with one JSON object per line.
//!
//! Several tasks write concurrently. Lines are written whole and in call order. Call `finish` to
//! flush everything to disk.

use std::{
    fs::File,
    io::{BufRead, BufReader, BufWriter, Write},
    path::Path,
    sync::{Mutex, PoisonError},
    time::Instant,
};

use anyhow::{Context, Result};
use serde::Serialize;

use super::event::{Entry, Event};

/// A JSON lines file open for writing. Any I/O error invalidates the run.
#[derive(Debug)]
pub struct Lines(Mutex<BufWriter<File>>);

impl Lines {
    pub fn create(path: &Path) -> Result<Self> {
        let file = File::create(path).with_context(|| format!("create {}", path.display()))?;
        Ok(Self(Mutex::new(BufWriter::with_capacity(1 << 20, file))))
    }

    /// Appends a line. `line` is called while the lock is held.
    pub fn append<T: Serialize>(&self, line: impl FnOnce() -> T) -> Result<()> {
        let mut file = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        serde_json::to_writer(&mut *file, &line()).context("write a file of the run")?;
        file.write_all(b"\n").context("write a file of the run")
    }

    /// Flushes all lines to the file.
    pub fn finish(&self) -> Result<()> {
        let mut file = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        file.flush().context("write a file of the run")
    }
}

/// Writes the history of a run. Fails in the same way as [`Lines`].
#[derive(Debug)]
pub struct Recorder {
    began: Instant,
    lines: Lines,
}

impl Recorder {
    /// Creates the file and starts the run's clock.
    pub fn create(path: &Path) -> Result<Self> {
        Ok(Self {
            began: Instant::now(),
            lines: Lines::create(path)?,
        })
    }

    /// Appends an event with the current time.
    pub fn record(&self, event: Event) -> Result<()> {
        self.lines.append(|| Entry {
            at_us: u64::try_from(self.began.elapsed().as_micros()).unwrap_or(u64::MAX),
            event,
        })
    }

    /// Prints and records a violation.
    pub(crate) fn record_violation(&self, property: &str, what: String) -> Result<()> {
        eprintln!("violation: {property}: {what}");
        let property = property.to_owned();
        self.record(Event::Trouble { property, what })
    }

    /// Flushes all lines to the file.
    pub fn finish(&self) -> Result<()> {
        self.lines.finish()
    }
}

/// Reads a file of JSON lines. A parse error names the line.
pub fn read_lines<T: serde::de::DeserializeOwned>(path: &Path) -> Result<Vec<T>> {
    let file = File::open(path).with_context(|| format!("open {}", path.display()))?;
    let mut lines = Vec::new();
    for (index, line) in BufReader::new(file).lines().enumerate() {
        let line = line.with_context(|| format!("read {}", path.display()))?;
        let parsed = serde_json::from_str(&line)
            .with_context(|| format!("{} line {}", path.display(), index + 1))?;
        lines.push(parsed);
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::event::{Item, MessagePosition, Reader};
    use crate::history::row::{Operation, Row};

    #[test]
    fn a_history_round_trips() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        let recorder = Recorder::create(&path).unwrap();
        let place = MessagePosition {
            reader: Reader::Log,
            session: 1,
            lsn: u64::MAX,
            seq: 2,
        };
        let row = Row {
            n: Some(-1),
            pad: Some(u64::MAX),
            ..Row::default()
        };
        let op = Operation::Insert;
        let events = [
            Event::Delivered {
                place,
                item: Item::Change { op, row },
            },
            Event::Delivered {
                place,
                item: Item::Begin,
            },
            Event::Acked(place),
        ];
        for event in &events {
            recorder.record(event.clone()).unwrap();
        }
        recorder.finish().unwrap();
        let read = read_lines::<Entry>(&path).unwrap().into_iter();
        assert_eq!(Vec::from_iter(read.map(|entry| entry.event)), events);
    }

    #[test]
    fn a_malformed_line_is_reported_with_its_number() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("history.jsonl");
        std::fs::write(&path, "{\"at_us\":1,\"event\":\"nonsense\"}\n").unwrap();
        let error = read_lines::<Entry>(&path).unwrap_err();
        assert!(format!("{error:#}").contains("line 1"), "{error:#}");
    }
}
