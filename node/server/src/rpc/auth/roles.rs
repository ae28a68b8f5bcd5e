//! The `[auth] roles` file, which grants roles to certificates and tokens.
//!
//! ```toml
//! [token.search]
//! secret = "file:/etc/pgcapture/tokens/search"
//! roles = ["read", "dump"]
//! streams = ["shop"]
//! expires = "2030-06-30"
//!
//! [certificate.operator]
//! roles = ["operate"]
//! ```
//!
//! The file and the tokens that it references are reloaded while the node runs. When a grant is
//! removed, changed or expired, the calls that it admitted are terminated. If the file cannot be
//! read, the previous grants stay in effect.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::{Arc, Mutex, PoisonError, RwLock},
};

use anyhow::{Context as _, bail};
use pgcapture_actors::clock;
use pgcapture_cluster::resolver::{subscription_of, uri_of};
use pgcapture_config::config::read_secret;
use pgcapture_engine::{cluster::SecretRef, codes};
use serde::Deserialize;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;
use tokio_util::sync::CancellationToken;

pub(crate) type Hash = [u8; 32];

/// A role that can be granted to a caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Role {
    /// Consume the streams listed in the grant.
    Read,
    /// Start and manage dumps and read their rows, for the listed streams, or for all streams if
    /// none are listed.
    Dump,
    /// See the status of everything, but no rows, and change nothing.
    Monitor,
    /// Run every CLI command. This includes reading rows, because the caller can add sources and
    /// consumers.
    Operate,
    /// Call the peer APIs. Includes all other roles.
    Node,
}

impl Role {
    fn covers(self, needed: Self) -> bool {
        match self {
            Self::Node => true,
            Self::Operate => needed != Self::Node,
            Self::Read | Self::Dump | Self::Monitor => self == needed,
        }
    }

    const fn as_str(self) -> &'static str {
        match self {
            Self::Read => "read",
            Self::Dump => "dump",
            Self::Monitor => "monitor",
            Self::Operate => "operate",
            Self::Node => "node",
        }
    }
}

/// The streams that a caller may consume or dump.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Streams {
    All,
    /// Each entry is a stream with all its consumers, or a single consumer (`shop/search`).
    Named(Vec<String>),
}

impl Streams {
    /// Returns whether the consumer `uri` is allowed.
    pub(crate) fn allows_uri(&self, uri: &str) -> bool {
        let Self::Named(names) = self else {
            return true;
        };
        let id = subscription_of(uri);
        let uri = uri_of(&id);
        names.iter().any(|it| *it == id.stream || *it == uri)
    }

    /// Returns whether the caller has access to any consumer of `stream`, which allows it to see
    /// the stream's metadata.
    pub(crate) fn allows_stream(&self, stream: &str) -> bool {
        let Self::Named(names) = self else {
            return true;
        };
        names.iter().any(|it| subscription_of(it).stream == stream)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RolesFile {
    #[serde(default)]
    token: BTreeMap<String, Section>,
    #[serde(default)]
    certificate: BTreeMap<String, Section>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Section {
    secret: Option<String>,
    roles: BTreeSet<Role>,
    #[serde(default)]
    streams: Vec<String>,
    expires: Option<String>,
}

/// The permissions granted to one token or certificate.
#[derive(Debug)]
pub(crate) struct Grant {
    permissions: Permissions,
    /// Cancelled when the grant is revoked.
    pub(crate) revoked: CancellationToken,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Permissions {
    roles: BTreeSet<Role>,
    streams: Vec<String>,
    secret: Option<Hash>,
}

impl Permissions {
    /// Returns whether `streams` names a restriction that a role overrides.
    fn ignores_streams(&self) -> bool {
        let is_restricted = !self.streams.is_empty() && self.streams.iter().all(|it| it != "*");
        is_restricted && self.roles.iter().any(|role| role.covers(Role::Operate))
    }
}

impl Grant {
    pub(super) fn covers(&self, needed: Role) -> bool {
        self.permissions
            .roles
            .iter()
            .any(|role| role.covers(needed))
    }

    pub(super) fn streams(&self) -> Streams {
        let streams = &self.permissions.streams;
        // An empty list means all streams. It cannot grant consuming, because the role `read` requires a list.
        let is_free =
            self.covers(Role::Operate) || streams.is_empty() || streams.iter().any(|it| it == "*");
        match is_free {
            true => Streams::All,
            false => Streams::Named(streams.clone()),
        }
    }

    pub(super) fn reads_all_streams(&self) -> bool {
        self.covers(Role::Read) && self.streams() == Streams::All
    }

    /// Formats the roles for an error message.
    pub(super) fn roles(&self) -> String {
        let roles: Vec<&str> = self
            .permissions
            .roles
            .iter()
            .map(|role| role.as_str())
            .collect();
        if roles.is_empty() {
            return "no role".to_owned();
        }
        roles.join(", ")
    }
}

/// The current grants, keyed by `token NAME` or `certificate NAME`.
type Grants = BTreeMap<String, Arc<Grant>>;

/// The roles file and the grants last loaded from it.
#[derive(Debug)]
pub(super) struct Roles {
    path: PathBuf,
    current: RwLock<Arc<Grants>>,
    /// Tokens whose secret could not be read, as last logged.
    missing: Mutex<Vec<String>>,
}

impl Roles {
    pub(super) fn read(path: &Path) -> anyhow::Result<Self> {
        let roles = Self {
            path: path.to_owned(),
            current: RwLock::default(),
            missing: Mutex::default(),
        };
        roles.refresh()?;
        Ok(roles)
    }

    /// Reloads the file and returns whether any grant changed. Blocking.
    pub(super) fn refresh(&self) -> anyhow::Result<bool> {
        let (unreadable, bad) = (
            codes::config::UNREADABLE.code,
            codes::config::BAD_VALUE.code,
        );
        let path = self.path.display();
        let text = pgcapture_actors::settings_file::read_to_string(&self.path)
            .with_context(|| format!("{unreadable}: {path}"))?;
        let parsed = parse(&text, clock::now().unix_micros() / 1_000_000);
        let (wanted, missing) = parsed.with_context(|| format!("{bad}: [auth] roles, {path}"))?;
        self.warn_missing(missing);
        let before = self.current();
        if before.len() == wanted.len()
            && before
                .iter()
                .all(|(name, grant)| wanted.get(name) == Some(&grant.permissions))
        {
            return Ok(false);
        }
        let mut grants = Grants::new();
        for (name, permissions) in wanted {
            if permissions.ignores_streams() {
                tracing::warn!(
                    grant = name,
                    "`streams` has no effect beside the role operate or node, which may read every stream"
                );
            }
            let same = before
                .get(&name)
                .filter(|grant| grant.permissions == permissions);
            let grant = same.cloned().unwrap_or_else(|| {
                Arc::new(Grant {
                    permissions,
                    revoked: CancellationToken::new(),
                })
            });
            grants.insert(name, grant);
        }
        let grants = Arc::new(grants);
        // Ignore lock poisoning: the value is always either the old or the new map.
        *self.current.write().unwrap_or_else(PoisonError::into_inner) = Arc::clone(&grants);
        for (name, grant) in before.iter() {
            if !grants.get(name).is_some_and(|new| Arc::ptr_eq(new, grant)) {
                grant.revoked.cancel();
            }
        }
        Ok(true)
    }

    fn warn_missing(&self, missing: Vec<String>) {
        let mut reported = self.missing.lock().unwrap_or_else(PoisonError::into_inner);
        if !missing.is_empty() && *reported != missing {
            let tokens = missing.join(", ");
            tracing::warn!(
                tokens,
                "some tokens are unusable: their secrets cannot be read"
            );
        }
        *reported = missing;
    }

    fn current(&self) -> Arc<Grants> {
        let now = self.current.read();
        Arc::clone(&now.unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the grant of the certificate with this name.
    pub(super) fn of_certificate(&self, name: &str) -> Option<Arc<Grant>> {
        self.current().get(&format!("certificate {name}")).cloned()
    }

    /// Returns the grant of a token. Takes the same time for every token.
    pub(super) fn of_token(&self, token: &Hash) -> Option<Arc<Grant>> {
        let now = self.current();
        let mut found = None;
        for grant in now.values() {
            if grant
                .permissions
                .secret
                .is_some_and(|secret| secret.ct_eq(token).into())
            {
                found = Some(Arc::clone(grant));
            }
        }
        found
    }
}

pub(crate) fn hash(token: &str) -> Hash {
    Sha256::digest(token.as_bytes()).into()
}

/// Returns the grants that are valid at `now` (Unix seconds), and the tokens whose secret is
/// missing.
fn parse(text: &str, now: i64) -> anyhow::Result<(BTreeMap<String, Permissions>, Vec<String>)> {
    // The parser's own message would quote the line, which may be huge or hold a secret.
    let RolesFile { token, certificate } = toml::from_str(text).map_err(|error| {
        let before = error
            .span()
            .and_then(|span| text.get(..span.start))
            .unwrap_or_default();
        let line = before.matches('\n').count() + 1;
        anyhow::anyhow!(
            "line {line}: {}",
            pgcapture_engine::excerpt::excerpt(error.message())
        )
    })?;
    let tokens = token
        .into_iter()
        .map(|(name, section)| ("token", name, section));
    let certificates = certificate
        .into_iter()
        .map(|(name, section)| ("certificate", name, section));
    let (mut wanted, mut missing) = (BTreeMap::new(), Vec::new());
    for (kind, name, section) in tokens.chain(certificates) {
        let holder = format!("{kind} {name}");
        if section.roles.contains(&Role::Read) && section.streams.is_empty() {
            bail!(
                "[{kind}.{name}] has the read role but no streams; set streams = [\"shop\"], or [\"*\"]"
            );
        }
        if (kind == "token") != section.secret.is_some() {
            bail!(
                "[{kind}.{name}]: a token must have secret = \"file:/path\", and a certificate must not \
                   have a secret"
            );
        }
        let ends = section.expires.as_deref().map(parse_expiry).transpose();
        let ends = ends.with_context(|| format!("[{kind}.{name}] expires"))?;
        let secret = match section.secret.as_deref().map(str::parse::<SecretRef>) {
            None => None,
            Some(reference) => match read_secret(&reference?) {
                Ok(secret) if !secret.is_empty() => Some(hash(&secret)),
                // A missing or empty secret revokes the token.
                Ok(_) | Err(_) => {
                    missing.push(name);
                    continue;
                }
            },
        };
        if ends.is_none_or(|ends| now < ends) {
            let (roles, streams) = (section.roles, section.streams);
            wanted.insert(
                holder,
                Permissions {
                    roles,
                    streams,
                    secret,
                },
            );
        }
    }
    Ok((wanted, missing))
}

/// Parses an expiry time. A date without a time expires at the end of that day in UTC.
fn parse_expiry(text: &str) -> anyhow::Result<i64> {
    if let Ok(day) = text.parse::<jiff::civil::Date>() {
        let next = day.tomorrow()?.to_zoned_datetime(jiff::tz::TimeZone::UTC)?;
        return Ok(next.timestamp().as_second());
    }
    let time = text.parse::<jiff::Timestamp>();
    Ok(time
        .context("expected a date such as \"2030-06-30\"")?
        .as_second())
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_list_of_streams_is_ignored_only_beside_a_role_that_reads_everything() {
        for (roles, streams, is_ignored) in [
            ("'read', 'operate'", "'shop'", true),
            ("'node'", "'shop'", true),
            ("'operate'", "'shop', '*'", false),
            ("'operate'", "", false),
            ("'read', 'dump'", "'shop'", false),
        ] {
            let text = format!("[certificate.c]\nroles = [{roles}]\nstreams = [{streams}]");
            let (grants, _) = parse(&text, 0).unwrap();
            assert_eq!(
                grants["certificate c"].ignores_streams(),
                is_ignored,
                "{text}"
            );
        }
    }

    #[test]
    fn only_removed_changed_or_expired_grants_are_revoked() {
        let folder = tempfile::tempdir().unwrap();
        let at = |name: &str| folder.path().join(name);
        for name in ["one", "two"] {
            fs::write(at(name), format!("{name}\n")).unwrap();
        }
        let token = |name: &str, role: &str| {
            let secret = at(name).display().to_string();
            format!("[token.{name}]\nsecret = \"file:{secret}\"\nroles = [\"{role}\"]\n")
        };
        let file = at("roles.toml");
        let write = |text: String| fs::write(&file, text).unwrap();
        write(token("one", "dump") + &token("two", "dump"));
        let roles = Roles::read(&file).unwrap();
        let of = |name: &str| roles.of_token(&hash(name));
        let (one, two) = (of("one").unwrap(), of("two").unwrap());
        assert!(of("three").is_none() && !roles.refresh().unwrap());

        write(token("one", "dump") + &token("two", "operate"));
        assert!(roles.refresh().unwrap());
        assert!(!one.revoked.is_cancelled() && two.revoked.is_cancelled());
        assert!(of("two").unwrap().covers(Role::Operate));

        write("[token".to_owned());
        assert!(roles.refresh().is_err());
        assert!(
            of("one").is_some(),
            "an invalid roles file must not revoke tokens"
        );

        write(token("one", "dump") + &token("two", "operate"));
        fs::remove_file(at("one")).unwrap();
        assert!(roles.refresh().unwrap());
        assert!(of("one").is_none() && one.revoked.is_cancelled());
    }

    #[test]
    fn a_grant_is_valid_until_the_end_of_its_expiry_date() {
        let text = "[certificate.a]\nroles = [\"operate\"]\nexpires = \"1970-01-02\"";
        assert_eq!(parse(text, 2 * 86_400 - 1).unwrap().0.len(), 1);
        assert_eq!(parse(text, 2 * 86_400).unwrap().0.len(), 0);
        for bad in [
            "[certificate.a]\nroles = [\"read\"]",
            "[certificate.a]\nroles = [\"root\"]",
            "[certificate.a]\nroles = []\nexpires = \"soon\"",
            "[certificate.a]\nroles = []\nsecret = \"env:A\"",
            "[token.a]\nroles = []",
            "[tokens.a]\nroles = []",
        ] {
            assert!(parse(bad, 0).is_err(), "{bad}");
        }
    }

    #[test]
    fn a_grant_covers_a_whole_stream_or_a_single_consumer() {
        let named = Streams::Named(vec!["shop".to_owned(), "bank/audit".to_owned()]);
        for (uri, is_good) in [
            ("shop", true),
            ("shop/search", true),
            ("shop/", true),
            ("bank/audit", true),
            ("bank", false),
            ("bank/other", false),
            ("shopping", false),
        ] {
            assert_eq!(named.allows_uri(uri), is_good, "{uri}");
        }
        assert!(named.allows_stream("bank") && !named.allows_stream("till"));
    }
}
