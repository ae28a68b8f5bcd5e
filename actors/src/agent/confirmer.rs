//! Computes the LSN that may be confirmed to PostgreSQL, and reports it to the decoder and the
//! agent's status.
//!
//! The confirmer watches the durable end of the change log. With `Durability::Slot` it also watches
//! the consumers' low watermark. The engine makes the decision.
//!
//! A position beyond what the committed positions prove is first *attested*, which means that it is
//! recorded in the cluster state as fully consumed. This module never contacts PostgreSQL. The
//! decoder's streams send the confirmation.

use std::{pin::Pin, sync::Arc, time::Duration};

use metrics::histogram;
use pgcapture_engine::{
    checkpoint::Checkpoint,
    lsn::Lsn,
    slot::confirm::{Confirmation, Origin},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tracing::warn;

use super::{
    error::AgentError,
    host::HostError,
    parts::PipelineParts,
    spec::{AgentSpec, Durability},
    take_over::TakenSlot,
};
use crate::{clock, decoder::actor::DecoderHandle, log::Tail};

/// Minimum interval between reports of the durable position. Status updates need no more, and each
/// report costs a cross-thread message.
const REPORT_INTERVAL: Duration = Duration::from_millis(20);

/// How often an idle source checks whether an attestation has become due.
const ATTEST_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// An attestation in progress.
type Attesting = Pin<Box<dyn Future<Output = (Origin, Result<(), HostError>)> + Send>>;

pub(super) struct Confirmer {
    pub(super) parts: Arc<PipelineParts>,
    pub(super) tail: watch::Receiver<Tail>,
    pub(super) decoder: DecoderHandle,
    pub(super) confirmation: Confirmation,
    /// The committed target of the latest forced advance.
    pub(super) forced_advance: watch::Receiver<Lsn>,
}

/// Returns the initial confirmation state for a slot that was just taken over.
pub(super) const fn confirmation(spec: &AgentSpec, taken: &TakenSlot) -> Confirmation {
    match spec.durability {
        Durability::Log => Confirmation::by_log(taken.resume_lsn),
        Durability::Slot => Confirmation::by_slot(taken.confirmed_lsn, taken.attested_lsn)
            .with_standstill_max(spec.limits.standstill_max),
    }
}

impl Confirmer {
    /// Runs until the change log has stopped.
    pub(super) async fn run(mut self) -> AgentError {
        let latency = histogram!("pgcapture_event_latency_seconds", "stage" => "log");
        let started = Instant::now();
        let mut newest = self.tail.borrow().commit_time;
        let mut low_watermark = match self.parts.spec.durability {
            Durability::Log => None,
            Durability::Slot => Some(self.parts.spec.low_watermark.clone()),
        };
        let mut attesting: Option<Attesting> = None;
        loop {
            let durable = *self.tail.borrow_and_update();
            let least = read_low_watermark(&mut low_watermark);
            self.confirmation
                .force_advance(*self.forced_advance.borrow_and_update());
            if durable.commit_time > newest {
                newest = durable.commit_time;
                latency.record(clock::seconds_since(newest));
            }
            self.report(durable, least).await;
            if attesting.is_none() {
                attesting = self.attest(durable, least, started.elapsed());
            }
            tokio::select! {
                changed = self.tail.changed() => {
                    if changed.is_err() {
                        return AgentError::ActorGone("log");
                    }
                }
                () = cursor_moved(&mut low_watermark) => {}
                () = moved(&mut self.forced_advance) => {}
                (origin, result) = finished(&mut attesting) => {
                    attesting = None;
                    self.finish_attestation(origin, result);
                    continue;
                }
                () = sleep(ATTEST_POLL_INTERVAL), if low_watermark.is_some() => {}
            }
            sleep(REPORT_INTERVAL).await;
        }
    }

    async fn report(&mut self, durable: Tail, least: Option<Checkpoint>) {
        let confirmed = self.confirmation.advance(durable.origin(), least);
        self.decoder.confirmable(confirmed).await;
        self.parts.status.send_modify(|status| {
            status.durable_lsn = durable.resume_lsn;
            status.delays.stored(durable.resume_lsn);
            status.confirmed_lsn = confirmed.max(status.confirmed_lsn);
            status.commit_time = durable.commit_time;
        });
    }

    fn attest(
        &mut self,
        durable: Tail,
        least: Option<Checkpoint>,
        now: Duration,
    ) -> Option<Attesting> {
        let origin = self.confirmation.attest(durable.origin(), least, now)?;
        let (host, epoch) = (Arc::clone(&self.parts.host), self.parts.spec.epoch);
        Some(Box::pin(async move {
            (origin, host.attest(epoch, origin).await)
        }))
    }

    /// A failed attestation only delays the confirmation.
    fn finish_attestation(&mut self, origin: Origin, result: Result<(), HostError>) {
        match result {
            Ok(()) => self.confirmation.attested(origin),
            Err(error) => {
                let (source, code) = (&self.parts.spec.source, error.error_code.code);
                warn!(source, code, %error, "cannot record the attestation; the slot is not advanced past \
                     the consumers' positions");
            }
        }
    }
}

fn read_low_watermark(
    low_watermark: &mut Option<watch::Receiver<Option<Checkpoint>>>,
) -> Option<Checkpoint> {
    *low_watermark.as_mut()?.borrow_and_update()
}

async fn cursor_moved(low_watermark: &mut Option<watch::Receiver<Option<Checkpoint>>>) {
    match low_watermark {
        Some(low_watermark) => moved(low_watermark).await,
        None => std::future::pending().await,
    }
}

async fn moved<T>(watched: &mut watch::Receiver<T>) {
    if watched.changed().await.is_err() {
        // The sender was dropped, so the last value stays in effect.
        std::future::pending::<()>().await;
    }
}

async fn finished(attesting: &mut Option<Attesting>) -> (Origin, Result<(), HostError>) {
    match attesting {
        Some(attesting) => attesting.await,
        None => std::future::pending().await,
    }
}
