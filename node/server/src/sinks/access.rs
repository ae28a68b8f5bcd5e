//! The node's allowlists, as sinks use them: `[sinks] allow` and `[node] secrets`.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
use pgcapture_config::config::{Config, read_secret};
use pgcapture_engine::{
    cluster::SecretRef,
    codes::sink,
    sink::{
        allow::{Allowed, Destination, redacted},
        error::SinkError,
    },
};
use pgcapture_sinks::host::Access;
use tokio::{sync::watch, task::spawn_blocking, time::timeout};

use crate::sources::Sources;

/// Maximum time for a call to the file system, which may be a network mount.
const FILE_TIMEOUT: Duration = Duration::from_secs(10);

/// The destinations that sinks may write to.
#[derive(Debug)]
pub(crate) struct Destinations {
    allowed: watch::Sender<Arc<[Allowed]>>,
    data_dir: PathBuf,
}

impl Destinations {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            allowed: watch::Sender::new(allowlist(config)),
            data_dir: config.node.data_dir.clone(),
        }
    }

    pub(crate) fn reload(&self, config: &Config) {
        self.allowed.send_replace(allowlist(config));
    }

    /// Blocks on the file system for a `file:` URL.
    fn check(&self, destination: &Destination) -> Result<(), SinkError> {
        let (Destination::Target(url) | Destination::Server(url)) = destination;
        let allowed = Arc::clone(&self.allowed.borrow());
        if url.scheme() != "file" {
            return destination.check(&allowed);
        }
        let directories = allowed.iter().filter(|it| it.url.scheme() == "file");
        let mut directories = directories.filter_map(|it| resolve(&it.url.to_file_path().ok()?));
        let path = url.to_file_path().ok().and_then(|path| resolve(&path));
        let reason = match path.filter(|path| directories.any(|it| path.starts_with(it))) {
            Some(path) if resolve(&self.data_dir).is_some_and(|own| !path.starts_with(own)) => {
                return Ok(());
            }
            Some(_) => "is inside the node's data directory, which is never allowed",
            None => {
                destination.check(&allowed)?;
                "has a symbolic link that is broken or leads outside this node's `[sinks] allow` list"
            }
        };
        let message = format!("{} {reason}", redacted(url));
        Err(SinkError::new(&sink::NOT_ALLOWED, message))
    }
}

/// Parses `[sinks] allow`. Invalid entries are skipped, because loading the configuration has reported them.
fn allowlist(config: &Config) -> Arc<[Allowed]> {
    let entries = config.sinks.allow.iter();
    entries.filter_map(|it| Allowed::parse(it).ok()).collect()
}

/// Resolves the symbolic links in the part of `path` that exists. Returns `None` for a broken link,
/// which could later lead anywhere.
fn resolve(path: &Path) -> Option<PathBuf> {
    let path = std::path::absolute(path).ok()?;
    let existing = path
        .ancestors()
        .find(|it| fs::symlink_metadata(it).is_ok())?;
    let rest = path.strip_prefix(existing).ok()?;
    Some(fs::canonicalize(existing).ok()?.join(rest))
}

#[derive(Debug)]
pub(super) struct NodeAccess {
    pub(super) destinations: Arc<Destinations>,
    pub(super) sources: Arc<Sources>,
}

#[async_trait]
impl Access for NodeAccess {
    async fn allow(&self, destination: &Destination) -> Result<(), SinkError> {
        let (destinations, destination) = (Arc::clone(&self.destinations), destination.clone());
        let check = move || destinations.check(&destination);
        blocking("check the destination", check).await
    }

    async fn secret(&self, reference: &SecretRef) -> Result<String, SinkError> {
        let (sources, reference) = (Arc::clone(&self.sources), reference.clone());
        let read = move || {
            let allowed = sources.check_secret(&reference);
            allowed.map_err(|error| SinkError::new(error.error_code(), error.to_string()))?;
            // Some editors start a file with a byte order mark.
            let secret =
                read_secret(&reference).map(|it| it.trim_start_matches('\u{feff}').to_owned());
            secret.map_err(|error| {
                let message = format!("cannot read the secret at {reference}: {}", error.reason);
                SinkError::new(&sink::DENIED, message)
            })
        };
        blocking("read a secret", read).await
    }
}

async fn blocking<T: Send + 'static>(
    action: &str,
    work: impl FnOnce() -> Result<T, SinkError> + Send + 'static,
) -> Result<T, SinkError> {
    let reason = match timeout(FILE_TIMEOUT, spawn_blocking(work)).await {
        Ok(Ok(result)) => return result,
        Ok(Err(error)) => error.to_string(),
        Err(_) => format!("the file system did not respond within {FILE_TIMEOUT:?}"),
    };
    let message = format!("cannot {action}: {reason}");
    Err(SinkError::new(&sink::UNAVAILABLE, message))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use pgcapture_engine::sink::allow::parse_destination;

    use super::*;

    fn check(config: &str, url: &str) -> Result<(), SinkError> {
        let destinations = Destinations::new(&Config::from_text("x", config).unwrap());
        destinations.check(&Destination::Target(parse_destination(url).unwrap()))
    }

    #[test]
    fn nothing_is_allowed_by_default() {
        for url in ["file:///data/shop", "https://app.test/in"] {
            let error = check("", url).unwrap_err();
            assert!(error.message.ends_with("which is empty"), "{error}");
        }
        let config = "[sinks]\nallow = [\"https://app.test/in\"]";
        assert_eq!(check(config, "https://app.test/in/a"), Ok(()));
        assert!(check(config, "file:///in").is_err());
    }

    #[test]
    fn directories_are_compared_after_resolving_symbolic_links() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        for name in ["lake/node", "lake/real", "outside"] {
            fs::create_dir_all(path(name)).unwrap();
        }
        for (link, target) in [
            ("entry", "lake"),
            ("data", "lake/node"),
            ("lake/in", "lake/real"),
            ("lake/out", "outside"),
            ("lake/own", "lake/node"),
            ("lake/broken", "missing"),
        ] {
            symlink(path(target), path(link)).unwrap();
        }
        let root = folder.path().display();
        let config = format!(
            "[node]\ndata_dir = \"{root}/data\"\n\
             [sinks]\nallow = [\"file://{root}/entry\", \"file://{root}/later/on\"]"
        );
        let check = |name: &str| check(&config, &format!("file://{root}/{name}"));
        for name in ["entry", "lake/new/deep", "entry/in/a%20b", "later/on/shop"] {
            assert_eq!(check(name), Ok(()), "{name}");
        }
        for (name, reason) in [
            ("lake2", "is not in"),
            ("later", "is not in"),
            ("entry/../outside", "is not in"),
            ("entry/out/new", "symbolic link"),
            ("entry/broken/new", "symbolic link"),
            ("lake/node", "data directory"),
            ("entry/own/new", "data directory"),
        ] {
            let error = check(name).unwrap_err();
            assert_eq!(error.code.code, "PGC-K02");
            assert!(error.message.contains(reason), "{name}: {error}");
        }
    }

    #[test]
    fn the_configuration_reports_an_invalid_entry_without_quoting_it() {
        let text = "[sinks]\nallow = [\"kafka://a:1\", \"kafka://me:hunter2@b:1\"]";
        let problems = Config::from_text("x", text).unwrap_err().problems;
        let problems = format!("{problems:?}");
        assert!(problems.contains("entry 2 is invalid"), "{problems}");
        assert!(!problems.contains("hunter2"), "{problems}");
    }
}
