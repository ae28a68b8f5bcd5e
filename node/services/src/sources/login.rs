//! The address of a database: how its password is taken out and put in again, whether two are the same, and how
//! another role comes in.
//!
//! No password reaches state, logs, errors or answers. What an address means is known in one place, [`Config`]; an
//! address that it cannot read is refused, never kept.

use pgcapture_actors::{
    agent::HostError,
    postgres::{Config, Secret},
};
use pgcapture_engine::{cluster::SecretRef, codes};

use super::error::SourceError;

/// Splits an address into a URL without a password, and the password. The URL leads to the same server
/// with the same login.
///
/// # Errors
///
/// [`SourceError`] when nobody could connect with it; it does not repeat the address.
pub(crate) fn split_password(address: &str) -> Result<(String, Option<Secret>), SourceError> {
    let split = Config::split_password(address.trim());
    split.map_err(|error| SourceError::Postgres {
        explanation: error.explanation(),
        text: error.to_string(),
    })
}

/// Returns how to connect, with the password that stood in the url, or the one that the reference
/// leads to now.
pub(crate) fn connection(
    url: &str,
    inline: Option<&Secret>,
    password: Option<&SecretRef>,
) -> Result<Config, HostError> {
    let config = Config::parse(url).map_err(|error| HostError {
        explanation: error.explanation(),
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
    let secret = pgcapture_settings::config::read_secret(reference).map_err(|error| HostError {
        explanation: &codes::config::SECRET,
        text: error.to_string(),
    })?;
    Ok(Secret::new(secret))
}

/// Tells whether two addresses say the same; earlier versions kept them as they were typed.
pub(crate) fn is_same_address(one: &str, other: &str) -> bool {
    let read = |url: &str| Config::parse(url).ok().map(|config| config.redacted());
    one == other || read(one).is_some_and(|one| read(other) == Some(one))
}

/// Returns the address with this role, whatever role stood in it.
///
/// # Errors
///
/// For an address that cannot be read.
pub(super) fn with_user(address: &str, user: &str) -> Result<String, SourceError> {
    let (url, _) = split_password(address)?;
    let (scheme, rest) = url.split_once("://").unwrap_or(("postgres", &url));
    let (place, query) = match rest.split_once('?') {
        Some((place, query)) => (place, Some(query)),
        None => (rest, None),
    };
    let (authority, path) = match place.find('/') {
        Some(at) => place.split_at(at),
        None => (place, ""),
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
    fn another_role_comes_through_the_same_door() {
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
