//! Dumps served by controllers and agents in other processes, as configured with
//! `gateway --ControllerAddr` and `AgentURL`.
//!
//! While a subscription has a session, it keeps one `PullDumpInfo` stream open for each of its
//! uris. The ranges from these streams are offered to the gateway together with those of the node's
//! own controller.
//!
//! An agent does not report the position of its snapshot. Its rows are therefore delivered directly
//! after the last change that the snapshot is known to contain. Newer changes follow, even if the
//! rows already contain them.

mod agent;
mod connect;
mod controller;
mod offers;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures_util::future::join_all;
use pgcapture_actors::{
    cursors::SubscriptionId,
    dump::{
        Delivered, DumpError, GiveUpReason, OpenedRange, ROW_BATCHES_WAITING_MAX, RangeSource,
        RangeTicket,
    },
};
use pgcapture_engine::{backoff::Backoff, lsn::Lsn};
use tokio::sync::{mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::offers::{Offers, is_external};
use crate::{
    jobs::retry,
    resolver::{DumpSource, ExternalDumps, SourceResolver, with_timeout},
};

/// Back-off for retrying a failed resolver call.
const RESOLVER_BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// The node's own ranges, and those of the external controllers that a resolver names.
#[derive(Clone, Debug)]
pub(crate) struct CombinedRanges {
    local: Arc<dyn RangeSource>,
    resolver: Arc<dyn SourceResolver>,
    tasks: TaskTracker,
    stop: CancellationToken,
    /// Set only in the per-subscription instance.
    external: Option<Arc<External>>,
}

/// The external ranges of one subscription. Dropping it closes the streams to the controllers.
#[derive(Debug)]
struct External {
    offers: Arc<Offers>,
    _stop: tokio_util::sync::DropGuard,
}

impl CombinedRanges {
    /// The caller must wait for `tasks` after it cancels `stop`.
    pub(crate) fn new(
        local: Arc<dyn RangeSource>,
        resolver: Arc<dyn SourceResolver>,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> Self {
        Self {
            local,
            resolver,
            tasks,
            stop,
            external: None,
        }
    }

    /// Returns the external offers if the ticket is for an external range.
    fn offers_of(&self, ticket: &RangeTicket) -> Option<&Offers> {
        let external = self.external.as_ref().filter(|_| is_external(ticket));
        external.map(|external| &*external.offers)
    }

    /// Pulls a subscription's ranges from its external controllers into `offers`, until `stop` is cancelled.
    async fn supply(self, id: SubscriptionId, offers: Arc<Offers>, stop: CancellationToken) {
        let mut local = self.local.changes();
        local.mark_changed();
        let forward = stop.run_until_cancelled(async {
            while local.changed().await.is_ok() {
                offers.notify();
            }
        });
        let pull = async {
            let sources = stop.run_until_cancelled(self.external_sources(&id)).await;
            let pulls = sources.iter().flatten();
            join_all(pulls.map(|source| controller::pull(source, &offers, &stop))).await;
        };
        tokio::join!(forward, pull);
    }

    async fn external_sources(&self, id: &SubscriptionId) -> Vec<ExternalDumps> {
        let resolve = || with_timeout(self.resolver.dumps(id));
        let report = |error| {
            tracing::warn!(
                stream = id.stream,
                consumer = id.consumer,
                "the resolver cannot determine the dump source; retrying: {error:#}"
            );
        };
        match retry(RESOLVER_BACKOFF, resolve, report).await {
            DumpSource::External(sources) => sources,
            DumpSource::Registered | DumpSource::Database { .. } => Vec::new(),
        }
    }
}

#[async_trait]
impl RangeSource for CombinedRanges {
    fn changes(&self) -> watch::Receiver<u64> {
        match &self.external {
            Some(external) => external.offers.changes(),
            None => self.local.changes(),
        }
    }

    fn for_subscription(&self, id: &SubscriptionId) -> Option<Arc<dyn RangeSource>> {
        let (offers, stop) = (Arc::new(Offers::default()), self.stop.child_token());
        let supply = self
            .clone()
            .supply(id.clone(), Arc::clone(&offers), stop.clone());
        self.tasks.spawn(Box::pin(supply));
        let _stop = stop.drop_guard();
        Some(Arc::new(Self {
            external: Some(Arc::new(External { offers, _stop })),
            ..self.clone()
        }))
    }

    async fn pull(&self, id: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        match self.external.as_ref().and_then(|it| it.offers.take()) {
            Some(ticket) => Ok(Some(ticket)),
            None => self.local.pull(id).await,
        }
    }

    async fn mark_read(&self, ticket: &RangeTicket) {
        if !is_external(ticket) {
            self.local.mark_read(ticket).await;
        }
    }

    async fn open(&self, ticket: &RangeTicket, at_least: Lsn) -> Result<OpenedRange, DumpError> {
        let Some(offers) = self.offers_of(ticket) else {
            return self.local.open(ticket, at_least).await;
        };
        let (agent, range) = offers.range(ticket)?;
        let (sender, rows) = mpsc::channel(ROW_BATCHES_WAITING_MAX);
        // Not awaited: a Go agent loads the whole range first, which may take longer than an open is allowed to.
        let read = agent.read(range, at_least, sender);
        let read = self.stop.clone().run_until_cancelled_owned(read);
        self.tasks.spawn(Box::pin(read));
        Ok(OpenedRange { at: at_least, rows })
    }

    async fn finish(&self, ticket: RangeTicket, delivered: Delivered) -> Result<(), DumpError> {
        let Some(offers) = self.offers_of(&ticket) else {
            return self.local.finish(ticket, delivered).await;
        };
        offers.end(ticket.number, String::new());
        Ok(())
    }

    async fn give_up(&self, ticket: RangeTicket, reason: GiveUpReason) {
        let Some(offers) = self.offers_of(&ticket) else {
            return self.local.give_up(ticket, reason).await;
        };
        let reason = match reason {
            GiveUpReason::Disconnected => "the consumer disconnected".to_owned(),
            GiveUpReason::Requeued(reason) => format!("requeued: {reason}"),
            GiveUpReason::Stalled => "the consumer stalled".to_owned(),
            GiveUpReason::TooOld => {
                "the changes before the range were not delivered in time".to_owned()
            }
            GiveUpReason::Failed(error) => format!("{}: {error}", error.error_code.code),
        };
        offers.end(ticket.number, reason);
    }
}
