//! Loads and hot-reloads the certificates, roles and tokens that protect the listeners.

use std::{convert::Infallible, sync::Arc, time::Duration};

use pgcapture_actors::supervise::{Task, TaskKind, spawn};
use pgcapture_config::{config::Config, process, tls::Tls};
use tokio::{task::spawn_blocking, time::sleep};

use crate::{acceptor::Acceptor, rpc::auth::Guard};

/// Interval for checking whether certificates, roles or tokens have been replaced.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The credentials that protect the listeners, loaded before anything else starts. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Credentials {
    pub(super) acceptor: Acceptor,
    pub(super) guard: Guard,
    /// Reloads the files when they change.
    pub(super) watching: Arc<Task<Infallible>>,
}

impl Credentials {
    /// Loads the files and the token, and starts watching for changes.
    pub(super) fn read(config: &Config) -> anyhow::Result<Self> {
        let tls = Tls::read(config)?;
        let guard = Guard::read(config, tls.clone())?;
        Ok(Self {
            watching: Arc::new(Self::watch(tls.clone(), guard.clone())),
            guard,
            acceptor: Acceptor::new(tls, process::open_files_max()),
        })
    }

    pub(super) fn watch(tls: Tls, guard: Guard) -> Task<Infallible> {
        spawn(TaskKind::Server, "credentials", async move {
            let (mut before, mut reported) = (String::new(), String::new());
            loop {
                let (tls, guard) = (tls.clone(), guard.clone());
                let reload = spawn_blocking(move || (tls.reload(), guard.refresh()));
                let failed = match reload.await {
                    Ok((Ok(()), Ok(()))) => String::new(),
                    Ok((Err(error), _) | (_, Err(error))) => format!("{error:#}"),
                    Err(error) => error.to_string(),
                };
                // Warn only when an error repeats, because a new key may be written before its
                // certificate. Log each error once.
                if failed == before && failed != reported {
                    if !failed.is_empty() {
                        tracing::warn!(error = failed, "cannot reload certificates or roles");
                    }
                    reported.clone_from(&failed);
                }
                before = failed;
                sleep(POLL_INTERVAL).await;
            }
        })
    }
}
