//! Allowlist of the passwords, keys and certificates on this node that a command may reference.
//!
//! A command chooses both a secret and the server that receives it. Without an allowlist, anyone
//! who can add a source could make the node send them any of its files. A command may use only the
//! entries in `[node] secrets`, and never the node's own files or variables.

use std::{
    fs,
    path::{Component, Path, PathBuf},
};

use pgcapture_config::config::Config;
use pgcapture_engine::{cluster::SecretRef, codes};
use tokio::sync::watch;

use super::SourceError;

/// The `[node] secrets` allowlist, and the node's own secrets, which are always denied.
#[derive(Debug)]
pub(crate) struct SecretAllowlist {
    allowed: watch::Sender<Vec<String>>,
    /// The node's own files and directories, including everything below them.
    own: Vec<PathBuf>,
    /// Environment variables that hold the node's own tokens and passwords.
    own_variables: Vec<String>,
}

impl SecretAllowlist {
    pub(super) fn new(config: &Config) -> Self {
        let tls = &config.tls;
        let mut own = vec![config.node.data_dir.clone()];
        own.extend([&tls.cert, &tls.key].into_iter().flatten().cloned());
        let mut own_variables = Vec::new();
        for secret in config
            .auth
            .token
            .iter()
            .cloned()
            .chain(config.pulsar.secrets())
        {
            match secret {
                SecretRef::File(path) => own.push(path.into()),
                SecretRef::Env(name) => own_variables.push(name),
            }
        }
        Self {
            allowed: watch::Sender::new(config.node.secrets.clone()),
            own,
            own_variables,
        }
    }

    /// Replaces the allowlist. The node's own secrets change only with a restart.
    pub(crate) fn reload(&self, config: &Config) {
        self.allowed.send_replace(config.node.secrets.clone());
    }

    /// Returns whether a command may use `reference`. The result does not reveal whether the secret
    /// exists.
    fn allows(&self, reference: &SecretRef) -> bool {
        let allowed = self.allowed.borrow().clone();
        match reference {
            SecretRef::Env(name) => {
                let patterns = allowed.iter().filter_map(|it| it.strip_prefix("env:"));
                !self.own_variables.contains(name)
                    && patterns
                        .into_iter()
                        .any(|pattern| matches_glob(pattern, name))
            }
            SecretRef::File(path) => {
                let files = allowed.iter().filter(|it| !it.starts_with("env:"));
                let path = Path::new(path);
                files
                    .map(|it| it.strip_prefix("file:").unwrap_or(it))
                    .any(|pattern| covers(Path::new(pattern), path))
                    && !self.is_own(path)
            }
        }
    }

    /// Returns whether `path` is one of the node's own files, after resolving symbolic links.
    fn is_own(&self, path: &Path) -> bool {
        let real = |path: &Path| fs::canonicalize(path).unwrap_or_else(|_| path.to_owned());
        let path = real(path);
        self.own.iter().any(|own| path.starts_with(real(own)))
    }

    pub(super) fn check(&self, reference: &SecretRef) -> Result<(), SourceError> {
        if self.allows(reference) {
            return Ok(());
        }
        let allowed = match self.allowed.borrow().as_slice() {
            [] => "nothing".to_owned(),
            allowed => allowed.join(", "),
        };
        Err(SourceError::Checks {
            error_code: &codes::config::SECRET_NOT_ALLOWED,
            text: format!(
                "a command may not use {reference}: this node's [node] secrets allowlist permits {allowed}, \
                 and the node's own files are never allowed"
            ),
            next: self.advice(reference),
        })
    }

    /// Returns advice on making a rejected secret usable. It suggests an allowlist entry only where one would help.
    fn advice(&self, reference: &SecretRef) -> String {
        let entry = match reference {
            SecretRef::Env(name) if self.own_variables.contains(name) => {
                return "put the secret into another variable that [node] secrets allows"
                    .to_owned();
            }
            SecretRef::File(path) if !is_plain_absolute(Path::new(path)) => {
                return "give the file's absolute path on the node, without `..`".to_owned();
            }
            SecretRef::File(path) if self.is_own(Path::new(path)) => {
                return "put the secret into a file of its own outside the data directory, in a location \
                        that [node] secrets allows"
                    .to_owned();
            }
            SecretRef::Env(name) => format!("env:{name}"),
            SecretRef::File(path) => path.clone(),
        };
        let mut entries = self.allowed.borrow().clone();
        entries.push(entry);
        format!(
            "move the secret to an allowed location; or set `secrets = {}` under [node] in the \
             configuration file of every node, and reload or restart the nodes",
            toml::Value::from(entries)
        )
    }
}

fn is_plain_absolute(path: &Path) -> bool {
    let is_plain = |part| matches!(part, Component::RootDir | Component::Normal(_));
    path.is_absolute() && path.components().all(is_plain)
}

/// Returns whether `path` matches `pattern` or is below it.
///
/// `*` matches within one path component. If the last component of the pattern contains `*`, paths
/// below it do not match.
fn covers(pattern: &Path, path: &Path) -> bool {
    if !is_plain_absolute(path) {
        return false;
    }
    let text = |part: Component<'_>| part.as_os_str().to_string_lossy().into_owned();
    let mut parts = path.components().map(text);
    let mut last = String::new();
    for wanted in pattern.components().map(text) {
        if !parts
            .next()
            .is_some_and(|part| matches_glob(&wanted, &part))
        {
            return false;
        }
        last = wanted;
    }
    !last.is_empty() && (!last.contains('*') || parts.next().is_none())
}

/// Returns whether `name` matches `pattern`, in which `*` matches any characters.
fn matches_glob(pattern: &str, name: &str) -> bool {
    let Some((first, rest)) = pattern.split_once('*') else {
        return pattern == name;
    };
    let Some(mut left) = name.strip_prefix(first) else {
        return false;
    };
    let (between, last) = rest.rsplit_once('*').unwrap_or(("", rest));
    for part in between.split('*') {
        match left.find(part) {
            Some(at) => left = left.get(at + part.len()..).unwrap_or_default(),
            None => return false,
        }
    }
    left.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn named(more: &str) -> SecretAllowlist {
        let config = Config::from_text("x", more).unwrap();
        SecretAllowlist::new(&config)
    }

    fn allows(named: &SecretAllowlist, reference: &str) -> bool {
        named.allows(&reference.parse().unwrap())
    }

    #[test]
    fn only_secrets_in_the_configured_allowlist_are_allowed() {
        let silent = named("");
        for reference in ["env:PGPASSWORD", "file:/run/secrets/shop"] {
            assert!(!allows(&silent, reference), "{reference}");
        }
        let named = named(
            "[node]\nsecrets = [\"/etc/pgcapture/secrets\", \"/run/secrets/*\", \"env:*PASSWORD*\"]\n\
             [auth]\ntoken = \"env:TOKEN_PASSWORD\"\n\
             [pulsar]\nbrokers = [\"b\"]\nuser = \"u\"\npassword = \"env:PULSAR_PASSWORD\"",
        );
        for (reference, is_good) in [
            ("env:SHOP_PASSWORD", true),
            ("env:PGPASSWORD", true),
            ("env:TOKEN_PASSWORD", false),
            ("env:PULSAR_PASSWORD", false),
            ("env:AWS_SECRET_ACCESS_KEY", false),
            ("file:/run/secrets/shop", true),
            (
                "file:/run/secrets/kubernetes.io/serviceaccount/token",
                false,
            ),
            ("file:/etc/pgcapture/secrets/eu/shop", true),
            ("file:/etc/pgcapture/secrets/../n1.key", false),
            ("file:/etc/pgcapture/secrets-of-others", false),
            ("file:/etc/passwd", false),
            ("file:etc/pgcapture/secrets/shop", false),
            ("file:/", false),
        ] {
            assert_eq!(allows(&named, reference), is_good, "{reference}");
        }
    }

    #[test]
    fn an_allowlist_entry_is_advised_only_where_it_would_help() {
        let config = "[node]\ndata_dir = \"/srv/data\"\nsecrets = [\"env:A\"]\n[auth]\ntoken = \"env:TOKEN\"";
        let advice = |reference: &str| named(config).advice(&reference.parse().unwrap());
        for reference in ["env:SHOP", "file:/run/it's \"shop\""] {
            let advice = advice(reference);
            let setting = advice.split('`').nth(1).unwrap();
            let changed = named(&format!("[node]\n{setting}"));
            assert!(allows(&changed, reference) && allows(&changed, "env:A"));
        }
        for reference in ["env:TOKEN", "file:pw", "file:/a/../pw", "file:/srv/data/pw"] {
            assert!(!advice(reference).contains("secrets ="), "{reference}");
        }
    }

    #[test]
    fn the_nodes_own_secrets_are_denied_even_through_indirect_paths() {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name).display().to_string();
        for name in ["data/secrets/shop", "n1.key", "token", "password"] {
            fs::create_dir_all(Path::new(&path(name)).parent().unwrap()).unwrap();
            fs::write(path(name), "x").unwrap();
        }
        std::os::unix::fs::symlink(path("n1.key"), path("link")).unwrap();
        let named = named(&format!(
            "[node]\ndata_dir = \"{}\"\nsecrets = [\"file:{}\"]\n[tls]\ncert = \"{}\"\nkey = \"{}\"\n[auth]\n\
             token = \"file:{}\"",
            path("data"),
            path(""),
            path("n1.crt"),
            path("n1.key"),
            path("token")
        ));
        for (name, is_good) in [
            ("password", true),
            ("later", true),
            ("data/secrets/shop", false),
            ("n1.key", false),
            ("token", false),
            ("link", false),
        ] {
            let reference = format!("file:{}", path(name));
            assert_eq!(allows(&named, &reference), is_good, "{name}");
        }
        assert!(
            !allows(&named, "env:PGPASSWORD"),
            "the variable is not in the allowlist"
        );
    }

    #[test]
    fn a_glob_star_matches_any_characters() {
        for (pattern, name, is_good) in [
            ("*", "", true),
            ("a*", "ab", true),
            ("a*b*c", "a-b-b-c", true),
            ("a*b*c", "acb", false),
            ("*ab*ab", "ab", false),
            ("ab*ba", "aba", false),
            ("*PASSWORD*", "PASSWORD", true),
        ] {
            assert_eq!(matches_glob(pattern, name), is_good, "{pattern} {name}");
        }
    }
}
