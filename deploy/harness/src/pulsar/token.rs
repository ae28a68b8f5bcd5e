//! Authentication for test brokers. A client needs a JSON Web Token signed with the broker's secret
//! (HS256), the superuser's password or the superuser's certificate.

use std::{
    fs,
    path::Path,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result};
use base64::{Engine as _, engine::general_purpose};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

/// The role with all permissions.
pub(crate) const SUPERUSER: &str = "admin";

/// The role of the proxy. A request through the proxy needs the permissions of this role and of the client's role.
const PROXY_ROLE: &str = "proxy";

pub(crate) const PASSWORD: &str = "canary-password";

/// `PASSWORD` in `htpasswd` format.
const PASSWORD_HASH: &str = "$apr1$pgcaptur$tLXYiVjjYzPnvU2N64OUU0";

/// The key that a broker uses to verify tokens.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Secret([u8; 32]);

impl Secret {
    pub(crate) fn new() -> Self {
        Self(rand::random())
    }

    /// Returns the broker settings that require authentication. The broker's own client
    /// authenticates with a token.
    pub(crate) fn settings(self, folder: &Path) -> Result<String> {
        let users = folder.join("users");
        fs::write(&users, format!("{SUPERUSER}:{PASSWORD_HASH}\n"))
            .context("write the password file")?;
        let users = users.display();
        let provider =
            |kind| format!("org.apache.pulsar.broker.authentication.AuthenticationProvider{kind}");
        let providers = ["Token", "Basic", "Tls"].map(provider).join(",");
        let key = general_purpose::STANDARD.encode(self.0);
        let token = self.token(SUPERUSER);
        Ok(format!(
            "authenticationEnabled=true\n\
             authenticationProviders={providers}\n\
             authenticationRefreshCheckSeconds=1\n\
             basicAuthConf={users}\n\
             tokenSecretKey=data:;base64,{key}\n\
             authorizationEnabled=true\n\
             superUserRoles={SUPERUSER},{PROXY_ROLE}\n\
             proxyRoles={PROXY_ROLE}\n\
             authenticateOriginalAuthData=true\n\
             brokerClientAuthenticationPlugin=org.apache.pulsar.client.impl.auth.AuthenticationToken\n\
             brokerClientAuthenticationParameters=token:{token}\n"
        ))
    }

    /// The settings of a proxy that accepts tokens and leaves authorization to the brokers.
    pub(crate) fn proxy_settings(self) -> String {
        let key = general_purpose::STANDARD.encode(self.0);
        let token = self.token(PROXY_ROLE);
        format!(
            "authenticationEnabled=true\n\
             authenticationProviders=org.apache.pulsar.broker.authentication.AuthenticationProviderToken\n\
             tokenSecretKey=data:;base64,{key}\n\
             brokerClientAuthenticationPlugin=org.apache.pulsar.client.impl.auth.AuthenticationToken\n\
             brokerClientAuthenticationParameters=token:{token}\n"
        )
    }

    /// Returns a token for `role` that never expires.
    pub(crate) fn token(self, role: &str) -> String {
        self.sign(&serde_json::json!({ "sub": role }))
    }

    /// Returns a token for `role` that expires after `life`.
    pub(crate) fn token_for(self, role: &str, life: Duration) -> String {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let end = (now.unwrap_or_default() + life).as_secs();
        self.sign(&serde_json::json!({ "sub": role, "exp": end }))
    }

    fn sign(self, claims: &serde_json::Value) -> String {
        let encode = |bytes: &[u8]| general_purpose::URL_SAFE_NO_PAD.encode(bytes);
        let claims = claims.to_string();
        let output = format!(
            "{}.{}",
            encode(br#"{"alg":"HS256"}"#),
            encode(claims.as_bytes())
        );
        let mut mac =
            Hmac::<Sha256>::new_from_slice(&self.0).expect("HMAC accepts a key of any length");
        mac.update(output.as_bytes());
        format!("{output}.{}", encode(&mac.finalize().into_bytes()))
    }
}
