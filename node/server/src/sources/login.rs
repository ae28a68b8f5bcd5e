//! Connection string helpers: split out and restore the password, compare addresses, and replace
//! the role.
//!
//! No password reaches the cluster state, logs, errors or responses. [`Config`] is the only parser
//! of connection strings. A string that it cannot parse is rejected and never stored.

use pgcapture_actors::{
    agent::HostError,
    postgres::{Config, Secret},
};
use pgcapture_engine::{cluster::SecretRef, codes};

use super::error::SourceError;

/// Splits a connection string into a URL without a password, and the password. The URL keeps the
/// same server and login.
///
/// # Errors
///
/// Fails if the connection string is invalid. The error does not include the string.
pub(crate) fn split_password(address: &str) -> Result<(String, Option<Secret>), SourceError> {
    let split = Config::split_password(address.trim());
    split.map_err(|error| SourceError::Postgres {
        error_code: error.error_code(),
        text: error.to_string(),
    })
}

/// Returns the connection settings, using the inline password or else the current value of the
/// password reference.
pub(crate) fn connection(
    url: &str,
    inline: Option<&Secret>,
    password: Option<&SecretRef>,
) -> Result<Config, HostError> {
    let config = Config::parse(url).map_err(|error| HostError {
        error_code: error.error_code(),
        text: error.to_string(),
    })?;
    let config = match config.key_password_reference().cloned() {
        Some(reference) => config.with_key_password(read(&reference)?),
        None => config,
    };
    Ok(match (inline, password) {
        (Some(password), _) => config.with_password(password.clone()),
        (None, Some(reference)) => config.with_password(read(reference)?),
        (None, None) => config,
    })
}

fn read(reference: &SecretRef) -> Result<Secret, HostError> {
    let secret = pgcapture_config::config::read_secret(reference).map_err(|error| HostError {
        error_code: &codes::config::SECRET,
        text: error.to_string(),
    })?;
    Ok(Secret::new(secret))
}

/// Returns whether two connection strings are equivalent. Earlier versions stored them without
/// normalization.
pub(crate) fn is_same_address(one: &str, other: &str) -> bool {
    let read = |url: &str| Config::parse(url).ok().map(|config| config.redacted());
    one == other || read(one).is_some_and(|one| read(other) == Some(one))
}

/// Returns whether two connection strings name the same hosts and database, whatever their logins and options.
pub(super) fn is_same_database(one: &str, other: &str) -> bool {
    let place = |url: &str| {
        let config = Config::parse(url).ok()?;
        Some((config.hosts().to_vec(), config.database().to_owned()))
    };
    place(one).is_some_and(|one| place(other) == Some(one))
}

/// Returns the connection string with its role replaced by `user`.
///
/// # Errors
///
/// Fails if the connection string cannot be parsed.
pub(super) fn with_user(address: &str, user: &str) -> Result<String, SourceError> {
    let (url, _) = split_password(address)?;
    let (scheme, rest) = url.split_once("://").unwrap_or(("postgres", &url));
    let (location, query) = match rest.split_once('?') {
        Some((location, query)) => (location, Some(query)),
        None => (rest, None),
    };
    let (authority, path) = match location.find('/') {
        Some(at) => location.split_at(at),
        None => (location, ""),
    };
    let hosts = authority
        .rsplit_once('@')
        .map_or(authority, |(_, hosts)| hosts);
    let others = query.into_iter().flat_map(|query| query.split('&'));
    let others: Vec<_> = others.filter(|pair| !pair.starts_with("user=")).collect();
    let query = match others.as_slice() {
        [] => String::new(),
        others => format!("?{}", others.join("&")),
    };
    Ok(format!("{scheme}://{}@{hosts}{path}{query}", encode(user)))
}

fn encode(user: &str) -> String {
    let mut out = String::new();
    for byte in user.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replacing_the_user_keeps_the_rest_of_the_connection_string() {
        for (url, wanted) in [
            (
                "postgres://me@db:5432/shop",
                "postgres://cdc%40corp@db:5432/shop",
            ),
            (
                "postgres://db/shop?user=me&sslmode=require",
                "postgres://cdc%40corp@db/shop?sslmode=require",
            ),
            (
                "postgresql://a,b:1?user=me",
                "postgresql://cdc%40corp@a,b:1",
            ),
            (
                "postgres://me@db/shop?application_name=x@y",
                "postgres://cdc%40corp@db/shop?application_name=x@y",
            ),
        ] {
            assert_eq!(with_user(url, "cdc@corp").unwrap(), wanted);
        }
        let typed = "host=db user=me dbname=shop";
        assert!(is_same_address(typed, "postgres://me@db/shop"));
        assert!(with_user(typed, "cdc").unwrap().contains("cdc@db"));
    }
}
