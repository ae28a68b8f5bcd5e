//! A PostgreSQL session. tokio-postgres runs its ordinary queries. The socket, the login, COPY and
//! replication are implemented here, because tokio-postgres lacks replication and many libpq options.
//!
//! A connection can be converted into a [`super::ReplicationStream`] and back, and `copy_out` borrows
//! it for one COPY. Requests take `&mut self`, so tasks cannot share a connection. Dropping it closes
//! the socket, which ends the server session.
//!
//! As in libpq, each IP address of a host gets the full `connect_timeout`. If TLS is optional
//! (`allow`, `prefer`) and the server rejects the first attempt, the second attempt uses the
//! opposite choice.
//!
//! A connection always has its server session to itself, so callers may change the session's state.
//! Behind a pooler that shares sessions, the login fails before it has changed anything.

mod auth;
pub(in crate::postgres) mod copy;
mod endpoint;
mod exclusive;
mod frame_turn;
pub(in crate::postgres) mod framing;
mod passfile;
mod read_delay;
pub(in crate::postgres) mod reader;
mod settings;
mod socket;
mod tls;
pub(in crate::postgres) mod transport;
mod typed;
pub(in crate::postgres) mod wire;

use std::{collections::BTreeMap, io, slice, time::Duration};

use futures_util::FutureExt as _;
use pgcapture_engine::{codes::source::POOLER, slot::fence::SessionOwner};
use rand::seq::SliceRandom as _;
use socket2::SockAddr;
use tokio::time::timeout;

use self::{
    auth::Login,
    endpoint::{Encryption, Endpoint, endpoints},
    framing::Inbound,
    settings::{NO_ROLE, ROLE, ROLE_OVERRIDE, Settings, TRANSACTION_TIMEOUT},
    socket::Socket,
    tls::negotiate,
    transport::{Stream, Transport},
    wire::{Session, Wire},
};
pub use self::{auth::Replication, copy::CopyOut, passfile::password_from_file};
use super::{
    config::{Config, Host, SslMode, TargetSession},
    error::PgError,
    parameter::Parameter,
    row::{FromField, Row, at_most_one, only},
};

/// With this client encoding, the server sends text as stored, regardless of the database's
/// encoding.
const AS_STORED: &str = "SET client_encoding = 'SQL_ASCII'";
/// How often the server checks that the client is still connected while a statement produces no
/// output. Each check costs one system call. Without it, the server notices only at its next send.
const CLIENT_CHECK_INTERVAL: &str = "1s";
/// Makes the server notice within a minute that the node's machine is down or unreachable. The default is two hours.
const KEEPALIVES: &str =
    "SET tcp_keepalives_idle = 30; SET tcp_keepalives_interval = 10; SET tcp_keepalives_count = 3";
/// How long the server waits for each terminated session to exit. A decoding session checks for
/// interrupts after every WAL record.
const TERMINATE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub struct Connection {
    pub(in crate::postgres) wire: Wire,
    session: Session,
}

impl Connection {
    /// Connects and logs in to the first reachable host that matches `target_session_attrs`.
    ///
    /// # Errors
    ///
    /// Returns the last host's error. If a server rejects the login, no further hosts are tried.
    pub async fn connect(config: &Config, replication: Replication) -> Result<Self, PgError> {
        let mut last = PgError::Connect {
            target: config.redacted(),
            source: io::Error::other("the address has no host"),
        };
        for target in targets(config) {
            for endpoint in endpoints(config) {
                last = match endpoint.connect(config, replication, *target).boxed().await {
                    Err(error) if is_host_specific(&error) => error,
                    result => return result?.mark(config.owner).boxed().await,
                };
            }
        }
        Err(last)
    }

    /// Takes an advisory lock on the job and its epoch, so that the job's next owner can find and
    /// terminate this session.
    async fn mark(mut self, owner: Option<SessionOwner>) -> Result<Self, PgError> {
        let Some(SessionOwner { job, epoch }) = owner else {
            return Ok(self);
        };
        let lock = format!("SELECT pg_catalog.pg_try_advisory_lock_shared({job}, {epoch})");
        match self.batch_execute(&lock).await {
            // An administrator may have revoked `EXECUTE` on the lock function. The job works without the lock.
            Err(error) if error.is_insufficient_privilege() => {
                tracing::warn!(
                    %error,
                    "if this node hangs, the next one cannot terminate this session; \
                     grant EXECUTE on pg_try_advisory_lock_shared(int, int) to the role"
                );
                Ok(self)
            }
            result => result.map(|()| self),
        }
    }

    /// Runs one statement with bound parameters through tokio-postgres, and returns its rows. The
    /// result columns must have built-in types. A walsender supports only [`Self::simple_query`] and
    /// [`Self::batch_execute`].
    ///
    /// No query method is cancellation-safe: if the future is dropped, drop the connection too.
    ///
    /// # Errors
    ///
    /// [`PgError::Server`] if the server rejects the statement, after which the connection is still
    /// usable. After any other error, drop the connection.
    pub async fn query(
        &mut self,
        sql: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<Vec<Row>, PgError> {
        typed::query(&mut self.wire, sql, parameters).boxed().await
    }

    /// Like [`Self::query`], but fails unless there is exactly one row.
    pub async fn query_one(
        &mut self,
        sql: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<Row, PgError> {
        only(self.query(sql, parameters).await?)
    }

    /// Like [`Self::query`], but fails if there is more than one row.
    pub async fn query_opt(
        &mut self,
        sql: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<Option<Row>, PgError> {
        at_most_one(self.query(sql, parameters).await?)
    }

    /// Like [`Self::query`], for a result with one row and one column.
    pub async fn query_value<T: FromField>(
        &mut self,
        sql: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<T, PgError> {
        self.query_one(sql, parameters).await?.value()
    }

    /// Like [`Self::query`], for a result with one column.
    pub async fn query_column<T: FromField>(
        &mut self,
        sql: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<Vec<T>, PgError> {
        let rows = self.query(sql, parameters).await?;
        rows.iter().map(Row::value).collect()
    }

    /// Like [`Self::query`], for a statement whose rows do not matter.
    pub async fn execute(
        &mut self,
        sql: &str,
        parameters: &[&dyn Parameter],
    ) -> Result<(), PgError> {
        self.query(sql, parameters).await.map(drop)
    }

    /// Runs one or more statements with the simple query protocol, and returns the rows of all of
    /// them. Use it only where [`Self::query`] cannot work: on a walsender, on a pooler's console, and
    /// for several statements in one round trip.
    ///
    /// # Errors
    ///
    /// Same as [`Self::query`].
    pub async fn simple_query(&mut self, sql: &str) -> Result<Vec<Row>, PgError> {
        self.wire.query(sql).boxed().await
    }

    /// Runs one or more statements that take no parameters, such as DDL, and discards their rows.
    ///
    /// # Errors
    ///
    /// Same as [`Self::query`].
    pub async fn batch_execute(&mut self, sql: &str) -> Result<(), PgError> {
        self.simple_query(sql).await.map(drop)
    }

    /// Turns off encoding conversion, so that text arrives as stored. Statements are not converted
    /// either, so later queries must not contain user-defined names or text.
    pub async fn read_as_stored(&mut self) -> Result<(), PgError> {
        self.batch_execute(AS_STORED).await
    }

    /// Makes the server print times in UTC, as pgcapture prints their binary format.
    pub async fn use_utc(&mut self) -> Result<(), PgError> {
        self.batch_execute("SET TimeZone = 'UTC'").await
    }

    /// Makes the server end this session soon after the client disconnects or becomes unreachable,
    /// even during a long statement that produces no output. This releases the session's resources.
    pub async fn enable_disconnect_check(&mut self) -> Result<(), PgError> {
        let probe = format!(
            "{KEEPALIVES}; SET client_connection_check_interval = '{CLIENT_CHECK_INTERVAL}'"
        );
        match self.batch_execute(&probe).await {
            // Servers on platforms that cannot detect a disconnect reject this setting.
            Ok(()) | Err(PgError::Server(_)) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Terminates other sessions of the same role concurrently, and waits for them to exit.
    ///
    /// # Errors
    ///
    /// [`PgError::Server`] if the role may not terminate them.
    pub async fn terminate_sessions(&mut self, backend_pids: &[i32]) -> Result<(), PgError> {
        let pids: Vec<String> = backend_pids.iter().map(i32::to_string).collect();
        let (pids, wait) = (pids.join(","), TERMINATE_TIMEOUT.as_millis());
        let sessions = format!("FROM unnest('{{{pids}}}'::int[]) AS session (pid)");
        let sql = format!(
            "SELECT pg_terminate_backend(pid) {sessions}; \
             SELECT pg_terminate_backend(pid, {wait}) {sessions}"
        );
        self.batch_execute(&sql).await
    }

    /// Starts `COPY … TO STDOUT`. Either read it to the end or drop the connection.
    ///
    /// # Errors
    ///
    /// Same as [`Self::query`].
    pub async fn copy_out(&mut self, sql: &str) -> Result<CopyOut<'_>, PgError> {
        copy::start(&mut self.wire, sql).await
    }

    /// Returns the server version as in `server_version_num`, for example 150018.
    #[must_use]
    pub const fn server_version(&self) -> u32 {
        self.session.server_version
    }

    /// Returns the ID of the server's process, also behind a proxy that reports another one at login.
    /// A physical walsender and a pooler's console run no SQL, so their ID is the reported one.
    #[must_use]
    pub const fn backend_pid(&self) -> i32 {
        self.session.backend_pid
    }

    #[must_use]
    pub const fn is_unix(&self) -> bool {
        self.wire.is_unix
    }

    /// Returns whether the server is a standby. PostgreSQL 14 and later report this at login, but a
    /// proxy may not forward it.
    pub(in crate::postgres) async fn is_standby(&mut self) -> Result<bool, PgError> {
        if let Some(is_standby) = self.session.is_standby {
            return Ok(is_standby);
        }
        only(self.simple_query("SELECT pg_is_in_recovery()").await?)?.value()
    }

    async fn is_read_only(&mut self) -> Result<bool, PgError> {
        if let (Some(standby), Some(read_only)) =
            (self.session.is_standby, self.session.is_read_only)
        {
            return Ok(standby || read_only);
        }
        let row = only(self.simple_query("SHOW transaction_read_only").await?)?;
        Ok(row.value::<String>()? == "on")
    }

    /// Returns the server's process ID, and those of the `required` settings that have another value.
    /// Every name is schema-qualified, because the search path may not be pinned yet.
    async fn compare_settings<'a>(
        &mut self,
        required: BTreeMap<&'a str, &'a str>,
    ) -> Result<(i32, Vec<(&'a str, &'a str)>), PgError> {
        let mut columns = vec!["pg_catalog.pg_backend_pid()".to_owned()];
        for name in required.keys() {
            columns.push(format!(
                "pg_catalog.current_setting({}, true)",
                quote_literal(name)
            ));
        }
        let sql = format!("SELECT {}", columns.join(", "));
        let values: Vec<Option<String>> = only(self.simple_query(&sql).await?)?.values()?;
        let mut values = values.into_iter();
        let pid = values.next().flatten().and_then(|pid| pid.parse().ok());
        let pid =
            pid.ok_or_else(|| PgError::Protocol("a session without a process ID".to_owned()))?;
        let differing = required
            .into_iter()
            .zip(values)
            .filter(|((_, wanted), found)| found.as_deref().is_some_and(|it| it != *wanted));
        Ok((pid, differing.map(|(setting, _)| setting).collect()))
    }

    async fn apply_settings(&mut self, settings: &[(&str, &str)]) -> Result<(), PgError> {
        let mut calls = Vec::new();
        for &(name, value) in settings {
            if name == "default_transaction_read_only" {
                self.session.is_read_only = Some(value == "on");
            }
            let (name, value) = (quote_literal(name), quote_literal(value));
            calls.push(format!("pg_catalog.set_config({name}, {value}, false)"));
        }
        if !calls.is_empty() {
            let sql = format!("SELECT {}", calls.join(", "));
            self.batch_execute(&sql).await?;
        }
        // A SQL_ASCII database needs no conversion, but the server would reject any text that is
        // not valid UTF-8, including names in its catalog.
        if self.session.server_encoding == "SQL_ASCII" {
            self.read_as_stored().await?;
        }
        Ok(())
    }

    pub(in crate::postgres) fn into_parts(self) -> (Wire, Session) {
        (self.wire, self.session)
    }

    pub(in crate::postgres) const fn from_parts(wire: Wire, session: Session) -> Self {
        Self { wire, session }
    }
}

/// Returns the server roles to try, in order.
fn targets(config: &Config) -> &[TargetSession] {
    if config.target == TargetSession::PreferStandby {
        &[TargetSession::Standby, TargetSession::Any]
    } else {
        slice::from_ref(&config.target)
    }
}

impl Endpoint<'_> {
    /// Connects and logs in. Fails if the server does not match `target`.
    async fn connect(
        &self,
        config: &Config,
        replication: Replication,
        target: TargetSession,
    ) -> Result<Connection, PgError> {
        let limit = config.connect_timeout;
        let found = timeout(limit, self.addresses(config)).await;
        let addresses = found.map_err(|_elapsed| self.timed_out(limit))??;
        let nothing = io::Error::new(
            io::ErrorKind::NotFound,
            "the host name resolves to no address",
        );
        let mut last = self.unreachable(nothing);
        for address in addresses {
            let login = async {
                let mut connection = self.log_in(&address, config, replication).await?;
                self.check_role(&mut connection, target).await?;
                Ok(connection)
            };
            last = match timeout(limit, login).await {
                Ok(Err(error)) if is_host_specific(&error) => error,
                Ok(result) => return result,
                Err(_elapsed) => self.timed_out(limit),
            };
        }
        Err(last)
    }

    async fn addresses(&self, config: &Config) -> Result<Vec<SockAddr>, PgError> {
        if let Some(path) = self.host.socket_path() {
            let address = SockAddr::unix(path).map_err(|error| self.unreachable(error))?;
            return Ok(vec![address]);
        }
        let Host::Tcp { host, port } = self.host else {
            return Err(self.unreachable(io::ErrorKind::Unsupported.into()));
        };
        let found = tokio::net::lookup_host((host.as_str(), *port)).await;
        let found = found.map_err(|error| self.unreachable(error))?;
        let mut addresses: Vec<_> = found.map(SockAddr::from).collect();
        if config.is_shuffled {
            addresses.shuffle(&mut rand::rng());
        }
        Ok(addresses)
    }

    /// Logs in with or without TLS, depending on `sslmode` and on what the server accepts.
    async fn log_in(
        &self,
        address: &SockAddr,
        config: &Config,
        replication: Replication,
    ) -> Result<Connection, PgError> {
        let (first, second) = match config.tls.mode {
            _ if address.is_unix() => (Encryption::No, None),
            SslMode::Disable => (Encryption::No, None),
            SslMode::Allow => (Encryption::No, Some(Encryption::Yes)),
            SslMode::Prefer => (Encryption::IfOffered, Some(Encryption::No)),
            SslMode::Require | SslMode::VerifyCa | SslMode::VerifyFull => (Encryption::Yes, None),
        };
        let rejected = match self.log_in_by(first, address, config, replication).await {
            Err(error) if may_differ_by_tls(&error, config) => error,
            result => return result,
        };
        let Some(second) = second else {
            return Err(rejected);
        };
        match self.log_in_by(second, address, config, replication).await {
            // Both attempts failed. Report the first error, because it concerns the mode that the
            // user asked for.
            Err(error) if may_differ_by_tls(&error, config) => Err(rejected),
            result => result,
        }
    }

    async fn log_in_by(
        &self,
        encryption: Encryption,
        address: &SockAddr,
        config: &Config,
        replication: Replication,
    ) -> Result<Connection, PgError> {
        let mut version = None;
        let first = self.attempt_login(encryption, address, config, replication, &mut version);
        match first.await {
            Err(error) if settings::may_be_transaction_timeout(&error, version) => {
                let config = config.clone().with_setting(TRANSACTION_TIMEOUT, "0");
                self.attempt_login(encryption, address, &config, replication, &mut version)
                    .await
            }
            result => result,
        }
    }

    /// Logs in and applies the session settings. Sets `version` as soon as the server reports it.
    async fn attempt_login(
        &self,
        encryption: Encryption,
        address: &SockAddr,
        config: &Config,
        replication: Replication,
        version: &mut Option<u32>,
    ) -> Result<Connection, PgError> {
        let with = async |settings| {
            let wire = self.open(encryption, address, config).await?;
            let (mut wire, channel_binding) = wire;
            let is_private = wire.is_unix || wire.transport.is_tls();
            let login = Login {
                config,
                endpoint: self,
                settings,
                replication,
                channel_binding,
                is_private,
            };
            let session = login.run(&mut wire).await?;
            Ok::<_, PgError>(Connection { wire, session })
        };
        let (accepted, logged_in) = match with(Settings::All).await {
            Err(error) if settings::are_unknown(&error) => {
                (Settings::Minimal, with(Settings::Minimal).await)
            }
            result => (Settings::All, result),
        };
        let mut connection = logged_in.map_err(|error| self.login_error(error))?;
        *version = Some(connection.server_version());
        // A pooler's console and a physical walsender run no SQL, so their settings cannot be checked.
        if config.is_console || replication == Replication::Physical {
            return Ok(connection);
        }
        let required = settings::required(config);
        let (pid, mut differing) = connection.compare_settings(required).await?;
        // A pooler reports a made-up process ID at login. Some other proxies do too, so a mismatch needs more tests.
        let is_direct = pid == connection.session.backend_pid;
        connection.session.backend_pid = pid;
        if !is_direct && !exclusive::is_dedicated(&mut connection.wire).await? {
            let mut other = with(accepted).await?;
            if !exclusive::stays_separate(&mut connection.wire, &mut other.wire).await? {
                let what = format!(
                    "{} is a connection pooler that shares server sessions between its clients",
                    self.host
                );
                return Err(PgError::check(&POOLER, what));
            }
        }
        let has_role = differing.extract_if(.., |it| it.0 == ROLE).count() > 0;
        connection.apply_settings(&differing).await?;
        if !has_role {
            return Ok(connection);
        }
        Box::pin(self.override_role(connection, encryption, address, config, replication)).await
    }

    /// Replaces `connection` if it has taken its role from the database's settings.
    async fn override_role(
        &self,
        mut connection: Connection,
        encryption: Encryption,
        address: &SockAddr,
        config: &Config,
        replication: Replication,
    ) -> Result<Connection, PgError> {
        let Some(row) = at_most_one(connection.simple_query(ROLE_OVERRIDE).await?)? else {
            return Ok(connection);
        };
        drop(connection);
        if config.settings.iter().all(|(name, _)| name != ROLE) {
            let config = config.clone().with_setting(ROLE, NO_ROLE);
            match self
                .log_in_by(encryption, address, &config, replication)
                .await
            {
                Err(error) if error.code() == POOLER.code => {}
                result => return result,
            }
        }
        let what = format!(
            "the database or the pooler sets a role, and {} does not pass on the startup parameter that overrides it; \
             if the database sets it, run this statement, and then let the pooler reconnect to the server: {}",
            self.host,
            row.value::<String>()?
        );
        Err(PgError::check(&POOLER, what))
    }

    fn login_error(&self, error: PgError) -> PgError {
        match error.server_error() {
            Some(rejection) if settings::are_rejected_by_pooler(&error) => {
                let what = format!("{} is a connection pooler: {rejection}", self.host);
                PgError::check(&POOLER, what)
            }
            Some(_) | None => error,
        }
    }

    async fn open(
        &self,
        encryption: Encryption,
        address: &SockAddr,
        config: &Config,
    ) -> Result<(Wire, Option<Vec<u8>>), PgError> {
        let socket = Socket::connect(address, &config.tcp).await;
        let socket = socket.map_err(|error| self.unreachable(with_address(address, error)))?;
        let is_unix = socket.is_unix();
        let (stream, channel_binding) = match encryption {
            Encryption::No => (Stream::Plain(socket), None),
            Encryption::IfOffered | Encryption::Yes => {
                negotiate(socket, self, config, encryption).await?
            }
        };
        let wire = Wire {
            transport: Transport::new(stream),
            inbound: Inbound::new(),
            is_unix,
        };
        Ok((wire, channel_binding))
    }

    async fn check_role(
        &self,
        connection: &mut Connection,
        target: TargetSession,
    ) -> Result<(), PgError> {
        let found = match target {
            TargetSession::Any | TargetSession::PreferStandby => return Ok(()),
            TargetSession::Primary if connection.is_standby().await? => "is a standby",
            TargetSession::ReadWrite if connection.is_read_only().await? => "is read-only",
            TargetSession::Standby if !connection.is_standby().await? => "is not a standby",
            TargetSession::ReadOnly if !connection.is_read_only().await? => "accepts writes",
            TargetSession::Primary
            | TargetSession::ReadWrite
            | TargetSession::Standby
            | TargetSession::ReadOnly => return Ok(()),
        };
        Err(PgError::WrongServerRole {
            target: self.host.to_string(),
            found,
        })
    }

    fn unreachable(&self, source: io::Error) -> PgError {
        let target = self.host.to_string();
        PgError::Connect { target, source }
    }

    fn timed_out(&self, waited: Duration) -> PgError {
        let target = self.host.to_string();
        PgError::ConnectTimeout { target, waited }
    }
}

/// Returns whether the error is specific to this host, so that another host may succeed. A rejected
/// login would be rejected on every host.
fn is_host_specific(error: &PgError) -> bool {
    matches!(
        error,
        PgError::Connect { .. }
            | PgError::ConnectTimeout { .. }
            | PgError::Io(_)
            | PgError::Closed
            | PgError::WrongServerRole { .. }
    ) || error.has_sqlstate("57P03")
}

/// Returns whether a retry with the opposite TLS choice may succeed. If certificates are
/// configured, a TLS failure never causes a fallback to plaintext.
fn may_differ_by_tls(error: &PgError, config: &Config) -> bool {
    let has_certificates = config.tls.root_cert.is_some() || config.tls.certificate.is_some();
    let has_no_tls = matches!(error, PgError::Tls { .. }) && !has_certificates;
    error.has_sqlstate("28000") || has_no_tls
}

fn with_address(address: &SockAddr, error: io::Error) -> io::Error {
    match address.as_socket() {
        Some(address) => io::Error::new(error.kind(), format!("{address}: {error}")),
        None => error,
    }
}

/// Quotes a string literal for SQL and replication commands, regardless of
/// `standard_conforming_strings`.
#[must_use]
pub fn quote_literal(text: &str) -> String {
    let quoted = text.replace('\'', "''");
    if quoted.contains('\\') {
        format!("E'{}'", quoted.replace('\\', "\\\\"))
    } else {
        format!("'{quoted}'")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::quote_ident;

    #[test]
    fn quoting_escapes_quotes_and_backslashes() {
        assert_eq!(quote_ident("a\"; drop"), "\"a\"\"; drop\"");
        assert_eq!(quote_literal("a'b"), "'a''b'");
        assert_eq!(quote_literal("a\\'b"), "E'a\\\\''b'");
    }
}
