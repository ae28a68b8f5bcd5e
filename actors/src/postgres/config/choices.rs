//! Enumerated connection parameters and option groups, with libpq's semantics.

use std::{path::PathBuf, time::Duration};

use pgcapture_engine::cluster::SecretRef;

use crate::postgres::secret::Secret;

/// Defines an enum whose variants are the values of a connection parameter.
macro_rules! words {
    ($(#[$about:meta])* $name:ident { $($(#[$doc:meta])* $variant:ident = $word:literal,)+ }) => {
        $(#[$about])*
        #[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
        pub enum $name {
            $($(#[$doc])* $variant,)+
        }

        impl $name {
            /// Returns the value as written in a connection string.
            #[must_use]
            pub const fn as_str(self) -> &'static str {
                match self {
                    $(Self::$variant => $word,)+
                }
            }

            /// Parses a parameter value.
            pub(super) fn find(word: &str) -> Option<Self> {
                match word {
                    $($word => Some(Self::$variant),)+
                    _ => None,
                }
            }
        }
    };
}

words! {
    /// The `sslmode` parameter.
    SslMode {
        /// Never use TLS.
        Disable = "disable",
        /// Use TLS only if the server rejects an unencrypted connection.
        Allow = "allow",
        /// Use TLS if the server offers it. The certificate is not verified.
        #[default]
        Prefer = "prefer",
        /// Always use TLS. The certificate is verified only if `sslrootcert` is given.
        Require = "require",
        /// Always use TLS, and require a certificate from a trusted CA.
        VerifyCa = "verify-ca",
        /// Like `VerifyCa`, and the certificate must match the host name.
        VerifyFull = "verify-full",
    }
}

words! {
    /// The `target_session_attrs` parameter, which selects among several hosts.
    TargetSession {
        /// The first server that accepts the login.
        #[default]
        Any = "any",
        /// A server whose sessions can write.
        ReadWrite = "read-write",
        /// A server whose sessions are read-only.
        ReadOnly = "read-only",
        Primary = "primary",
        Standby = "standby",
        /// A standby if one is available, otherwise any server.
        PreferStandby = "prefer-standby",
    }
}

words! {
    /// The `channel_binding` parameter: whether SCRAM authentication is bound to the TLS
    /// connection.
    ChannelBinding {
        Disable = "disable",
        /// Use channel binding if the server offers it.
        #[default]
        Prefer = "prefer",
        /// Fail the login without channel binding.
        Require = "require",
    }
}

words! {
    /// A TLS version. Older versions are not supported.
    TlsVersion {
        #[default]
        V12 = "TLSv1.2",
        V13 = "TLSv1.3",
    }
}

words! {
    AuthMethod {
        /// Cleartext password.
        Password = "password",
        /// Legacy MD5 password authentication.
        Md5 = "md5",
        #[default]
        Scram = "scram-sha-256",
        /// Kerberos.
        Gss = "gss",
        /// Windows authentication.
        Sspi = "sspi",
        /// The server requests no authentication.
        None = "none",
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::postgres) struct TlsOptions {
    pub(in crate::postgres) mode: SslMode,
    /// The trusted CA certificates. The value `system` means the system's roots.
    pub(in crate::postgres) root_cert: Option<PathBuf>,
    pub(in crate::postgres) crl: Option<PathBuf>,
    pub(in crate::postgres) crl_dir: Option<PathBuf>,
    /// The client certificate.
    pub(in crate::postgres) certificate: Option<PathBuf>,
    pub(in crate::postgres) key: Option<PathBuf>,
    pub(in crate::postgres) key_password: Option<Secret>,
    /// A reference to the secret that holds `key_password`.
    pub(in crate::postgres) key_password_reference: Option<SecretRef>,
    /// Never send the client certificate.
    pub(in crate::postgres) disables_client_cert: bool,
    /// Do not send the server's name in cleartext (SNI).
    pub(in crate::postgres) disables_sni: bool,
    /// Start TLS directly, without an `SSLRequest` (PostgreSQL 17 and later).
    pub(in crate::postgres) is_direct: bool,
    pub(in crate::postgres) version_min: TlsVersion,
    pub(in crate::postgres) version_max: Option<TlsVersion>,
}

impl TlsOptions {
    /// Returns whether the system's root certificates are used.
    pub(in crate::postgres) fn trusts_system(&self) -> bool {
        self.root_cert
            .as_ref()
            .is_some_and(|file| file.as_os_str() == "system")
    }
}

/// TCP options for detecting a dead host. `None` selects the default that is applied when the
/// socket is created.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::postgres) struct TcpOptions {
    pub(in crate::postgres) has_no_keepalives: bool,
    pub(in crate::postgres) idle: Option<Duration>,
    pub(in crate::postgres) interval: Option<Duration>,
    pub(in crate::postgres) count: Option<u32>,
    /// Zero means the system default.
    pub(in crate::postgres) user_timeout: Option<Duration>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(in crate::postgres) struct LoginOptions {
    pub(in crate::postgres) channel_binding: ChannelBinding,
    /// The allowed authentication methods. Empty allows all.
    pub(in crate::postgres) methods: Vec<AuthMethod>,
    /// The password file to use if no password is given.
    pub(in crate::postgres) passfile: Option<PathBuf>,
}

impl LoginOptions {
    pub(in crate::postgres) fn allows(&self, method: AuthMethod) -> bool {
        self.methods.is_empty() || self.methods.contains(&method)
    }
}
