//! The handle to dumps: a [`RangeSource`] for the gateway, plus the commands and queries for
//! operators.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use async_trait::async_trait;
use pgcapture_engine::{
    cluster::{
        Command, CommandResponse, DumpAction, DumpCommand, DumpOptions, DumpRule, NewDump,
        PlannedTable, Source, State,
    },
    codes,
    dump::{DumpId, DumpStatus, ReplicaStatus},
    lsn::Lsn,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    Delivered, DumpError, DumpRequest, GiveUpReason, OpenedRange, RangeReader, RangeRetryPolicy,
    RangeSource, RangeSpec, RangeTicket, ReadRequest, ReadTarget, ReaderNode, ResolvedTables,
    RowReader, ScheduledRange,
    controller::{self, Drain, Finish, GiveUp, Pull, ReplicaStatuses, Status, Statuses, Watch},
    hub::Hub,
    plan,
    spread::{self, Spread},
    targets, worker,
};
use crate::{clock, consensus::Consensus, cursors::SubscriptionId};

/// A handle to the dumps of a node. Cheap to clone.
#[derive(Clone, Debug)]
pub struct DumpControllerHandle {
    hub: Arc<Hub>,
    controller: controller::ControllerHandle,
    worker: worker::WorkerHandle,
}

impl DumpControllerHandle {
    /// Starts the controller and the worker for a single node. They run until [`Self::drain`]
    /// returns.
    ///
    /// # Panics
    ///
    /// Panics if called outside an actix `System` or a `LocalSet` on a tokio runtime.
    #[must_use]
    pub fn start(consensus: Arc<dyn Consensus>, reader: Arc<dyn RowReader>) -> Self {
        Self::start_on(ReaderNode::single_node(), consensus, reader)
    }

    /// Starts the controller and the worker on a cluster node.
    ///
    /// # Panics
    ///
    /// See [`Self::start`].
    #[must_use]
    pub fn start_on(
        node: ReaderNode,
        consensus: Arc<dyn Consensus>,
        reader: Arc<dyn RowReader>,
    ) -> Self {
        let hub = Arc::new(Hub::new(node, consensus, reader));
        let controller = controller::start(&hub);
        let worker = worker::start(&hub, &controller);
        Self {
            hub,
            controller,
            worker,
        }
    }

    /// Plans and creates a dump. Rejected if an unfinished dump of the subscription includes one of
    /// the tables. If the call is dropped, the dump may still have been created.
    ///
    /// # Errors
    ///
    /// [`DumpError`] with the code of the first problem found. No dump is created in that case.
    pub async fn create(&self, request: DumpRequest) -> Result<DumpId, DumpError> {
        let patterns = request.tables.iter().map(|table| table.pattern.clone());
        let names: Vec<_> = patterns.collect();
        let by_hand = request.tables.iter().any(|table| !table.pages.is_empty());
        let before = self.hub.state();
        let (source, found, spread) = self
            .resolve_tables(&request.subscription, &names, by_hand)
            .await?;
        let tables = spread.pin(plan::tables(&request.tables, found)?);
        let dump = new_dump(request.uri, request.subscription, source, tables);
        let options = request.options;
        self.propose_new(
            NewDump { options, ..dump },
            DumpRule::NoSharedTable,
            &before,
        )
        .await
    }

    /// Creates a dump from the page ranges of an existing external scheduler. Each range is
    /// assigned exactly as given. Rejected if the subscription has any unfinished dump.
    ///
    /// # Errors
    ///
    /// See [`Self::create`].
    pub async fn schedule(
        &self,
        uri: &str,
        subscription: &SubscriptionId,
        ranges: &[ScheduledRange],
    ) -> Result<DumpId, DumpError> {
        let before = self.hub.state();
        let (source, found, spread) = self
            .resolve_tables(subscription, &plan::names(ranges), true)
            .await?;
        let tables = spread.pin(plan::scheduled(ranges, found)?);
        let dump = new_dump(uri.to_owned(), subscription.clone(), source, tables);
        self.propose_new(dump, DumpRule::Idle, &before).await
    }

    /// Cancels every unfinished dump of a subscription, including its running ranges. Returns the
    /// number of cancelled dumps.
    pub async fn stop(&self, subscription: &SubscriptionId) -> Result<usize, DumpError> {
        let state = self.hub.state();
        let is_of = |dump: &&Arc<pgcapture_engine::cluster::Dump>| {
            !dump.has_ended()
                && dump.stream == subscription.stream
                && dump.consumer == subscription.consumer
        };
        let mut count = 0;
        for dump in state.dumps.values().filter(is_of) {
            match self.act(dump.id, DumpAction::Cancel).await {
                Ok(()) => count += 1,
                // The dump ended before the cancellation arrived.
                Err(error) if error.error_code.code == codes::dump::WRONG_STATE.code => {}
                Err(error) => return Err(error),
            }
        }
        Ok(count)
    }

    /// Pauses, resumes, cancels or retries a dump. Idempotent.
    ///
    /// # Errors
    ///
    /// [`DumpError`] if the dump does not exist or its state does not allow the action.
    pub async fn act(&self, id: DumpId, action: DumpAction) -> Result<(), DumpError> {
        if action == DumpAction::Retry {
            check_same_database(&self.hub.state(), id)?;
        }
        let at = clock::now();
        self.propose(DumpCommand::Act { id, action, at }).await?;
        Ok(())
    }

    /// Removes a dump that has ended.
    ///
    /// # Errors
    ///
    /// [`DumpError`] if the dump does not exist or has not ended.
    pub async fn remove(&self, id: DumpId) -> Result<(), DumpError> {
        self.propose(DumpCommand::Remove { id }).await?;
        Ok(())
    }

    /// Sets the delay after each range of a subscription's dumps. Zero removes the delay. The
    /// setting survives restarts and expires with the currently running dumps.
    ///
    /// # Errors
    ///
    /// [`DumpError`] if the delay is too long or cannot be recorded.
    pub async fn set_cool_down(
        &self,
        subscription: &SubscriptionId,
        cool_down: Duration,
    ) -> Result<(), DumpError> {
        self.propose(DumpCommand::SetCoolDown {
            stream: subscription.stream.clone(),
            consumer: subscription.consumer.clone(),
            cool_down,
        })
        .await?;
        Ok(())
    }

    /// Returns the status of a dump. Fails if the dump does not exist.
    pub async fn status(&self, id: DumpId) -> Result<DumpStatus, DumpError> {
        self.controller.send(Status(id)).await?
    }

    /// Returns the status of every dump, ordered by id. Fails if the controller is unavailable.
    pub async fn list(&self) -> Result<Vec<DumpStatus>, DumpError> {
        self.controller.send(Statuses).await
    }

    /// Watches the status of a dump, with at most a few updates per second. Fails if the dump does
    /// not exist.
    ///
    /// The channel closes after it has delivered the dump's final status. It closes early if the
    /// dump is removed or the controller crashes. In that case, call this again.
    pub async fn watch(&self, id: DumpId) -> Result<watch::Receiver<Arc<DumpStatus>>, DumpError> {
        self.controller.send(Watch(id)).await?
    }

    /// Returns the status of every dump source, ordered by name. Fails if the controller is
    /// unavailable.
    pub async fn replicas(&self) -> Result<Vec<ReplicaStatus>, DumpError> {
        self.controller.send(ReplicaStatuses).await
    }

    /// Watches the set of dump sources that this node can reach and may currently read from.
    #[must_use]
    pub fn readable(&self) -> watch::Receiver<Arc<BTreeSet<String>>> {
        self.hub.readable()
    }

    /// Stops assigning ranges, waits until every reported finished range is recorded, and shuts
    /// down. End the sessions before calling this. A second call returns immediately.
    pub async fn drain(&self) {
        if self.controller.send(Drain).await.is_err() {
            tracing::debug!("the dump controller had already stopped");
        }
        self.hub.stopping().cancel();
    }

    /// Finds a subscription's source and resolves table names on one of its dump sources.
    async fn resolve_tables(
        &self,
        subscription: &SubscriptionId,
        names: &[String],
        by_hand: bool,
    ) -> Result<(Source, ResolvedTables, Spread), DumpError> {
        let state = self.hub.state();
        let source = source_of(&state, subscription)?;
        let targets = targets::of_source(&state, &source.name, &subscription.consumer, None)?;
        let (found, spread) = spread::resolve_tables(&self.hub, targets, names, by_hand).await?;
        Ok((source.clone(), found, spread))
    }

    /// Clears a leftover cool-down, which applies only to the dumps that were running when it was
    /// set.
    async fn end_cool_down(&self, dump: &NewDump) -> Result<(), DumpError> {
        let state = self.hub.state();
        let is_of = |other: &Arc<pgcapture_engine::cluster::Dump>| {
            !other.has_ended() && other.stream == dump.stream && other.consumer == dump.consumer
        };
        let of = (dump.stream.clone(), dump.consumer.clone());
        if !state.cool_downs.contains_key(&of) || state.dumps.values().any(is_of) {
            return Ok(());
        }
        let (stream, consumer) = of;
        let subscription = SubscriptionId { stream, consumer };
        self.set_cool_down(&subscription, Duration::ZERO).await
    }

    /// Creates a planned dump in the cluster state, and cancels it if the source has switched over since `before`, the
    /// cluster state from before the planning.
    async fn propose_new(
        &self,
        dump: NewDump,
        rule: DumpRule,
        before: &State,
    ) -> Result<DumpId, DumpError> {
        self.end_cool_down(&dump).await?;
        let (source, dump) = (dump.source.clone(), Box::new(dump));
        match self.propose(DumpCommand::Create { dump, rule }).await? {
            // An unfinished dump prevents a switchover, so the switchover happened during the planning.
            CommandResponse::DumpCreated(id)
                if switched_to(&self.hub.state(), &source) != switched_to(before, &source) =>
            {
                self.act(id, DumpAction::Cancel).await?;
                Err(DumpError {
                    error_code: &codes::dump::CONTROLLER_UNAVAILABLE,
                    message: format!(
                        "source \"{source}\" switched to another database while the dump was planned"
                    ),
                    retry_policy: RangeRetryPolicy::Retry,
                })
            }
            CommandResponse::DumpCreated(id) => Ok(id),
            CommandResponse::Done | CommandResponse::Unchanged | CommandResponse::Assigned(_) => {
                Err(DumpError {
                    error_code: &codes::dump::PROGRESS_NOT_SAVED,
                    message: "the cluster state did not assign an ID to the new dump".to_owned(),
                    retry_policy: RangeRetryPolicy::Retry,
                })
            }
        }
    }

    async fn propose(&self, command: DumpCommand) -> Result<CommandResponse, DumpError> {
        let proposed = self.hub.consensus.propose(Command::Dump(command));
        Ok(proposed.await?)
    }
}

#[cfg(test)]
impl DumpControllerHandle {
    /// Stops everything without draining, to simulate a killed process.
    pub(super) fn kill(&self) {
        self.hub.stopping().cancel();
    }

    /// Makes the controller panic and waits until it has stopped.
    pub(super) async fn panic_controller(&self) {
        let panicked = self.controller.send(controller::Panic).await;
        assert!(panicked.is_err(), "the controller must have stopped");
    }
}

fn source_of<'a>(state: &'a State, id: &SubscriptionId) -> Result<&'a Source, DumpError> {
    state.source_of_stream(&id.stream).ok_or_else(|| DumpError {
        error_code: &codes::dump::UNKNOWN_URI,
        message: format!(
            "unknown stream \"{}\"; known streams: {}",
            id.stream,
            state.known_streams()
        ),
        retry_policy: RangeRetryPolicy::Fail,
    })
}

/// Returns the first position after the source's latest cutover or rollback.
fn switched_to(state: &State, source: &str) -> Option<Lsn> {
    Some(state.sources.get(source)?.cutover_point.as_ref()?.to)
}

/// Rejects a dump that was planned before a switchover, because its page numbers are valid only in the former database.
/// This can happen to a failed dump, which does not prevent a switchover.
fn check_same_database(state: &State, id: DumpId) -> Result<(), DumpError> {
    let is_outdated = state.dumps.get(&id).is_some_and(|dump| {
        switched_to(state, &dump.source).is_some_and(|to| dump.needs_former_database(to))
    });
    if !is_outdated {
        return Ok(());
    }
    Err(DumpError {
        error_code: &codes::dump::WRONG_STATE,
        message: format!(
            "dump {id} was planned before a cutover or rollback, and its pages do not exist in the current database"
        ),
        retry_policy: RangeRetryPolicy::Fail,
    })
}

fn new_dump(
    uri: String,
    subscription: SubscriptionId,
    source: Source,
    tables: Vec<PlannedTable>,
) -> NewDump {
    NewDump {
        uri,
        stream: subscription.stream,
        consumer: subscription.consumer,
        source: source.name,
        options: DumpOptions::default(),
        created_at: clock::now(),
        tables,
    }
}

#[async_trait]
impl RangeSource for DumpControllerHandle {
    fn changes(&self) -> watch::Receiver<u64> {
        self.hub.changes()
    }

    async fn pull(&self, id: &SubscriptionId) -> Result<Option<RangeTicket>, DumpError> {
        self.pull_for(id, &self.hub.node.name).await
    }

    async fn pull_for(
        &self,
        id: &SubscriptionId,
        node: &str,
    ) -> Result<Option<RangeTicket>, DumpError> {
        // Most subscriptions have no dump. Avoid sending their requests to the controller.
        if !self.hub.has_active_dump(id) {
            return Ok(None);
        }
        let (id, node) = (id.clone(), node.to_owned());
        let pulled = self.controller.send(Pull { id, node }).await?;
        Ok(pulled.and_then(controller::Pulled::take))
    }

    async fn mark_read(&self, ticket: &RangeTicket) {
        controller::mark_read(&self.controller, ticket.number).await;
    }

    async fn open(&self, ticket: &RangeTicket, at_least: Lsn) -> Result<OpenedRange, DumpError> {
        let (controller, number) = (self.controller.clone(), ticket.number);
        let order = ReadRequest {
            ticket: ticket.clone(),
            at_least,
            stop: CancellationToken::new(),
            on_read: Box::pin(async move { controller::mark_read(&controller, number).await }),
        };
        self.read(order).await
    }

    async fn finish(&self, ticket: RangeTicket, delivered: Delivered) -> Result<(), DumpError> {
        let number = ticket.number;
        self.controller.send(Finish { number, delivered }).await?
    }

    async fn give_up(&self, ticket: RangeTicket, reason: GiveUpReason) {
        let number = ticket.number;
        if let Err(error) = self.controller.send(GiveUp { ticket, reason }).await {
            // The next controller starts without tickets, so the range is assigned again anyway.
            tracing::debug!(number, %error, "cannot return a dump range: the dump controller has stopped");
        }
    }
}

#[async_trait]
impl RangeReader for DumpControllerHandle {
    async fn read(&self, order: ReadRequest) -> Result<OpenedRange, DumpError> {
        let ReadRequest {
            ticket,
            at_least,
            stop,
            on_read,
        } = order;
        let state = self.hub.state();
        // A recently committed change may not have reached this node yet.
        let unknown = |message: String| DumpError {
            error_code: &codes::dump::UNKNOWN_REPLICA,
            message,
            retry_policy: RangeRetryPolicy::OtherNode,
        };
        let replica = state.dump_source(&ticket.replica);
        let replica =
            replica.ok_or_else(|| unknown(format!("unknown replica \"{}\"", ticket.replica)))?;
        let source = state.source(&ticket.source);
        let source = source.map_err(|rejection| unknown(rejection.to_string()))?;
        if replica.source != source.name {
            let message = format!("{} is not a replica of {}", replica.name, source.name);
            return Err(unknown(message));
        }
        let target = ReadTarget {
            replica: replica.into_owned(),
            source: source.clone(),
            needs_source: false,
        };
        let order = RangeSpec {
            dump: ticket.dump,
            heap: ticket.heap,
            extent: ticket.extent,
            at_least: at_least.max(ticket.at_least),
            bytes_per_second: ticket.rate_bytes_per_second,
            keys: ticket.keys,
        };
        self.worker.open(target, order, stop, on_read).await
    }
}
