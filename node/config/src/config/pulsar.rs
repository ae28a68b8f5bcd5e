//! The `[pulsar]` section: credentials and TLS settings for change logs stored in Apache Pulsar.
//!
//! The location of each change log is in the cluster state, while credentials are configured on
//! each node. The user who adds a source chooses its brokers, so this section lists the brokers
//! that may receive the credentials.

use std::path::PathBuf;

use pgcapture_actors::log::pulsar::{Login, OAuth2Client};
use pgcapture_engine::{cluster::SecretRef, codes, log::backend::PulsarTopic};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _};
use schemars::JsonSchema;
use serde::Serialize;

use super::{
    printed::printed,
    reader::Reader,
    secret::{SecretError, read_secret},
};

/// Access to the Apache Pulsar brokers that store change logs (`source add --log`). Contains
/// references to secrets, never the secrets themselves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct PulsarAccess {
    /// Brokers that may receive the token or password: `HOST` or `HOST:PORT`, as written in
    /// `--log`. Connections to other brokers send no credentials.
    pub brokers: Vec<String>,
    /// Reference to the token (JWT): `env:NAME` or `file:/path`.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub token: Option<SecretRef>,
    /// User name, for brokers that use basic authentication.
    pub user: Option<String>,
    /// Reference to the user's password: `env:NAME` or `file:/path`.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub password: Option<SecretRef>,
    /// URL of the OAuth2 issuer, for a login with the client credentials grant.
    pub oauth2_issuer: Option<String>,
    /// The OAuth2 client id.
    pub oauth2_client_id: Option<String>,
    /// Reference to the OAuth2 client secret: `env:NAME` or `file:/path`.
    #[serde(serialize_with = "printed")]
    #[schemars(with = "Option<String>")]
    pub oauth2_client_secret: Option<SecretRef>,
    /// The `audience` parameter of the token request, if the issuer needs one.
    pub oauth2_audience: Option<String>,
    /// The scopes of the token request, separated by spaces.
    pub oauth2_scope: Option<String>,
    /// CA certificates used to verify brokers (PEM file); default: the system's CAs.
    pub tls_ca: Option<PathBuf>,
    /// Client certificate chain that this node presents to brokers (PEM file).
    pub tls_cert: Option<PathBuf>,
    /// Private key for `tls_cert` (PEM file).
    pub tls_key: Option<PathBuf>,
    /// URL of the admin REST API, as `https://HOST:PORT`; default: none, and the API is not used.
    pub admin: Option<String>,
    /// The entry of the brokers' `advertisedListeners` that this node connects to; default: chosen
    /// by the brokers.
    pub listener_name: Option<String>,
    /// Prefix for the names of pgcapture's own Pulsar subscriptions. Set it to the node's role if
    /// the namespace has `subscriptionAuthMode=Prefix`.
    pub subscription_prefix: Option<String>,
}

/// A secret or file referenced by `[pulsar]` is unusable.
#[derive(Debug, thiserror::Error)]
pub enum PulsarAccessError {
    #[error(transparent)]
    Secret(#[from] SecretError),
    /// A certificate or key file is unreadable or invalid.
    #[error("{}: [pulsar] {key}: {} cannot be used: {reason}", codes::config::TLS.code, path.display())]
    Tls {
        /// The configuration key that references the file.
        key: &'static str,
        path: PathBuf,
        reason: String,
    },
}

impl PulsarAccess {
    pub(super) fn take(reader: &mut Reader) -> Self {
        Self {
            brokers: reader.get("pulsar.brokers", Vec::new()),
            token: reader.find("pulsar.token"),
            user: reader.find("pulsar.user"),
            password: reader.find("pulsar.password"),
            oauth2_issuer: reader.find("pulsar.oauth2_issuer"),
            oauth2_client_id: reader.find("pulsar.oauth2_client_id"),
            oauth2_client_secret: reader.find("pulsar.oauth2_client_secret"),
            oauth2_audience: reader.find("pulsar.oauth2_audience"),
            oauth2_scope: reader.find("pulsar.oauth2_scope"),
            tls_ca: reader.find("pulsar.tls_ca"),
            tls_cert: reader.find("pulsar.tls_cert"),
            tls_key: reader.find("pulsar.tls_key"),
            admin: reader.find("pulsar.admin"),
            listener_name: reader.find("pulsar.listener_name"),
            subscription_prefix: reader.find("pulsar.subscription_prefix"),
        }
    }

    /// Returns the credentials for a topic's brokers. Blocks to read a small file.
    ///
    /// Secrets are read on every call, so a rotated token takes effect on the next connection.
    ///
    /// # Errors
    ///
    /// A [`SecretError`] contains the reference, never the secret.
    pub fn login(&self, topic: &PulsarTopic) -> Result<Login, SecretError> {
        if topic.brokers.iter().all(|broker| self.is_listed(broker)) {
            self.read_login()
        } else {
            Ok(Login::Nothing)
        }
    }

    fn is_listed(&self, broker: &str) -> bool {
        let host = broker.rsplit_once(':').map_or(broker, |(host, _)| host);
        let is_it =
            |known: &String| known.eq_ignore_ascii_case(broker) || known.eq_ignore_ascii_case(host);
        self.brokers.iter().any(is_it)
    }

    fn read_login(&self) -> Result<Login, SecretError> {
        if let (Some(issuer), Some(id), Some(secret)) = (
            &self.oauth2_issuer,
            &self.oauth2_client_id,
            &self.oauth2_client_secret,
        ) {
            return Ok(Login::OAuth2(OAuth2Client {
                issuer: issuer.clone(),
                id: id.clone(),
                secret: read_secret(secret)?,
                audience: self.oauth2_audience.clone(),
                scope: self.oauth2_scope.clone(),
            }));
        }
        Ok(match (&self.token, &self.user, &self.password) {
            (Some(token), ..) => Login::Token(read_secret(token)?),
            (None, Some(user), Some(password)) => Login::Basic {
                user: user.clone(),
                password: read_secret(password)?,
            },
            _ => Login::Nothing,
        })
    }

    /// Returns the references to this section's secrets. Commands must not be allowed to use them.
    pub fn secrets(&self) -> impl Iterator<Item = SecretRef> {
        let file = |path: &PathBuf| SecretRef::File(path.display().to_string());
        let references = [
            self.token.clone(),
            self.password.clone(),
            self.oauth2_client_secret.clone(),
        ];
        let key = self.tls_key.as_ref().map(file);
        references.into_iter().chain([key]).flatten()
    }

    /// Checks that every referenced secret and file is usable, and returns the first failure.
    /// Blocking.
    pub fn check(&self) -> Result<(), PulsarAccessError> {
        self.read_login()?;
        for (key, path) in [("tls_ca", &self.tls_ca), ("tls_cert", &self.tls_cert)] {
            let Some(path) = path else { continue };
            let read = CertificateDer::pem_file_iter(path).and_then(Iterator::collect);
            let reason = match read.map(|found: Vec<_>| found.is_empty()) {
                Ok(false) => continue,
                Ok(true) => "it contains no certificate".to_owned(),
                Err(error) => error.to_string(),
            };
            let path = path.clone();
            return Err(PulsarAccessError::Tls { key, path, reason });
        }
        if let Some(path) = &self.tls_key {
            PrivateKeyDer::from_pem_file(path).map_err(|error| PulsarAccessError::Tls {
                key: "tls_key",
                path: path.clone(),
                reason: error.to_string(),
            })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    fn access(text: &str) -> PulsarAccess {
        let text = format!("[pulsar]\n{text}");
        Config::from_text("x", &text).unwrap().pulsar
    }

    fn topic(brokers: &str) -> PulsarTopic {
        format!("pulsar://{brokers}/shop").parse().unwrap()
    }

    #[test]
    fn a_token_is_only_for_the_listed_brokers_and_is_reread_from_its_file() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        let token_line = format!("token = \"file:{}\"", file.display());
        let access = access(&format!("brokers = [\"b1\", \"b2:7000\"]\n{token_line}"));
        assert!(
            access.login(&topic("b1")).is_err(),
            "the token file does not exist yet"
        );
        for token in ["canary-1", "canary-2"] {
            std::fs::write(&file, format!("{token}\n")).unwrap();
            let login = access.login(&topic("B1,b2:7000")).unwrap();
            assert_eq!(login, Login::Token(token.to_owned()));
            let printed = format!("{login:?} {access:?}");
            assert!(!printed.contains("canary"), "{printed}");
        }
        for other in ["b2", "b1,c", "b1.example"] {
            let login = access.login(&topic(other)).unwrap();
            assert_eq!(login, Login::Nothing, "{other}");
        }
    }

    #[test]
    fn a_user_logs_in_with_a_password() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("password");
        std::fs::write(&file, "canary").unwrap();
        let access = access(&format!(
            "brokers = [\"b\"]\nuser = \"me\"\npassword = \"file:{}\"",
            file.display()
        ));
        access.check().unwrap();
        let login = access.login(&topic("b")).unwrap();
        assert!(matches!(&login, Login::Basic { user, .. } if user == "me"));
        assert!(!format!("{login:?}").contains("canary"));
        std::fs::remove_file(&file).unwrap();
        let error = access.check().unwrap_err().to_string();
        assert!(
            error.contains("PGC-C007") && error.contains("password"),
            "{error}"
        );
    }

    #[test]
    fn an_oauth2_login_is_only_for_the_listed_brokers() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("secret");
        std::fs::write(&file, "canary\n").unwrap();
        let access = access(&format!(
            "brokers = [\"b\"]\noauth2_issuer = \"https://i\"\noauth2_client_id = \"me\"\n\
             oauth2_client_secret = \"file:{}\"",
            file.display()
        ));
        let login = access.login(&topic("b")).unwrap();
        let Login::OAuth2(client) = &login else {
            panic!("{login:?}");
        };
        assert_eq!(client.secret, "canary");
        assert!(!format!("{login:?} {client:?}").contains("canary"));
        assert_eq!(access.login(&topic("c")).unwrap(), Login::Nothing);
        assert_eq!(access.secrets().count(), 1);
    }

    #[test]
    fn invalid_tls_files_are_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("empty.pem");
        std::fs::write(&file, "").unwrap();
        let (cert, key) = ("tls_cert", "tls_key");
        for keys in [vec!["tls_ca"], vec![cert, key]] {
            let lines = keys
                .iter()
                .map(|key| format!("{key} = \"{}\"\n", file.display()));
            let error = access(&lines.collect::<String>()).check().unwrap_err();
            let text = error.to_string();
            assert!(
                text.contains(keys[0]) && text.contains("no certificate"),
                "{text}"
            );
        }
        assert!(access("tls_ca = \"/nowhere\"").check().is_err());
    }
}
