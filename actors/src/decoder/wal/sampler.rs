//! Samples the WAL reader's actual output, for `agent.verify_reader`.

use std::time::Duration;

use pgcapture_engine::{
    decode::wal::{WalReader, digest::Digest},
    lsn::Lsn,
};
use tokio::{sync::mpsc, time::Instant};

/// A sample ends at the first transaction boundary after this time or after `SAMPLE_WAL_BYTES` of
/// WAL.
const SAMPLE_DURATION: Duration = Duration::from_secs(1);
const SAMPLE_WAL_BYTES: u64 = 1 << 20;

/// A sample is discarded if a large transaction grows it beyond this size, because the server's
/// output for it is held in memory.
const SAMPLE_BYTES_MAX: usize = 8 << 20;

/// The messages of the transactions that commit between two server LSNs.
#[derive(Debug)]
pub(super) struct Sample {
    pub(super) from: Lsn,
    pub(super) to: Lsn,
    pub(super) digest: Digest,
}

pub(super) struct Sampler {
    interval: Option<Duration>,
    began: Option<Instant>,
    /// [`WalReader::incomparable_count`] at the last transaction boundary.
    incomparable_count: u64,
    open: Option<(Sample, mpsc::OwnedPermit<Sample>)>,
    samples: mpsc::Sender<Sample>,
}

impl Sampler {
    pub(super) fn new(interval: Option<Duration>) -> (Self, mpsc::Receiver<Sample>) {
        let (samples, taken) = mpsc::channel(1);
        (
            Self {
                interval,
                began: None,
                incomparable_count: 0,
                open: None,
                samples,
            },
            taken,
        )
    }

    #[inline]
    pub(super) fn add(&mut self, message: &[u8]) {
        if let Some((sample, _)) = &mut self.open {
            sample.digest.add(message);
            self.open
                .take_if(|(sample, _)| sample.digest.bytes() > SAMPLE_BYTES_MAX);
        }
    }

    /// Ends or starts a sample at a transaction boundary. Returns the LSN up to which the slot may
    /// be advanced.
    pub(super) fn at_boundary(&mut self, at: Lsn, reader: &mut WalReader) -> Lsn {
        let count = reader.incomparable_count();
        if std::mem::replace(&mut self.incomparable_count, count) != count {
            self.open = None;
        }
        let is_older = |age| self.began.is_none_or(|started| started.elapsed() >= age);
        let is_whole = |from| {
            at > from && (is_older(SAMPLE_DURATION) || at.bytes_since(from) >= SAMPLE_WAL_BYTES)
        };
        if let Some((sample, permit)) = self.open.take_if(|(sample, _)| is_whole(sample.from)) {
            permit.send(Sample { to: at, ..sample });
        }
        if self.interval.is_some_and(is_older)
            && let Ok(permit) = self.samples.clone().try_reserve_owned()
        {
            reader.describe_again();
            self.began = Some(Instant::now());
            self.open = Some((
                Sample {
                    from: at,
                    to: at,
                    digest: Digest::default(),
                },
                permit,
            ));
        }
        self.open.as_ref().map_or(at, |(sample, _)| sample.from)
    }
}
