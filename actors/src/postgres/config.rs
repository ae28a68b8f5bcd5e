//! Where a PostgreSQL is and how to get in.
//!
//! A [`Config`] is made from an address as libpq reads them and is a plain value: it resolves no name
//! and opens no file. The modules stand in the order of reading: `address` takes the text apart,
//! `parameters` gives each word its meaning, `write` turns it into text again. It owns the password as a
//! [`Secret`]; whatever is printed from here has none.

mod address;
mod choices;
mod error;
mod parameters;
mod typed;
mod write;

use std::{fmt, path::PathBuf, time::Duration};

use pgcapture_engine::cluster::SecretRef;

pub(super) use self::choices::{LoginOptions, TcpOptions, TlsOptions};
pub use self::{
    choices::{AuthMethod, ChannelBinding, SslMode, TargetSession, TlsVersion},
    error::ConfigError,
    typed::TypedAddress,
};
use super::secret::Secret;

/// Port when the address names none.
const DEFAULT_PORT: u16 = 5432;
/// Time to reach one host when the address sets none: long enough for a slow TLS handshake over a
/// continent, short enough that a dead first host of several does not look like a hang.
const DEFAULT_CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// `application_name` when the address sets none.
const DEFAULT_APPLICATION_NAME: &str = "pgcapture";

/// How to connect to one PostgreSQL database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    pub(super) hosts: Vec<Host>,
    /// Names that the certificates are for, where `hostaddr` says where to connect; else empty.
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
    /// Hosts are tried in any order.
    pub(super) is_shuffled: bool,
    /// The console of a PgBouncer, which refuses the settings of a session.
    pub(super) is_console: bool,
    /// The server's command line, as the address has it.
    pub(super) options: String,
    /// Settings of the session; they count more than those of the role and the database.
    pub(super) settings: Vec<(String, String)>,
}

/// One place where the server may be; they are tried in order.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Host {
    /// A name or address.
    Tcp {
        /// Name or address, without brackets.
        host: String,
        /// TCP port.
        port: u16,
    },
    /// A directory with a unix socket.
    Unix {
        /// The directory.
        directory: PathBuf,
        /// The number in the socket's name.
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

    /// Returns the path of the unix socket.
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
            settings: Vec::new(),
        }
    }

    /// Sets the password.
    #[must_use]
    pub fn with_password(mut self, password: Secret) -> Self {
        self.password = Some(password);
        self
    }

    /// Takes the password out, so that the rest can be stored in the open.
    pub fn take_password(&mut self) -> Option<Secret> {
        self.password.take()
    }

    /// Returns where the password of the key is, if the address says so.
    #[must_use]
    pub const fn key_password_reference(&self) -> Option<&SecretRef> {
        self.tls.key_password_reference.as_ref()
    }

    /// Sets the password of the key.
    #[must_use]
    pub fn with_key_password(mut self, password: Secret) -> Self {
        self.tls.key_password = Some(password);
        self
    }

    /// Sets the name by which the server shows the connection.
    #[must_use]
    pub fn with_application_name(mut self, name: impl Into<String>) -> Self {
        self.application_name = name.into();
        self
    }

    /// Sets a setting of the session from the first moment on, whatever the role or the database has. The
    /// server must know it: a name that only some majors have belongs into a `SET` after the login.
    #[must_use]
    pub fn with_setting(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let name = name.into();
        self.settings.retain(|(known, _)| *known != name);
        self.settings.push((name, value.into()));
        self
    }

    /// Uses PostgreSQL's default `search_path` instead of `pg_catalog, pg_temp`. Only for sessions that play an
    /// application, as in `dev`, `bench` and tests: they run functions that other roles created in `public`.
    #[must_use]
    pub fn with_default_search_path(self) -> Self {
        self.with_setting("search_path", "\"$user\", public")
    }

    /// Passes over a standby, unless the address asks for one: for whoever reads or makes a slot. An address
    /// that leads to a standby for a moment is then no server without the slot.
    #[must_use]
    pub fn on_primary(mut self) -> Self {
        if self.target == TargetSession::Any {
            self.target = TargetSession::Primary;
        }
        self
    }

    /// Returns the references to files and variables that the address names and whose contents are secret, or
    /// stand for a secret: certificate, key, its password, a file of passwords.
    #[must_use]
    pub fn named_secrets(&self) -> Vec<SecretRef> {
        let (tls, passfile) = (&self.tls, &self.login.passfile);
        let files = [&tls.certificate, &tls.key, passfile].into_iter().flatten();
        let files = files.map(|file| SecretRef::File(file.display().to_string()));
        files.chain(tls.key_password_reference.clone()).collect()
    }

    /// Returns this configuration for each of its hosts alone, where only a server is logged in to that proves
    /// that it knows the password, and gets nothing from which it could learn it.
    #[must_use]
    pub fn proving(&self) -> Vec<Self> {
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

    /// Returns the database.
    #[must_use]
    pub fn database(&self) -> &str {
        &self.database
    }

    /// Returns the user.
    #[must_use]
    pub fn user(&self) -> &str {
        &self.user
    }

    /// Returns the name by which the server shows the connection.
    #[must_use]
    pub fn application_name(&self) -> &str {
        &self.application_name
    }

    /// Whether only a server that takes writes is connected to.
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
