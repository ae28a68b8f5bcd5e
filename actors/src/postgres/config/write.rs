//! Formats a configuration as a URL, without passwords and with only the non-default parameters.

use std::{fmt::Write as _, path::Path, time::Duration};

use super::{
    ChannelBinding, Config, DEFAULT_APPLICATION_NAME, DEFAULT_CONNECT_TIMEOUT, Host, SslMode,
    TargetSession, TlsVersion,
};

impl Config {
    /// Returns the URL with `***` in place of the password. Safe to print.
    #[must_use]
    pub fn redacted(&self) -> String {
        let password = self.password.as_ref().map_or("", |_| ":***");
        write(self, password)
    }
}

/// Formats the URL, with `password` inserted after the user name.
fn write(config: &Config, password: &str) -> String {
    let host = |host: &Host| match host {
        Host::Tcp { .. } => host.to_string(),
        Host::Unix { directory, port } => {
            format!("{}:{port}", encode(&directory.to_string_lossy()))
        }
    };
    let hosts = config.hosts.iter().map(host).collect::<Vec<_>>().join(",");
    let url = format!(
        "postgres://{}{password}@{hosts}/{}",
        encode(&config.user),
        encode(&config.database)
    );
    let mut query = Query {
        url,
        separator: '?',
    };
    if !config.names.is_empty() {
        let address = |host: &Host| match host {
            Host::Tcp { host, .. } => host.clone(),
            Host::Unix { directory, .. } => directory.to_string_lossy().into_owned(),
        };
        let addresses: Vec<_> = config.hosts.iter().map(address).collect();
        query.add("host", &config.names.join(","));
        query.add("hostaddr", &addresses.join(","));
    }
    write_session(config, &mut query);
    write_tls(config, &mut query);
    write_login(config, &mut query);
    query.url
}

struct Query {
    url: String,
    separator: char,
}

impl Query {
    fn add(&mut self, name: &str, value: &str) {
        let (separator, value) = (self.separator, encode(value));
        write!(self.url, "{separator}{name}={value}").expect("writing to a String cannot fail");
        self.separator = '&';
    }

    fn add_if(&mut self, condition: bool, name: &str, value: &str) {
        if condition {
            self.add(name, value);
        }
    }

    fn add_file(&mut self, name: &str, file: Option<&Path>) {
        if let Some(file) = file {
            self.add(name, &file.to_string_lossy());
        }
    }

    fn add_seconds(&mut self, name: &str, time: Option<Duration>) {
        if let Some(time) = time {
            self.add(name, &time.as_secs().to_string());
        }
    }
}

fn write_session(config: &Config, query: &mut Query) {
    let timeout = Some(config.connect_timeout).filter(|it| *it != DEFAULT_CONNECT_TIMEOUT);
    query.add_seconds("connect_timeout", timeout);
    let name = config.application_name.as_str();
    query.add_if(name != DEFAULT_APPLICATION_NAME, "application_name", name);
    let target = config.target;
    let is_other = target != TargetSession::default();
    query.add_if(is_other, "target_session_attrs", target.as_str());
    query.add_if(config.is_shuffled, "load_balance_hosts", "random");
    query.add_if(!config.options.is_empty(), "options", &config.options);
    let tcp = &config.tcp;
    query.add_if(tcp.has_no_keepalives, "keepalives", "0");
    query.add_seconds("keepalives_idle", tcp.idle);
    query.add_seconds("keepalives_interval", tcp.interval);
    if let Some(count) = tcp.count {
        query.add("keepalives_count", &count.to_string());
    }
    if let Some(timeout) = tcp.user_timeout {
        query.add("tcp_user_timeout", &timeout.as_millis().to_string());
    }
}

fn write_tls(config: &Config, query: &mut Query) {
    let tls = &config.tls;
    let is_other = tls.mode != SslMode::default();
    query.add_if(is_other, "sslmode", tls.mode.as_str());
    query.add_file("sslrootcert", tls.root_cert.as_deref());
    query.add_file("sslcrl", tls.crl.as_deref());
    query.add_file("sslcrldir", tls.crl_dir.as_deref());
    query.add_file("sslcert", tls.certificate.as_deref());
    query.add_file("sslkey", tls.key.as_deref());
    if let Some(reference) = &tls.key_password_reference {
        query.add("sslpassword", &reference.to_string());
    }
    query.add_if(tls.disables_client_cert, "sslcertmode", "disable");
    query.add_if(tls.disables_sni, "sslsni", "0");
    query.add_if(tls.is_direct, "sslnegotiation", "direct");
    let (min, max) = (tls.version_min, tls.version_max);
    let is_other = min != TlsVersion::default();
    query.add_if(is_other, "ssl_min_protocol_version", min.as_str());
    if let Some(max) = max {
        query.add("ssl_max_protocol_version", max.as_str());
    }
}

fn write_login(config: &Config, query: &mut Query) {
    let login = &config.login;
    let binding = login.channel_binding;
    let is_other = binding != ChannelBinding::default();
    query.add_if(is_other, "channel_binding", binding.as_str());
    if !login.methods.is_empty() {
        let words: Vec<_> = login.methods.iter().map(|method| method.as_str()).collect();
        query.add("require_auth", &words.join(","));
    }
    query.add_file("passfile", login.passfile.as_deref());
}

/// Percent-encodes every byte that could have a special meaning in a URL.
pub(super) fn encode(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            encoded.push(char::from(byte));
        } else {
            write!(encoded, "%{byte:02X}").expect("writing to a String cannot fail");
        }
    }
    encoded
}
