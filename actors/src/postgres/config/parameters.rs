//! Interprets the connection parameters of libpq 17. Each one is applied, accepted without effect,
//! or rejected with a reason.
//!
//! A parameter that a user may rely on for security is never ignored.

use std::{path::PathBuf, time::Duration};

use pgcapture_engine::cluster::SecretRef;

use super::{
    AuthMethod, ChannelBinding, Config, ConfigError, DEFAULT_APPLICATION_NAME, DEFAULT_PORT, Host,
    SslMode, TargetSession, TlsVersion, address::Address, choices::TlsOptions,
};
use crate::postgres::secret::Secret;

/// Replaces `connect_timeout=0`, which means no timeout in libpq. A server that never responds must
/// eventually be reported.
const LONGEST_CONNECT_TIMEOUT: Duration = Duration::from_secs(600);

/// Parameters that can be resolved only after all others have been read.
#[derive(Default)]
struct DeferredParameters {
    hosts: String,
    addresses: String,
    ports: String,
    fallback_name: String,
}

impl Config {
    /// Parses a connection string:
    /// `postgres://user:password@host:port,host2/database?sslmode=verify-full` or `host=… user=…
    /// dbname=…`. A directory as the host (`host=/var/run/postgresql`) selects a Unix socket. Every
    /// parameter documented for libpq 17 is accepted or rejected with a reason.
    pub fn parse(address: &str) -> Result<Self, ConfigError> {
        build(Address::read(address)?)
    }

    /// Splits the password off a connection string, so that the rest can be stored as plain text.
    /// The rest is a URL that points to the same server as the result of [`Self::parse`]. If the
    /// input was a URL, the rest is otherwise unchanged.
    ///
    /// # Errors
    ///
    /// Same as [`Self::parse`]. Also fails if the string contains a literal password for the client
    /// key.
    pub fn split_password(address: &str) -> Result<(String, Option<Secret>), ConfigError> {
        let address = Address::read(address)?;
        let open_url = address.redacted_url.clone();
        let mut config = build(address)?;
        if config.tls.key_password.is_some() {
            return Err(ConfigError::Unsupported {
                name: "a password in sslpassword",
                reason: "the address is stored in plain text; write file:/path or env:NAME",
            });
        }
        let password = config.take_password();
        Ok((open_url.unwrap_or_else(|| config.redacted()), password))
    }
}

fn build(address: Address) -> Result<Config, ConfigError> {
    let mut deferred = DeferredParameters::default();
    let mut config = Config::empty();
    let mut before = String::new();
    for (name, value) in address.parameters {
        let done = set(&name, value, &mut deferred, &mut config);
        // A password with an unescaped space or `&` spills into the next parameter name, so keep
        // that name out of the error.
        if is_secret(&before) && matches!(done, Err(ConfigError::UnknownParameter(_))) {
            return Err(ConfigError::UnknownParameter("…".to_owned()));
        }
        done?;
        before = name;
    }
    if config.user.is_empty() {
        return Err(ConfigError::NoUser);
    }
    if config.database.is_empty() {
        config.database.clone_from(&config.user);
    }
    if config.application_name.is_empty() {
        config.application_name = match deferred.fallback_name.as_str() {
            "" => DEFAULT_APPLICATION_NAME.to_owned(),
            name => name.to_owned(),
        };
    }
    set_hosts(&deferred, &mut config)?;
    check_tls(&mut config.tls)?;
    Ok(config)
}

fn is_secret(name: &str) -> bool {
    matches!(name, "password" | "sslpassword")
}

fn set(
    name: &str,
    value: String,
    deferred: &mut DeferredParameters,
    config: &mut Config,
) -> Result<(), ConfigError> {
    match name {
        "host" => deferred.hosts = value,
        "hostaddr" => deferred.addresses = value,
        "port" => deferred.ports = value,
        "dbname" => config.database = value,
        "user" => config.user = value,
        "password" => config.password = Some(value).filter(|it| !it.is_empty()).map(Secret::new),
        "application_name" => config.application_name = value,
        "fallback_application_name" => deferred.fallback_name = value,
        "options" => config.options = value,
        "target_session_attrs" => {
            config.target =
                parse_enum("target_session_attrs", &value, TargetSession::find, TARGETS)?;
        }
        "load_balance_hosts" => {
            config.is_shuffled = choice("load_balance_hosts", &value, "disable", "random")?;
        }
        // Ignored: incoming text is always converted to UTF-8, and the caller decides whether a
        // connection is for replication.
        "client_encoding" | "replication" => {}
        "service" => {
            return Err(ConfigError::Unsupported {
                name: "service",
                reason: "a service is resolved only by the command-line client; specify its parameters here \
                         instead",
            });
        }
        "requirepeer" => {
            return Err(ConfigError::Unsupported {
                name: "requirepeer",
                reason: "the owner of a socket is not checked; use TLS with sslmode=verify-full",
            });
        }
        _ if name.starts_with("gss") || name == "krbsrvname" => return set_gss(name, &value),
        _ if name.starts_with("ssl") => return set_tls(name, value, config),
        _ => return set_login(name, value, config),
    }
    Ok(())
}

const TARGETS: &str = "any, read-write, read-only, primary, standby or prefer-standby";

/// Kerberos is not supported. Parameters that only configure it are ignored, and requiring it is an
/// error.
fn set_gss(name: &str, value: &str) -> Result<(), ConfigError> {
    match (name, value) {
        ("gssencmode", "require") => Err(ConfigError::Unsupported {
            name: "gssencmode=require",
            reason: "connections are encrypted with TLS; use sslmode",
        }),
        ("gssencmode", "disable" | "prefer" | "") => Ok(()),
        ("gssencmode", _) => Err(bad_value("gssencmode", value, "disable or prefer")),
        ("gsslib" | "gssdelegation" | "krbsrvname", _) => Ok(()),
        _ => Err(ConfigError::UnknownParameter(name.to_owned())),
    }
}

fn set_tls(name: &str, value: String, config: &mut Config) -> Result<(), ConfigError> {
    const MODES: &str = "disable, allow, prefer, require, verify-ca or verify-full";
    let file = |value: String| Some(value).filter(|it| !it.is_empty()).map(PathBuf::from);
    let tls = &mut config.tls;
    match name {
        "sslmode" => tls.mode = parse_enum("sslmode", &value, SslMode::find, MODES)?,
        "sslrootcert" => tls.root_cert = file(value),
        "sslcrl" => tls.crl = file(value),
        "sslcrldir" => tls.crl_dir = file(value),
        "sslcert" => tls.certificate = file(value),
        "sslkey" => tls.key = file(value),
        "sslpassword" => match value.parse::<SecretRef>() {
            Ok(reference) => tls.key_password_reference = Some(reference),
            Err(_) => {
                tls.key_password = Some(value).filter(|it| !it.is_empty()).map(Secret::new);
            }
        },
        "sslcertmode" => match value.as_str() {
            "require" => {
                return Err(ConfigError::Unsupported {
                    name: "sslcertmode=require",
                    reason: "pgcapture does not check whether the server requested a certificate; use \
                         clientcert=verify-full in the server's pg_hba.conf",
                });
            }
            "disable" => tls.disables_client_cert = true,
            "allow" | "" => tls.disables_client_cert = false,
            _ => return Err(bad_value("sslcertmode", &value, "disable or allow")),
        },
        "sslsni" => tls.disables_sni = !flag("sslsni", &value, true)?,
        "sslnegotiation" => {
            tls.is_direct = choice("sslnegotiation", &value, "postgres", "direct")?;
        }
        // Servers no longer support TLS compression.
        "sslcompression" => drop(flag("sslcompression", &value, false)?),
        // TLS 1.2 is the oldest supported version.
        "ssl_min_protocol_version" => {
            tls.version_min = match value.as_str() {
                "TLSv1" | "TLSv1.1" => TlsVersion::V12,
                _ => tls_version("ssl_min_protocol_version", &value)?.unwrap_or_default(),
            };
        }
        "ssl_max_protocol_version" => {
            tls.version_max = tls_version("ssl_max_protocol_version", &value)?;
        }
        _ => return Err(ConfigError::UnknownParameter(name.to_owned())),
    }
    Ok(())
}

fn tls_version(name: &'static str, value: &str) -> Result<Option<TlsVersion>, ConfigError> {
    let known = Some(value).filter(|it| !it.is_empty());
    let read =
        |value| TlsVersion::find(value).ok_or_else(|| bad_value(name, value, "TLSv1.2 or TLSv1.3"));
    known.map(read).transpose()
}

fn set_login(name: &str, value: String, config: &mut Config) -> Result<(), ConfigError> {
    let (tcp, login) = (&mut config.tcp, &mut config.login);
    let seconds = |count: u32| Duration::from_secs(count.into());
    match name {
        "passfile" => login.passfile = Some(value).filter(|it| !it.is_empty()).map(PathBuf::from),
        "channel_binding" => {
            let expected = "disable, prefer or require";
            login.channel_binding =
                parse_enum("channel_binding", &value, ChannelBinding::find, expected)?;
        }
        "require_auth" => login.methods = methods(&value)?,
        "connect_timeout" => {
            config.connect_timeout = match value.trim() {
                "" => super::DEFAULT_CONNECT_TIMEOUT,
                below if below.starts_with('-') => LONGEST_CONNECT_TIMEOUT,
                text => match number("connect_timeout", text)?.map(seconds) {
                    Some(timeout) => timeout.min(LONGEST_CONNECT_TIMEOUT),
                    None => LONGEST_CONNECT_TIMEOUT,
                },
            };
        }
        "keepalives" => tcp.has_no_keepalives = !flag("keepalives", &value, true)?,
        "keepalives_idle" => tcp.idle = number("keepalives_idle", &value)?.map(seconds),
        "keepalives_interval" => tcp.interval = number("keepalives_interval", &value)?.map(seconds),
        "keepalives_count" => tcp.count = number("keepalives_count", &value)?,
        "tcp_user_timeout" => {
            let given = Some(value.trim()).filter(|it| !it.is_empty());
            let millis = given.map(|value| number("tcp_user_timeout", value));
            let millis = millis.transpose()?.map(Option::unwrap_or_default);
            tcp.user_timeout = millis.map(|millis| Duration::from_millis(millis.into()));
        }
        _ => return Err(ConfigError::UnknownParameter(name.to_owned())),
    }
    Ok(())
}

/// Parses an allowlist such as `scram-sha-256,password`, or a denylist such as `!password`.
fn methods(value: &str) -> Result<Vec<AuthMethod>, ConfigError> {
    const ALL: [AuthMethod; 6] = [
        AuthMethod::Password,
        AuthMethod::Md5,
        AuthMethod::Scram,
        AuthMethod::Gss,
        AuthMethod::Sspi,
        AuthMethod::None,
    ];
    let expected = "password, md5, gss, sspi, scram-sha-256 and none, or each prefixed with !";
    let words: Vec<&str> = value.split(',').map(str::trim).collect();
    if value.trim().is_empty() {
        return Ok(Vec::new());
    }
    let rejected = words.iter().filter(|word| word.starts_with('!')).count();
    if rejected != 0 && rejected != words.len() {
        return Err(bad_value("require_auth", value, expected));
    }
    let named = words.iter().map(|word| {
        let method = AuthMethod::find(word.trim_start_matches('!'));
        method.ok_or_else(|| bad_value("require_auth", value, expected))
    });
    let named = named.collect::<Result<Vec<_>, _>>()?;
    if rejected == 0 {
        return Ok(named);
    }
    let others = ALL.into_iter().filter(|method| !named.contains(method));
    Ok(others.collect())
}

fn bad_value(name: &'static str, value: &str, expected: &'static str) -> ConfigError {
    ConfigError::BadValue {
        name,
        value: value.to_owned(),
        expected,
    }
}

/// Parses an enumerated value. An empty value selects the default, as in libpq.
fn parse_enum<T: Default>(
    name: &'static str,
    value: &str,
    find: impl Fn(&str) -> Option<T>,
    expected: &'static str,
) -> Result<T, ConfigError> {
    if value.is_empty() {
        return Ok(T::default());
    }
    find(value).ok_or_else(|| bad_value(name, value, expected))
}

/// Parses a two-valued parameter: true for `is`, false for `other` or an empty value.
fn choice(
    name: &'static str,
    value: &str,
    other: &'static str,
    is: &'static str,
) -> Result<bool, ConfigError> {
    match value {
        _ if value == is => Ok(true),
        _ if value == other || value.is_empty() => Ok(false),
        _ => Err(bad_value(name, value, is)),
    }
}

fn flag(name: &'static str, value: &str, default: bool) -> Result<bool, ConfigError> {
    match value.trim() {
        "" => Ok(default),
        "0" => Ok(false),
        "1" => Ok(true),
        _ => Err(bad_value(name, value, "0 or 1")),
    }
}

/// Parses a number. Zero or an empty value returns `None`, which selects the default.
fn number(name: &'static str, value: &str) -> Result<Option<u32>, ConfigError> {
    let value = value.trim();
    if value.is_empty() {
        return Ok(None);
    }
    let number: u32 = value
        .parse()
        .map_err(|_| bad_value(name, value, "a whole number"))?;
    Ok(Some(number).filter(|number| *number > 0))
}

/// Combines the host, address and port lists. They must have equal lengths, except that a single
/// port applies to all hosts.
fn set_hosts(deferred: &DeferredParameters, config: &mut Config) -> Result<(), ConfigError> {
    let list = |text: &str| match text {
        "" => Vec::new(),
        text => text.split(',').map(|it| it.trim().to_owned()).collect(),
    };
    let (mut names, addresses) = (list(&deferred.hosts), list(&deferred.addresses));
    if !names.is_empty() && !addresses.is_empty() && names.len() != addresses.len() {
        return Err(ConfigError::AddressCount {
            hosts: names.len(),
            addresses: addresses.len(),
        });
    }
    if names.is_empty() {
        names = vec![String::new(); addresses.len().max(1)];
    }
    let ports = list(&deferred.ports);
    let ports = ports.iter().map(|port| match port.as_str() {
        "" => Ok(DEFAULT_PORT),
        text => {
            let port = text.parse::<u16>().ok().filter(|port| *port > 0);
            port.ok_or(ConfigError::Port)
        }
    });
    let ports = ports.collect::<Result<Vec<_>, _>>()?;
    let port_of = |at: usize| match ports.as_slice() {
        [] => Some(DEFAULT_PORT),
        [port] => Some(*port),
        ports => ports
            .get(at)
            .copied()
            .filter(|_| ports.len() == names.len()),
    };
    for (at, name) in names.iter().enumerate() {
        let port = port_of(at).ok_or(ConfigError::PortCount {
            hosts: names.len(),
            ports: ports.len(),
        })?;
        let address = addresses.get(at).filter(|address| !address.is_empty());
        let host = match (address, name.as_str()) {
            (Some(address), _) => address,
            (None, "") => "localhost",
            (None, name) => name,
        };
        config.hosts.push(Host::new(host, port));
        if !addresses.is_empty() {
            // Without a host name, verify the certificate against the IP address.
            let name = if name.is_empty() { host } else { name };
            config.names.push(name.to_owned());
        }
    }
    Ok(())
}

fn check_tls(tls: &mut TlsOptions) -> Result<(), ConfigError> {
    // Public CAs are only safe with hostname checks, and prove nothing if TLS is optional, so
    // system roots force `verify-full`. libpq rejects the weaker modes, so `pg_dump` needs this too.
    if tls.trusts_system() && tls.mode != SslMode::Disable {
        tls.mode = SslMode::VerifyFull;
    }
    let is_optional = matches!(
        tls.mode,
        SslMode::Disable | SslMode::Allow | SslMode::Prefer
    );
    if tls.is_direct && is_optional {
        let what = "sslnegotiation=direct needs sslmode=require, verify-ca or verify-full";
        return Err(ConfigError::Conflict(what));
    }
    if tls.version_max.is_some_and(|max| max < tls.version_min) {
        let what = "ssl_max_protocol_version is below ssl_min_protocol_version";
        return Err(ConfigError::Conflict(what));
    }
    if tls.certificate.is_some() != tls.key.is_some() {
        return Err(ConfigError::Conflict(
            "sslcert and sslkey must be set together",
        ));
    }
    Ok(())
}
