//! The frames that wait for a session's transport, and the eviction that drops them.
//!
//! The transport of a stalled consumer is never polled, and never returns the bytes that it has
//! taken. Large frames therefore stay here, and the transport gets small copies.

use std::{
    fmt,
    sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError},
    task::{Context, Poll},
    time::Duration,
};

use bytes::{Buf as _, Bytes};
use futures_util::{FutureExt as _, task::AtomicWaker};
use tokio::{sync::mpsc, time::Instant};

use crate::{
    cursors::SubscriptionId,
    gateway::{
        error::CaptureError,
        writer::{Chunk, Frames},
    },
    memory::{ConversionPermit, Converter, Evictable, MemoryBudget},
};

/// Returns whether the session holds rows outside its outbox that wait for the consumer.
type HoldsRows = Box<dyn Fn() -> bool + Send + Sync>;

pub(in crate::gateway) struct Outbox {
    state: Mutex<State>,
    /// Wakes the transport after an eviction.
    transport: AtomicWaker,
    is_local: bool,
    /// Set when the stream has been opened.
    session: OnceLock<OpenSession>,
}

struct State {
    /// `None` once the outbox is closed, which ends the session.
    queue: Option<mpsc::Receiver<Frames>>,
    /// The remainder of the frames that the transport has started to take.
    started: Option<Frames>,
    /// The pending memory permit for a large row. An in-process consumer gets `started` only once it is granted.
    permit: Option<ConversionPermit>,
    /// The permit for the last large chunk, until the consumer takes it.
    granted: Option<ConversionPermit>,
    /// See [`Converter::is_heavy`].
    is_heavy: bool,
    last_progress: Instant,
}

struct OpenSession {
    memory: MemoryBudget,
    subscription: Option<SubscriptionId>,
    holds_rows: HoldsRows,
}

impl fmt::Debug for Outbox {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Outbox").finish_non_exhaustive()
    }
}

impl Outbox {
    pub(super) fn new(queue: mpsc::Receiver<Frames>, is_local: bool) -> Self {
        Self {
            state: Mutex::new(State {
                queue: Some(queue),
                started: None,
                permit: None,
                granted: None,
                is_heavy: false,
                last_progress: Instant::now(),
            }),
            transport: AtomicWaker::new(),
            is_local,
            session: OnceLock::new(),
        }
    }

    /// Lets `memory` evict the session. This outlasts the session's task, because the frames of an
    /// ended session still wait for the consumer.
    pub(in crate::gateway) fn allow_eviction(
        self: &Arc<Self>,
        memory: &MemoryBudget,
        subscription: Option<SubscriptionId>,
        holds_rows: HoldsRows,
    ) {
        self.record_progress();
        self.session.get_or_init(|| OpenSession {
            memory: memory.clone(),
            subscription,
            holds_rows,
        });
        memory.register(Arc::<Self>::downgrade(self));
    }

    pub(in crate::gateway) fn record_progress(&self) {
        self.lock().last_progress = Instant::now();
    }

    /// Returns the next chunk, or `None` after the last chunk of a session that has ended.
    pub(super) fn poll_next(
        &self,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Chunk, CaptureError>>> {
        self.transport.register(cx.waker());
        let mut state = self.lock();
        let State { queue, started, .. } = &mut *state;
        let Some(queue) = queue else {
            return Poll::Ready(Some(Err(CaptureError::Evicted)));
        };
        let next = match started.take() {
            Some(frames) => Some(frames),
            None => std::task::ready!(queue.poll_recv(cx)),
        };
        let Some(mut frames) = next else {
            return Poll::Ready(None);
        };
        let bytes = match frames.slice_bytes {
            None => frames.pieces.pop_front().unwrap_or_default(),
            Some(_) if self.is_local => {
                let requested = state.permit.take().filter(|it| !it.is_revoked());
                let mut permit =
                    requested.or_else(|| self.request_permit(frames.len(), state.is_heavy));
                if permit
                    .as_mut()
                    .is_some_and(|it| it.poll_unpin(cx).is_pending())
                {
                    (state.started, state.permit) = (Some(frames), permit);
                    return Poll::Pending;
                }
                state.granted = permit;
                self.copy(&mut frames, usize::MAX)
            }
            Some(slice_bytes) => self.copy(&mut frames, slice_bytes),
        };
        let is_complete = frames.pieces.is_empty();
        let message_count = if is_complete { frames.message_count } else { 0 };
        state.started = (!is_complete).then_some(frames);
        state.last_progress = Instant::now();
        Poll::Ready(Some(Ok(Chunk {
            bytes,
            message_count,
        })))
    }

    fn request_permit(&self, bytes: usize, is_heavy: bool) -> Option<ConversionPermit> {
        let session = self.session.get()?;
        session.memory.conversions().permit(bytes, || {
            let SubscriptionId { stream, consumer } =
                session.subscription.clone().unwrap_or_default();
            let mut converter = Converter::named(format!("{stream}/{consumer}"));
            converter.is_heavy = is_heavy;
            converter
        })
    }

    pub(super) fn mark_heavy(&self) {
        self.lock().is_heavy = true;
    }

    pub(super) fn take_permit(&self) -> Option<ConversionPermit> {
        self.lock().granted.take()
    }

    /// Drops all frames. The session then ends as if its consumer had left.
    pub(super) fn close(&self) {
        let mut state = self.lock();
        (state.queue, state.started, state.permit) = (None, None, None);
    }

    /// Removes up to `bytes_max` from the front of `frames`, and returns a copy.
    fn copy(&self, frames: &mut Frames, bytes_max: usize) -> Bytes {
        let length = frames.len().min(bytes_max);
        let mut copy = Vec::with_capacity(length);
        while copy.len() < length
            && let Some(piece) = frames.pieces.front_mut()
        {
            let count = piece.len().min(length - copy.len());
            copy.extend_from_slice(piece.get(..count).unwrap_or_default());
            piece.advance(count);
            if piece.is_empty() {
                frames.pieces.pop_front();
            }
        }
        match self.session.get() {
            Some(session) => session.memory.track(copy.into()),
            None => copy.into(),
        }
    }

    /// Ignores poisoning: every field is valid on its own.
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Evictable for Outbox {
    fn stalled_for(&self) -> Option<Duration> {
        let holds_rows = (self.session.get()?.holds_rows)();
        let mut state = self.lock();
        let has_queued = !state.queue.as_ref()?.is_empty();
        if holds_rows || has_queued || state.started.is_some() {
            return Some(state.last_progress.elapsed());
        }
        // Reset the timer while idle, or the session would appear stalled as soon as it takes a row.
        state.last_progress = Instant::now();
        None
    }

    fn subscription(&self) -> Option<&SubscriptionId> {
        self.session.get()?.subscription.as_ref()
    }

    fn is_local(&self) -> bool {
        self.is_local
    }

    fn evict(&self) {
        self.close();
        self.transport.wake();
    }
}
