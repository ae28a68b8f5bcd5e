//! PostgreSQL connection configuration: hosts, credentials and options.
//!
//! A [`Config`] is parsed from a libpq connection string. It is a plain value that resolves no
//! names and opens no files. `address` splits the text, `parameters` interprets each parameter, and
//! `write` formats the result as text again. The password is held as a [`Secret`] and is never
//! printed.

mod address;
mod choices;
mod error;
mod parameters;
mod typed;
mod write;

use std::{fmt, path::PathBuf, time::Duration};

use pgcapture_engine::slot::fence::SessionOwner;

use pgcapture_engine::cluster::SecretRef;

pub(super) use self::choices::{LoginOptions, TcpOptions, TlsOptions};
pub use self::{
    choices::{AuthMethod, ChannelBinding, SslMode, TargetSession, TlsVersion},
    error::ConfigError,
    typed::TypedAddress,
};
use super::secret::Secret;

const DEFAULT_PORT: u16 = 5432;
/// Default timeout for connecting to one host. Long enough for a slow TLS handshake across a
/// continent, and short enough that a dead first host in a list does not look like a hang.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const DEFAULT_APPLICATION_NAME: &str = "pgcapture";

/// How to connect to one PostgreSQL database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub(super) hosts: Vec<Host>,
    /// Host names for certificate verification when `hostaddr` gives the addresses; otherwise
    /// empty.
    pub(super) names: Vec<String>,
    pub(super) user: String,
    pub(super) password: Option<Secret>,
    pub(super) database: String,
    pub(super) tls: TlsOptions,
    pub(super) tcp: TcpOptions,
    pub(super) login: LoginOptions,
    pub(super) connect_timeout: Duration,
    pub(super) application_name: String,
    pub(super) target: TargetSession,
    /// Try the hosts in random order.
    pub(super) is_shuffled: bool,
    /// The target is a PgBouncer admin console, which rejects session settings.
    pub(super) is_console: bool,
    /// The `options` parameter: command-line options for the backend.
    pub(super) options: String,
    /// Settings that keep the server's value instead of pgcapture's, in lower case.
    pub(super) unpinned: &'static [&'static str],
    /// Session settings, which override those of the role and the database.
    pub(super) settings: Vec<(String, String)>,
    pub(super) owner: Option<SessionOwner>,
}

/// One candidate server address. Hosts are tried in order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    Tcp {
        /// Host name or IP address, without brackets.
        host: String,
        port: u16,
    },
    /// A directory that contains a Unix socket.
    Unix {
        directory: PathBuf,
        /// The port number in the socket's file name.
        port: u16,
    },
}

impl Host {
    fn new(host: &str, port: u16) -> Self {
        if host.starts_with('/') {
            let directory = PathBuf::from(host);
            Self::Unix { directory, port }
        } else {
            let host = host.to_owned();
            Self::Tcp { host, port }
        }
    }

    #[must_use]
    pub fn socket_path(&self) -> Option<PathBuf> {
        match self {
            Self::Tcp { .. } => None,
            Self::Unix { directory, port } => Some(directory.join(format!(".s.PGSQL.{port}"))),
        }
    }
}

impl fmt::Display for Host {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp { host, port } if host.contains(':') => write!(f, "[{host}]:{port}"),
            Self::Tcp { host, port } => write!(f, "{host}:{port}"),
            Self::Unix { directory, port } => {
                write!(f, "{}/.s.PGSQL.{port}", directory.display())
            }
        }
    }
}

impl Config {
    fn empty() -> Self {
        Self {
            hosts: Vec::new(),
            names: Vec::new(),
            user: String::new(),
            password: None,
            database: String::new(),
            tls: TlsOptions::default(),
            tcp: TcpOptions::default(),
            login: LoginOptions::default(),
            connect_timeout: DEFAULT_CONNECT_TIMEOUT,
            application_name: String::new(),
            target: TargetSession::default(),
            is_shuffled: false,
            is_console: false,
            options: String::new(),
            unpinned: &[],
            settings: Vec::new(),
            owner: None,
        }
    }

    #[must_use]
    pub fn with_password(mut self, password: Secret) -> Self {
        self.password = Some(password);
        self
    }

    /// Removes and returns the password, so that the rest can be stored as plain text.
    pub fn take_password(&mut self) -> Option<Secret> {
        self.password.take()
    }

    /// Returns the reference to the client key's password, if the connection string has one.
    #[must_use]
    pub const fn key_password_reference(&self) -> Option<&SecretRef> {
        self.tls.key_password_reference.as_ref()
    }

    /// Sets the password of the client's private key.
    #[must_use]
    pub fn with_key_password(mut self, password: Secret) -> Self {
        self.tls.key_password = Some(password);
        self
    }

    #[must_use]
    pub fn with_application_name(mut self, name: impl Into<String>) -> Self {
        self.application_name = name.into();
        self
    }

    /// Lets a later owner of the same job terminate the sessions, with `former_sessions::terminate`.
    #[must_use]
    pub const fn with_owner(mut self, owner: SessionOwner) -> Self {
        self.owner = Some(owner);
        self
    }

    /// Adds a session setting to the startup message, overriding the role's and the database's
    /// value. The server must know the setting. For a setting that only some major versions have,
    /// use `SET` after login.
    #[must_use]
    pub fn with_setting(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let name = name.into();
        self.settings.retain(|(known, _)| *known != name);
        self.settings.push((name, value.into()));
        self
    }

    /// Uses PostgreSQL's default `search_path` instead of `pg_catalog, pg_temp`. Only for sessions
    /// that simulate an application, as in `dev`, `bench` and tests, because they run functions
    /// that other roles created in `public`.
    #[must_use]
    pub fn with_default_search_path(self) -> Self {
        self.with_setting("search_path", "\"$user\", public")
    }

    /// Skips standbys unless the connection string asks for one. Use this to read or create a slot,
    /// so that an address that briefly points to a standby is not mistaken for a server that lost
    /// the slot.
    #[must_use]
    pub fn on_primary(mut self) -> Self {
        if self.target == TargetSession::Any {
            self.target = TargetSession::Primary;
        }
        self
    }

    /// Accepts a read-only primary, such as a fenced one, where the connection string asks for a writable server.
    #[must_use]
    pub fn allowing_read_only(mut self) -> Self {
        if self.target == TargetSession::ReadWrite {
            self.target = TargetSession::Primary;
        }
        self
    }

    /// Like [`Self::on_primary`], but accepts a standby if there is only one host, so that the caller
    /// can report that the host is a standby.
    #[must_use]
    pub fn skipping_standbys(self) -> Self {
        if self.hosts.len() > 1 {
            self.on_primary()
        } else {
            self
        }
    }

    /// Returns the files and variables named by the connection string that hold secrets or
    /// credentials: the client certificate, its key, the key's password and the password file.
    #[must_use]
    pub fn named_secrets(&self) -> Vec<SecretRef> {
        let (tls, passfile) = (&self.tls, &self.login.passfile);
        let files = [&tls.certificate, &tls.key, passfile].into_iter().flatten();
        let files = files.map(|file| SecretRef::File(file.display().to_string()));
        files.chain(tls.key_password_reference.clone()).collect()
    }

    /// Returns one configuration per host, each restricted to SCRAM. The server must then prove
    /// that it knows the password, and receives nothing from which it could learn the password.
    #[must_use]
    pub fn scram_only_per_host(&self) -> Vec<Self> {
        let hosts = self.hosts.iter().enumerate();
        let alone = hosts.map(|(at, host)| {
            let mut config = self.clone();
            config.hosts = vec![host.clone()];
            config.names = self.names.get(at).cloned().into_iter().collect();
            config.target = TargetSession::Any;
            config.login.methods = vec![AuthMethod::Scram];
            config
        });
        alone.collect()
    }

    #[must_use]
    pub fn database(&self) -> &str {
        &self.database
    }

    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }

    #[must_use]
    pub fn application_name(&self) -> &str {
        &self.application_name
    }

    /// Returns whether only a writable server is accepted.
    #[must_use]
    pub const fn read_write(&self) -> bool {
        matches!(
            self.target,
            TargetSession::ReadWrite | TargetSession::Primary
        )
    }

    /// Returns the hosts in the order they are tried.
    #[must_use]
    pub fn hosts(&self) -> &[Host] {
        &self.hosts
    }
}

#[cfg(test)]
mod tests;
