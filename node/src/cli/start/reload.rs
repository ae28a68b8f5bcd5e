//! Reloads the configuration on SIGHUP.
//!
//! A reload applies the allowlists, and names the other changed keys, which need a restart. An
//! invalid configuration changes nothing. Certificates and roles are not handled here, because the
//! node polls their files.

use std::{
    collections::BTreeSet,
    io::{self, IsTerminal as _},
    sync::Arc,
    time::Duration,
};

use anyhow::Context as _;
use pgcapture_config::config::{Config, read_secret};
use pgcapture_engine::excerpt::short_list;
use pgcapture_server::app::{self, NodeHandle};
use serde_json::Value;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::watch,
    task::spawn_blocking,
    time::timeout,
};

use super::notify::Notifier;

/// Maximum time to read the configuration and the files that it names.
const READ_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of keys in a log line or in the status.
const LISTED_KEYS_MAX: usize = 20;

/// Loads the configuration from the same files, variables and flags as at startup. Blocking.
pub(super) type Load = Arc<dyn Fn() -> anyhow::Result<Config> + Send + Sync>;

/// A configuration, and the content of its `[auth] token`, which the node reads only once.
struct Loaded {
    config: Config,
    token: Option<String>,
}

impl Loaded {
    fn new(config: Config) -> Self {
        // Startup and `app::check` report a token that cannot be read.
        let token = config.auth.token.as_ref();
        let token = token.and_then(|reference| read_secret(reference).ok());
        Self { config, token }
    }

    /// Returns the dotted paths of the keys that differ. Values are omitted, as they may be private.
    fn changed_keys(&self, other: &Self) -> anyhow::Result<BTreeSet<String>> {
        let mut changed = BTreeSet::new();
        let old = serde_json::to_value(&self.config)?;
        diff(
            "",
            &old,
            &serde_json::to_value(&other.config)?,
            &mut changed,
        );
        if self.token != other.token {
            changed.insert("auth.token".to_owned());
        }
        Ok(changed)
    }
}

/// Adds the paths at which two values differ. An added or removed section counts as one path.
fn diff(path: &str, old: &Value, new: &Value, changed: &mut BTreeSet<String>) {
    if let (Value::Object(old_keys), Value::Object(new_keys)) = (old, new) {
        let keys: BTreeSet<_> = old_keys.keys().chain(new_keys.keys()).collect();
        for key in keys {
            let separator = if path.is_empty() { "" } else { "." };
            let old = old_keys.get(key).unwrap_or(&Value::Null);
            let new = new_keys.get(key).unwrap_or(&Value::Null);
            diff(&format!("{path}{separator}{key}"), old, new, changed);
        }
    } else if old != new {
        changed.insert(path.to_owned());
    }
}

fn list(keys: &BTreeSet<String>) -> String {
    short_list(keys, LISTED_KEYS_MAX, ", ")
}

/// The handler of SIGHUP.
pub(super) struct Reloader {
    hangup: Signal,
    had_terminal: bool,
    load: Load,
    at_startup: Loaded,
    /// The result of the last successful reload.
    latest: Option<Loaded>,
}

impl Reloader {
    /// Installs the signal handler. From then on, SIGHUP no longer terminates the process.
    pub(super) fn listen(config: &Config, load: Load) -> io::Result<Self> {
        Ok(Self {
            hangup: signal(SignalKind::hangup())?,
            had_terminal: io::stderr().is_terminal(),
            load,
            at_startup: Loaded::new(config.clone()),
            latest: None,
        })
    }

    /// Reloads on every SIGHUP. Returns only if the signal means that the terminal has closed.
    pub(super) async fn run(
        mut self,
        notifier: &Notifier,
        mut node: watch::Receiver<Option<NodeHandle>>,
    ) {
        loop {
            tokio::select! {
                _ = self.hangup.recv() => {
                    if self.had_terminal && !io::stderr().is_terminal() {
                        return;
                    }
                    notifier.reloading();
                    let note = self.reload(&node).await.unwrap_or_else(|error| {
                        let error = format!("{error:#}");
                        tracing::error!(error, "cannot reload the configuration; nothing was changed");
                        Some("The last reload failed; see the log".to_owned())
                    });
                    notifier.reloaded(note);
                }
                // The node has started, possibly with allowlists that were reloaded in the meantime.
                Ok(()) = node.changed() => self.apply(&node),
            }
        }
    }

    /// Returns a note for the operator if some changes need a restart.
    async fn reload(
        &mut self,
        node: &watch::Receiver<Option<NodeHandle>>,
    ) -> anyhow::Result<Option<String>> {
        let load = Arc::clone(&self.load);
        let reading = spawn_blocking(move || {
            let config = load()?;
            app::check(&config)?;
            anyhow::Ok(Loaded::new(config))
        });
        let read = timeout(READ_TIMEOUT, reading).await;
        let new = read.with_context(|| format!("reading took more than {READ_TIMEOUT:?}"))???;

        let is_reloaded = |key: &String| NodeHandle::RELOADED_KEYS.contains(&key.as_str());
        let previous = self.latest.as_ref().unwrap_or(&self.at_startup);
        let mut applied = previous.changed_keys(&new)?;
        applied.retain(is_reloaded);
        let mut pending = self.at_startup.changed_keys(&new)?;
        pending.retain(|key| !is_reloaded(key));
        self.latest = Some(new);
        self.apply(node);

        tracing::info!(applied = list(&applied), "reloaded the configuration");
        if pending.is_empty() {
            return Ok(None);
        }
        let keys = list(&pending);
        tracing::warn!(keys, "these changed keys take effect only after a restart");
        Ok(Some(format!("Restart to apply: {keys}")))
    }

    fn apply(&self, node: &watch::Receiver<Option<NodeHandle>>) {
        if let (Some(node), Some(latest)) = (&*node.borrow(), &self.latest) {
            node.reload(&latest.config);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changed(old: &str, new: &str) -> String {
        let load = |text| Loaded::new(Config::from_text("x", text).unwrap());
        list(&load(old).changed_keys(&load(new)).unwrap())
    }

    #[test]
    fn keys_are_compared_by_their_effective_values() {
        assert_eq!(changed("", "[log.retention]\ntime = \"168h\""), "");
        let new = "[log.retention]\ntime = \"1h\"\n[limits]\nack_timeout = \"5s\"";
        assert_eq!(changed("", new), "limits.ack_timeout, log.retention.time");
    }

    #[test]
    fn a_source_is_named_without_its_address() {
        let source = |host| format!("[source.shop]\nurl = \"postgres://{host}/shop\"");
        assert_eq!(changed("", &source("a")), "source.shop");
        assert_eq!(changed(&source("a"), ""), "source.shop");
        assert_eq!(changed(&source("a"), &source("b")), "source.shop.url");
    }

    #[test]
    fn a_long_list_of_keys_is_cut() {
        let keys = (0..LISTED_KEYS_MAX + 3).map(|number| format!("k{number:02}"));
        assert!(list(&keys.collect()).ends_with("k18, k19 and 3 more"));
    }
}
