//! Connection string parser. This is the only code that decides which part is a host, a parameter
//! or a password.
//!
//! Accepts both libpq forms: `postgres://user:password@host:port/database?name=value` and `host=…
//! password='…'`. The `parameters` module interprets the parameters. Connecting and password
//! redaction both use this parser, so they cannot disagree about where the credentials go.
//!
//! Ambiguous URLs are rejected. An `@` in a parameter value is plain text. An `@` in the path or in
//! a parameter name comes from a password that was not percent-encoded, and the text before it
//! would be mistaken for a host.

use pgcapture_engine::cluster::SecretRef;

use super::ConfigError;

/// The parameters of a connection string, in order. If a name repeats, the last value wins.
#[derive(Debug, Default)]
pub(super) struct Address {
    /// libpq parameter names with decoded values.
    pub(super) parameters: Vec<(String, String)>,
    /// The URL without its passwords, otherwise unchanged. `None` for the `name=value` form.
    pub(super) redacted_url: Option<String>,
}

/// Splits the scheme off a PostgreSQL URL.
pub(super) fn split_scheme(text: &str) -> Option<(&'static str, &str)> {
    let schemes = ["postgres://", "postgresql://"].into_iter();
    let mut found = schemes.filter_map(|scheme| Some((scheme, text.strip_prefix(scheme)?)));
    found.next()
}

impl Address {
    pub(super) fn read(text: &str) -> Result<Self, ConfigError> {
        if let Some((scheme, rest)) = split_scheme(text) {
            return read_url(scheme, rest);
        }
        let name = text.split_once('=').map(|(name, _)| name);
        if name.is_none_or(|name| name.contains("://")) {
            return Err(ConfigError::Form);
        }
        Ok(Self {
            parameters: read_pairs(text)?,
            redacted_url: None,
        })
    }

    fn set(&mut self, name: &str, value: String) {
        self.parameters.push((name.to_owned(), value));
    }
}

fn read_url(scheme: &str, rest: &str) -> Result<Address, ConfigError> {
    let (login, rest) = split_login(rest)?;
    let (before_query, query) = match rest.split_once('?') {
        Some((before, query)) => (before, Some(query)),
        None => (rest, None),
    };
    let (hosts, database) = before_query.split_once('/').unwrap_or((before_query, ""));
    let mut address = Address::default();
    let mut open = scheme.to_owned();
    if let Some(login) = login {
        let (user, password) = login.split_once(':').unwrap_or((login, ""));
        address.set("user", decode(user, "user")?);
        if !password.is_empty() {
            address.set("password", decode(password, "password")?);
        }
        open.push_str(user);
        open.push('@');
    }
    read_hosts(hosts, &mut address)?;
    if !database.is_empty() {
        address.set("dbname", decode(database, "database")?);
    }
    open.push_str(before_query);
    let mut separator = '?';
    for pair in query.into_iter().flat_map(|query| query.split('&')) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        if name.contains('@') {
            return Err(ConfigError::BareAt);
        }
        let name = decode(name, "parameter name")?;
        let value = decode(value, "parameter")?;
        let is_reference = name == "sslpassword" && value.parse::<SecretRef>().is_ok();
        if !name.contains("password") || is_reference {
            open.push(separator);
            open.push_str(pair);
            separator = '&';
        }
        // JDBC's spelling, which libpq also accepts.
        if name == "ssl" && value == "true" {
            address.set("sslmode", "require".to_owned());
        } else if !name.is_empty() {
            address.set(&name, value);
        }
    }
    address.redacted_url = Some(open);
    Ok(address)
}

/// Splits off `user:password`, which ends at the last `@` before the path. A password with an
/// unencoded `/` or `?` is accepted if the URL is still unambiguous.
pub(super) fn split_login(rest: &str) -> Result<(Option<&str>, &str), ConfigError> {
    let end = rest.find(['/', '?']).unwrap_or(rest.len());
    let (authority, tail) = rest.split_at(end);
    let path = tail.split('?').next().unwrap_or_default();
    if let Some((login, hosts)) = authority.rsplit_once('@') {
        if path.contains('@') {
            return Err(ConfigError::BareAt);
        }
        let after = rest.get(end - hosts.len()..).unwrap_or_default();
        return Ok((Some(login), after));
    }
    let are_hosts = authority.split(',').all(|host| {
        let (_, port) = split_port(host);
        port.bytes().all(|byte| byte.is_ascii_digit())
    });
    if are_hosts && !path.contains('@') {
        return Ok((None, rest));
    }
    match rest.split_once('@') {
        Some((login, after)) if !are_hosts && !after.contains('@') => Ok((Some(login), after)),
        Some(_) => Err(ConfigError::BareAt),
        None => Err(ConfigError::Port),
    }
}

fn read_hosts(hosts: &str, address: &mut Address) -> Result<(), ConfigError> {
    if hosts.is_empty() {
        return Ok(());
    }
    let (mut names, mut ports) = (Vec::new(), Vec::new());
    for host in hosts.split(',') {
        let (name, port) = split_port(host);
        names.push(decode(name, "host")?);
        ports.push(port);
    }
    address.set("host", names.join(","));
    if ports.iter().any(|port| !port.is_empty()) {
        address.set("port", ports.join(","));
    }
    Ok(())
}

/// Splits `host:port` and `[::1]:port`; the port is empty when there is none.
fn split_port(host: &str) -> (&str, &str) {
    if let Some((address, rest)) = host.strip_prefix('[').and_then(|h| h.split_once(']')) {
        return (address, rest.strip_prefix(':').unwrap_or(rest));
    }
    host.rsplit_once(':').unwrap_or((host, ""))
}

/// Parses `name = value name='a \' value'`.
fn read_pairs(text: &str) -> Result<Vec<(String, String)>, ConfigError> {
    let mut pairs = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let (name, after) = rest.split_once('=').ok_or(ConfigError::Pairs)?;
        let name = name.trim_end();
        if name.is_empty() || name.contains(char::is_whitespace) {
            return Err(ConfigError::Pairs);
        }
        let after = after.trim_start();
        let (value, length) = read_value(after)?;
        pairs.push((name.to_owned(), value));
        rest = after.get(length..).unwrap_or_default().trim_start();
    }
    Ok(pairs)
}

/// Parses one value, and returns it with the number of bytes consumed.
fn read_value(text: &str) -> Result<(String, usize), ConfigError> {
    let is_quoted = text.starts_with('\'');
    let mut value = String::new();
    let mut characters = text.char_indices().skip(usize::from(is_quoted));
    while let Some((at, character)) = characters.next() {
        match character {
            '\\' => value.extend(characters.next().map(|(_, escaped)| escaped)),
            '\'' if is_quoted => return Ok((value, at + 1)),
            space if space.is_whitespace() && !is_quoted => return Ok((value, at)),
            other => value.push(other),
        }
    }
    if is_quoted {
        return Err(ConfigError::Pairs);
    }
    Ok((value, text.len()))
}

fn decode(text: &str, what: &'static str) -> Result<String, ConfigError> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text.bytes();
    while let Some(byte) = rest.next() {
        if byte != b'%' {
            bytes.push(byte);
            continue;
        }
        let digit = |byte: Option<u8>| char::from(byte?).to_digit(16);
        let (high, low) = (digit(rest.next()), digit(rest.next()));
        let byte = high
            .zip(low)
            .and_then(|(h, l)| u8::try_from(h * 16 + l).ok());
        bytes.push(byte.ok_or(ConfigError::Encoding(what))?);
    }
    String::from_utf8(bytes).map_err(|_| ConfigError::Encoding(what))
}
