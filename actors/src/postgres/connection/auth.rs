//! Startup and authentication: SCRAM-SHA-256 (with channel binding over TLS), MD5 and cleartext
//! password.
//!
//! A cleartext password is sent only over TLS or a Unix socket. The password comes from the
//! [`Config`] and never appears in an error.

#![expect(
    clippy::wildcard_enum_match_arm,
    reason = "every other message type is unexpected and is an error"
)]

use std::borrow::Cow;

use bytes::BytesMut;
use fallible_iterator::FallibleIterator as _;
use postgres_protocol::{
    authentication::{
        md5_hash,
        sasl::{ChannelBinding, SCRAM_SHA_256, SCRAM_SHA_256_PLUS, ScramSha256},
    },
    message::{
        backend::{AuthenticationSaslBody, Message},
        frontend,
    },
};

use super::{
    endpoint::Endpoint,
    framing::unwritable,
    passfile,
    settings::{self, Settings},
    wire::{Session, Wire},
};
use crate::postgres::{
    config::{AuthMethod, ChannelBinding as Binding, Config},
    error::PgError,
    secret::Secret,
};

/// The replication mode of a connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Replication {
    /// Plain SQL.
    #[default]
    Off,
    /// A walsender that accepts SQL and replication commands for the URL's database.
    Database,
    /// Replication commands only, for the whole server.
    Physical,
}

/// The inputs to one login attempt.
pub(super) struct Login<'a> {
    pub(super) config: &'a Config,
    pub(super) endpoint: &'a Endpoint<'a>,
    pub(super) settings: Settings,
    pub(super) replication: Replication,
    /// The certificate hash for channel binding; `None` without TLS.
    pub(super) channel_binding: Option<Vec<u8>>,
    pub(super) is_private: bool,
}

impl Login<'_> {
    /// Logs in and waits until the server is ready. Sends no statement.
    pub(super) async fn run(self, wire: &mut Wire) -> Result<Session, PgError> {
        let mut out = BytesMut::new();
        let mut parameters = vec![
            ("user", self.config.user.as_str()),
            ("database", self.config.database.as_str()),
            ("client_encoding", "UTF8"),
        ];
        // A minimal login probably reaches PgBouncer, which would leave our `application_name` in its server sessions
        // for clients that have none. The name is set after the login instead, except on a physical walsender (no SQL).
        if self.settings == Settings::All || self.replication == Replication::Physical {
            parameters.push(("application_name", self.config.application_name.as_str()));
        }
        if !self.config.is_console {
            parameters.extend(settings::TEXT_FORMATS);
            parameters.extend(settings::at_login(self.config, self.settings));
            parameters.retain(|(name, _)| !self.config.unpinned.contains(name));
        }
        match self.replication {
            Replication::Off => {}
            Replication::Database => parameters.push(("replication", "database")),
            Replication::Physical => parameters.push(("replication", "true")),
        }
        frontend::startup_message(parameters, &mut out).map_err(|error| unwritable(&error))?;
        wire.send(&out).await?;
        self.authenticate(wire).await?;
        wire.until_ready().await
    }

    async fn authenticate(&self, wire: &mut Wire) -> Result<(), PgError> {
        let mut out = BytesMut::new();
        let message = wire.message().await?;
        self.check_method(&message)?;
        match message {
            Message::AuthenticationOk => return Ok(()),
            Message::AuthenticationSasl(body) => return self.scram(wire, &body).await,
            Message::AuthenticationMd5Password(body) => {
                let password = self.password()?;
                let password = password.expose().as_bytes();
                let hash = md5_hash(self.config.user.as_bytes(), password, body.salt());
                frontend::password_message(hash.as_bytes(), &mut out)
            }
            Message::AuthenticationCleartextPassword if self.is_private => {
                frontend::password_message(self.password()?.expose().as_bytes(), &mut out)
            }
            Message::AuthenticationCleartextPassword => {
                return Err(auth_error(
                    "the server requested a cleartext password without TLS",
                ));
            }
            _ => {
                return Err(auth_error(
                    "the server requested an unsupported authentication method",
                ));
            }
        }
        .map_err(|error| unwritable(&error))?;
        wire.send(&out).await?;
        expect_ok(wire).await
    }

    /// Rejects methods that `require_auth` or `channel_binding` forbid, before any credentials are
    /// sent.
    fn check_method(&self, request: &Message) -> Result<(), PgError> {
        let method = match request {
            Message::AuthenticationOk => AuthMethod::None,
            Message::AuthenticationCleartextPassword => AuthMethod::Password,
            Message::AuthenticationMd5Password(_) => AuthMethod::Md5,
            Message::AuthenticationSasl(_) => AuthMethod::Scram,
            Message::AuthenticationGss => AuthMethod::Gss,
            Message::AuthenticationSspi => AuthMethod::Sspi,
            _ => return Ok(()),
        };
        let login = &self.config.login;
        if !login.allows(method) {
            let method = method.as_str();
            return Err(auth_error(&format!(
                "the server uses authentication method \"{method}\", which require_auth does not allow"
            )));
        }
        if login.channel_binding == Binding::Require && method != AuthMethod::Scram {
            return Err(auth_error(
                "channel_binding=require is set, but the server does not use SCRAM authentication",
            ));
        }
        Ok(())
    }

    async fn scram(&self, wire: &mut Wire, body: &AuthenticationSaslBody) -> Result<(), PgError> {
        let mut has_scram = false;
        let mut has_plus = false;
        let mut mechanisms = body.mechanisms();
        while let Some(mechanism) = mechanisms.next().map_err(|error| unwritable(&error))? {
            has_scram |= mechanism == SCRAM_SHA_256;
            has_plus |= mechanism == SCRAM_SHA_256_PLUS;
        }
        let spec = self.config.login.channel_binding;
        let hash = self.channel_binding.as_ref();
        let (binding, mechanism) = match hash.filter(|_| spec != Binding::Disable) {
            Some(hash) if has_plus => {
                let binding = ChannelBinding::tls_server_end_point(hash.clone());
                (binding, SCRAM_SHA_256_PLUS)
            }
            _ if spec == Binding::Require => {
                return Err(auth_error(
                    "channel_binding=require is set, but the connection has no TLS or the server does not \
                     offer channel binding",
                ));
            }
            Some(_) if has_scram => (ChannelBinding::unrequested(), SCRAM_SHA_256),
            None if has_scram => (ChannelBinding::unsupported(), SCRAM_SHA_256),
            _ => return Err(auth_error("the server offers no supported SCRAM mechanism")),
        };
        let password = self.password()?;
        let password = password.expose().as_bytes();
        let mut scram = ScramSha256::new(password, binding);
        let mut out = BytesMut::new();
        frontend::sasl_initial_response(mechanism, scram.message(), &mut out)
            .map_err(|error| unwritable(&error))?;
        wire.send(&out).await?;
        let Message::AuthenticationSaslContinue(body) = wire.message().await? else {
            return Err(auth_error("the server aborted the SCRAM exchange"));
        };
        scram
            .update(body.data())
            .map_err(|error| auth_error(&error.to_string()))?;
        out.clear();
        frontend::sasl_response(scram.message(), &mut out).map_err(|error| unwritable(&error))?;
        wire.send(&out).await?;
        let Message::AuthenticationSaslFinal(body) = wire.message().await? else {
            return Err(auth_error("the server aborted the SCRAM exchange"));
        };
        scram
            .finish(body.data())
            .map_err(|error| auth_error(&error.to_string()))?;
        expect_ok(wire).await
    }

    fn password(&self) -> Result<Cow<'_, Secret>, PgError> {
        if let Some(password) = &self.config.password {
            return Ok(Cow::Borrowed(password));
        }
        let found = match &self.config.login.passfile {
            Some(file) => passfile::read(file, self.endpoint, self.config)?,
            None => None,
        };
        found.map(Cow::Owned).ok_or_else(|| PgError::NoPassword {
            target: self.endpoint.host.to_string(),
        })
    }
}

async fn expect_ok(wire: &mut Wire) -> Result<(), PgError> {
    match wire.message().await? {
        Message::AuthenticationOk => Ok(()),
        _ => Err(auth_error("the server did not complete the login")),
    }
}

fn auth_error(what: &str) -> PgError {
    PgError::Authentication(what.to_owned())
}
