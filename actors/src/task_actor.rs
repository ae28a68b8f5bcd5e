//! An actix context for actors that run on tokio's worker threads.
//!
//! `actix::Context` is not `Send`, so its actors all share the node's main thread. Actors that
//! process rows must use all cores. They use [`TaskContext`] instead, and run inside an ordinary
//! task. Their messages, handlers and addresses are those of actix.
//!
//! The same task runs the actor's *feeders*: futures that wait for a socket or the change log and
//! turn the data into messages. A feeder waits until its message has been handled before it reads
//! more. `actix::Context::add_stream` has no such back-pressure.

use std::sync::{Mutex, MutexGuard, PoisonError};

use actix::{
    Actor, ActorContext, ActorState, Addr, Handler, Message,
    dev::{
        Envelope, EnvelopeProxy, MessageResponse, ToEnvelope,
        channel::{AddressReceiver, channel},
    },
};
use futures_util::{StreamExt as _, future::BoxFuture};
use tokio::sync::oneshot;

/// The receiving end of an actor's address.
pub(crate) type Mailbox<A> = AddressReceiver<A>;

/// Creates an address and its mailbox, which holds `capacity` messages.
pub(crate) fn mailbox<A: Actor>(capacity: usize) -> (Addr<A>, Mailbox<A>) {
    let (sender, mailbox) = channel(capacity);
    (Addr::new(sender), mailbox)
}

/// A running actor. Its handlers run one at a time, in the task that owns this value.
pub(crate) struct TaskActor<A> {
    /// Only one task uses the lock, and never holds it across an await.
    running: Mutex<Running<A>>,
}

struct Running<A> {
    actor: A,
    context: TaskContext,
}

impl<A: Actor<Context = TaskContext>> TaskActor<A> {
    pub(crate) fn start(mut actor: A) -> Self {
        let mut context = TaskContext::default();
        actor.started(&mut context);
        Self {
            running: Mutex::new(Running { actor, context }),
        }
    }

    /// Handles the messages in `mailbox` until one of them stops the actor. Then closes the
    /// mailbox, so that further sends fail.
    pub(crate) async fn serve(&self, mut mailbox: Mailbox<A>) {
        while !self.lock().context.is_stopped {
            let Some(mut envelope) = mailbox.next().await else {
                // No address is left, so no message can stop the actor.
                return std::future::pending().await;
            };
            let response = {
                let Running { actor, context } = &mut *self.lock();
                envelope.handle(actor, context);
                context.response.take()
            };
            if let Some(response) = response {
                response.await;
            }
        }
    }

    /// Handles a feeder's message immediately and returns the handler's result.
    ///
    /// The message is not queued, so it may borrow the feeder's buffer, and it costs no allocation
    /// and no wake-up. A cancelled feeder cannot lose it.
    pub(crate) fn deliver<M>(&self, message: M) -> M::Result
    where
        M: Message,
        A: Handler<M, Result = M::Result>,
    {
        let Running { actor, context } = &mut *self.lock();
        actor.handle(message, context)
    }

    /// Reads the actor's state between two messages.
    pub(crate) fn inspect<T>(&self, read: impl FnOnce(&A) -> T) -> T {
        read(&self.lock().actor)
    }

    /// Ignores poisoning: a panic in a handler ends the only task that uses the lock.
    fn lock(&self) -> MutexGuard<'_, Running<A>> {
        self.running.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The context of a [`TaskActor`].
#[derive(Default)]
pub(crate) struct TaskContext {
    is_stopped: bool,
    /// The unfinished response to the current message.
    response: Option<BoxFuture<'static, ()>>,
}

impl ActorContext for TaskContext {
    fn stop(&mut self) {
        self.is_stopped = true;
    }

    fn terminate(&mut self) {
        self.stop();
    }

    fn state(&self) -> ActorState {
        if self.is_stopped {
            ActorState::Stopped
        } else {
            ActorState::Running
        }
    }
}

/// A response that has to wait. Like `actix::AtomicResponse`, it blocks the mailbox until it is
/// complete.
pub(crate) struct AsyncResponse<T>(BoxFuture<'static, T>);

impl<T> AsyncResponse<T> {
    pub(crate) fn new(response: impl Future<Output = T> + Send + 'static) -> Self {
        Self(Box::pin(response))
    }
}

impl<A, M> MessageResponse<A, M> for AsyncResponse<M::Result>
where
    A: Actor<Context = TaskContext>,
    M: Message<Result: Send>,
{
    fn handle(self, context: &mut TaskContext, sender: Option<oneshot::Sender<M::Result>>) {
        let Self(response) = self;
        context.response = Some(Box::pin(async move {
            let result = response.await;
            // A sender that no longer waits does not need the result.
            drop(sender.map(|sender| sender.send(result)));
        }));
    }
}

/// A message in a mailbox. It is handled even if its sender no longer waits for the response.
struct Queued<M: Message>(Option<(M, Option<oneshot::Sender<M::Result>>)>);

impl<A: Handler<M>, M: Message> EnvelopeProxy<A> for Queued<M> {
    fn handle(&mut self, actor: &mut A, context: &mut A::Context) {
        if let Some((message, sender)) = self.0.take() {
            actor.handle(message, context).handle(context, sender);
        }
    }
}

impl<A, M> ToEnvelope<A, M> for TaskContext
where
    A: Actor<Context = Self> + Handler<M>,
    M: Message<Result: Send> + Send + 'static,
{
    fn pack(message: M, sender: Option<oneshot::Sender<M::Result>>) -> Envelope<A> {
        Envelope::with_proxy(Box::new(Queued(Some((message, sender)))))
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{Instant, sleep};

    use super::*;
    use crate::supervise::{TaskKind, spawn};

    #[derive(Default)]
    struct Counter(u32);

    impl Actor for Counter {
        type Context = TaskContext;
    }

    /// Responds with the new count after a delay.
    #[derive(Message)]
    #[rtype(result = "u32")]
    struct Increment(Duration);

    #[derive(Message)]
    #[rtype(result = "()")]
    struct Stop;

    impl Handler<Increment> for Counter {
        type Result = AsyncResponse<u32>;

        fn handle(&mut self, Increment(delay): Increment, _: &mut TaskContext) -> Self::Result {
            self.0 += 1;
            let count = self.0;
            AsyncResponse::new(async move {
                sleep(delay).await;
                count
            })
        }
    }

    impl Handler<Stop> for Counter {
        type Result = ();

        fn handle(&mut self, _: Stop, context: &mut TaskContext) {
            context.stop();
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_unfinished_response_blocks_the_mailbox_and_a_stop_closes_it() {
        let (addr, mailbox) = mailbox(4);
        let serving = async move { TaskActor::start(Counter::default()).serve(mailbox).await };
        let mut task = spawn(TaskKind::Tool, "counter", serving);
        let (since, delay) = (Instant::now(), Duration::from_secs(5));
        let slow = addr.send(Increment(delay));
        assert_eq!(addr.send(Increment(Duration::ZERO)).await, Ok(2));
        assert!(since.elapsed() >= delay);
        assert_eq!(slow.await, Ok(1));
        assert_eq!(addr.send(Stop).await, Ok(()));
        task.join().await.unwrap();
        assert!(addr.send(Increment(Duration::ZERO)).await.is_err());
    }
}
