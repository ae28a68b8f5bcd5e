//! Detects lost writes by recording the number of durable writes in a small file next to the store.
//!
//! If the last transaction's pages fail their checksums, redb discards that transaction and
//! continues from the previous one. That is correct for a write interrupted by a crash, but not for
//! an acknowledged write: the node would forget a vote, or an entry that a quorum relies on. Each
//! durable write therefore gets a sequence number in the store, and that number is recorded
//! (attested) here after the sync. A store whose last write is older than the attested one has lost
//! data and is rejected.
//!
//! This file is never synced. It can only lag, so it may attest fewer writes than are durable, but
//! never more.

use std::{
    fs::File,
    io::{self, ErrorKind},
    os::unix::fs::FileExt as _,
    path::Path,
};

const NAME: &str = "node.attested";

/// The file holds the number and its bitwise complement. Any other content counts as 0.
const BYTES: usize = 16;

/// The open attestation file.
#[derive(Debug)]
pub(super) struct Attested {
    file: File,
}

impl Attested {
    /// Opens or creates the file, and also returns the attested write number.
    pub(super) fn open(directory: &Path) -> io::Result<(Self, u64)> {
        let mut options = File::options();
        let options = options.read(true).write(true).create(true).truncate(false);
        let file = options.open(directory.join(NAME))?;
        let mut bytes = [0; BYTES];
        let number = match file.read_exact_at(&mut bytes, 0) {
            Ok(()) => read(bytes),
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => 0,
            Err(error) => return Err(error),
        };
        Ok((Self { file }, number))
    }

    /// Records that write `number` is on disk. A failure is only logged, because attesting fewer
    /// writes is safe.
    pub(super) fn attest(&self, number: u64) {
        let both = (u128::from(!number) << 64) | u128::from(number);
        if let Err(error) = self.file.write_all_at(&both.to_le_bytes(), 0) {
            tracing::warn!(%error, "cannot write {NAME}");
        }
    }
}

fn read(bytes: [u8; BYTES]) -> u64 {
    let both = u128::from_le_bytes(bytes);
    let number = (both & u128::from(u64::MAX)) as u64;
    let complement = (both >> 64) as u64;
    if complement == !number { number } else { 0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_write_count_survives_reopening_and_a_corrupt_file_counts_as_zero() {
        let folder = tempfile::tempdir().unwrap();
        let (attested, number) = Attested::open(folder.path()).unwrap();
        assert_eq!(number, 0);
        for number in [1, 2, 300] {
            attested.attest(number);
            assert_eq!(Attested::open(folder.path()).unwrap().1, number);
        }
        std::fs::write(folder.path().join(NAME), [7; BYTES]).unwrap();
        assert_eq!(Attested::open(folder.path()).unwrap().1, 0);
        std::fs::write(folder.path().join(NAME), b"short").unwrap();
        assert_eq!(Attested::open(folder.path()).unwrap().1, 0);
    }
}
