//! Reports the node's state to systemd (`sd_notify`). Does nothing unless `NOTIFY_SOCKET` is set.

use std::{
    cell::{Cell, RefCell},
    convert::Infallible,
    future::pending,
    time::Duration,
};

use sd_notify::NotifyState;
use tokio::{sync::Notify, time::sleep};

/// How long a node that waits for its peers delays `READY=1`.
///
/// The peers may be started only after `systemctl start` has returned here, so the node cannot wait
/// for them. Within this time, a restart in a healthy cluster still returns only once the node
/// serves, and a node that the cluster rejects still fails the start.
const PEER_GRACE: Duration = Duration::from_secs(5);

/// The sender of all notifications of this process.
#[derive(Debug, Default)]
pub(super) struct Notifier {
    /// Whether `READY=1` has been sent, and `STOPPING=1` has not.
    is_active: Cell<bool>,
    activity: RefCell<String>,
    /// The outcome of the last reload, if the operator must act on it.
    reload_note: RefCell<Option<String>>,
    has_warned: Cell<bool>,
    has_sent: Cell<bool>,
}

impl Notifier {
    /// Reports readiness if the node still waits [`PEER_GRACE`] after `joining` was notified. Drop
    /// the future when startup ends.
    pub(super) async fn while_joining(&self, joining: &Notify) -> Infallible {
        joining.notified().await;
        let waiting = "Waiting for the other nodes; not serving yet";
        self.report(waiting, &[]);
        sleep(PEER_GRACE).await;
        self.ready(waiting);
        pending().await
    }

    pub(super) fn ready(&self, activity: &str) {
        self.is_active.set(true);
        self.report(activity, &[NotifyState::Ready]);
    }

    pub(super) fn stopping(&self) {
        self.is_active.set(false);
        self.reload_note.take();
        self.report("Draining sessions and sources", &[NotifyState::Stopping]);
    }

    pub(super) fn reloading(&self) {
        if !self.is_active.get() {
            return;
        }
        // `Type=notify-reload` needs the time to match this message with its signal.
        match NotifyState::monotonic_usec_now() {
            Ok(now) => self.send(&[NotifyState::Reloading, now]),
            Err(error) => tracing::warn!(%error, "cannot read the monotonic clock"),
        }
    }

    /// Ends a reload, even a failed one. `note` stays in the status until the next reload.
    pub(super) fn reloaded(&self, note: Option<String>) {
        self.reload_note.replace(note);
        let ready = self.is_active.get().then_some(NotifyState::Ready);
        self.send_status(ready.as_slice());
    }

    pub(super) fn feed_watchdog(&self) {
        self.send(&[NotifyState::Watchdog]);
    }

    fn report(&self, activity: &str, states: &[NotifyState<'_>]) {
        self.activity.replace(activity.to_owned());
        self.send_status(states);
    }

    fn send_status(&self, states: &[NotifyState<'_>]) {
        let (activity, note) = (self.activity.borrow(), self.reload_note.borrow());
        let parts = [activity.as_str(), note.as_deref().unwrap_or_default()];
        let parts: Vec<_> = parts.into_iter().filter(|it| !it.is_empty()).collect();
        // The note quotes configuration keys, in which a line break would start another assignment.
        let status = parts.join(". ").replace(char::is_control, " ");
        self.send(&[states, &[NotifyState::Status(&status)]].concat());
    }

    fn send(&self, states: &[NotifyState<'_>]) {
        match sd_notify::notify(states) {
            Ok(()) => self.has_sent.set(true),
            // start-stop-daemon removes its socket once the node is ready.
            Err(error) if error.kind() == std::io::ErrorKind::NotFound && self.has_sent.get() => {}
            Err(error) => {
                if !self.has_warned.replace(true) {
                    tracing::warn!(%error, "cannot notify the service manager at NOTIFY_SOCKET");
                }
            }
        }
    }
}
