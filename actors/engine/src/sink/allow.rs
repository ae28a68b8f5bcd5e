//! Parses the destinations of sinks, and checks them against a node's `[sinks] allow`.
//!
//! Paths are compared as text. The caller must first resolve the symbolic links of `file:` URLs.

use url::Url;

use super::error::SinkError;
use crate::codes::sink;

/// One entry of the allowlist: a URL prefix, whose port may be `*`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Allowed {
    pub url: Url,
    allows_any_port: bool,
}

/// Parses the URL of a destination. The error does not quote the text, which may contain a secret.
///
/// # Errors
///
/// Returns the reason if the URL is invalid or ambiguous, or contains a password.
pub fn parse_destination(text: &str) -> Result<Url, String> {
    let url = Url::parse(text).map_err(|error| {
        format!("it is not a URL such as kafka://broker:9092/shop or file:///data/shop ({error})")
    })?;
    let path = url.path().to_ascii_lowercase();
    let has_host = url.host_str().is_some_and(|host| !host.is_empty());
    let problem = if url.password().is_some() {
        "it contains a password; pass a reference with --password instead"
    } else if url.fragment().is_some() {
        "it contains \"#\"; write that character as %23"
    } else if ["%2f", "%5c", "%00", "\\", "..;"]
        .iter()
        .any(|it| path.contains(it))
    {
        "its path contains an encoded separator, a backslash or a NUL"
    } else if url.scheme() == "file" && (has_host || !text.starts_with("file:///")) {
        "a directory needs three slashes and an absolute path, as in file:///data/shop"
    } else if url.scheme() != "file" && !has_host {
        "it has no host"
    } else {
        return Ok(url);
    };
    Err(problem.to_owned())
}

/// Returns a destination without its user name and query, for messages and logs.
#[must_use]
pub fn redacted(url: &Url) -> String {
    let host = url.host_str().unwrap_or_default();
    let port = url.port().map(|port| format!(":{port}"));
    format!(
        "{}://{host}{}{}",
        url.scheme(),
        port.unwrap_or_default(),
        url.path()
    )
}

impl Allowed {
    /// Parses an entry.
    ///
    /// # Errors
    ///
    /// Returns the reason if the entry is not a valid destination, or has a user name or a query.
    pub fn parse(text: &str) -> Result<Self, String> {
        let (scheme, rest) = text.split_once("://").unwrap_or((text, ""));
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        let host = authority.strip_suffix(":*");
        let url = match host {
            Some(host) => parse_destination(&format!("{scheme}://{host}{path}"))?,
            None => parse_destination(text)?,
        };
        if !url.username().is_empty() || url.query().is_some() || url.as_str().contains('*') {
            return Err(
                "an entry has no user name or query, and only its port can be *".to_owned(),
            );
        }
        Ok(Self {
            url,
            allows_any_port: host.is_some(),
        })
    }

    fn has_server_of(&self, url: &Url) -> bool {
        let host = |url: &Url| url.host_str().map(str::to_ascii_lowercase);
        let port = Url::port_or_known_default;
        self.url.scheme() == url.scheme()
            && host(&self.url) == host(url)
            && (self.allows_any_port || port(&self.url) == port(url))
    }

    fn contains(&self, url: &Url) -> bool {
        let rest = url
            .path()
            .strip_prefix(self.url.path().trim_end_matches('/'));
        self.has_server_of(url) && rest.is_some_and(|it| it.is_empty() || it.starts_with('/'))
    }
}

/// A place that a sink connects or writes to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Destination {
    /// The URL must start with an entry, up to a whole path segment.
    Target(Url),
    /// A further broker or an S3 endpoint. An entry must have its scheme, host and port.
    Server(Url),
}

impl Destination {
    /// Checks the destination against an allowlist.
    ///
    /// # Errors
    ///
    /// Fails if no entry allows it.
    pub fn check(&self, allowlist: &[Allowed]) -> Result<(), SinkError> {
        let (url, is_allowed) = match self {
            Self::Target(url) => (url, allowlist.iter().any(|it| it.contains(url))),
            Self::Server(url) => (url, allowlist.iter().any(|it| it.has_server_of(url))),
        };
        if is_allowed {
            return Ok(());
        }
        let empty = if allowlist.is_empty() {
            ", which is empty"
        } else {
            ""
        };
        let url = redacted(url);
        let message = format!("{url} is not in this node's `[sinks] allow` list{empty}");
        Err(SinkError::new(&sink::NOT_ALLOWED, message))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allows(entry: &str, destination: &str) -> bool {
        let allowlist = [Allowed::parse(entry).unwrap()];
        let url = parse_destination(destination);
        url.is_ok_and(|url| Destination::Target(url).check(&allowlist).is_ok())
    }

    #[test]
    fn a_destination_must_start_with_an_entry_after_parsing() {
        for (entry, destination) in [
            ("https://app.test/in", "https://app.test/in"),
            ("https://app.test/in/", "https://APP.test:443/in/a?b"),
            ("kafka://broker:9092", "kafka://me@Broker:9092/shop"),
            ("http://127.0.0.1:*", "http://127.0.0.1:8000/a"),
            ("http://[::1]:*/a", "http://[::1]:8000/a"),
            ("file:///data", "file:///data/shop"),
        ] {
            assert!(allows(entry, destination), "{entry} {destination}");
        }
        for destination in [
            "https://app.test/internal",
            "https://app.test/in/../admin",
            "https://app.test/in/%2e%2e/admin",
            "https://app.test/in/..%2Fadmin",
            "https://app.test/in/..;/admin",
            "https://app.test:8443/in",
            "https://app.test.other.test/in",
            "https://app.test@other.test/in",
            "http://app.test/in",
        ] {
            assert!(!allows("https://app.test/in", destination), "{destination}");
        }
        assert!(!allows("s3://bucket/shop", "s3://bucket/shop/../other"));
        assert!(!allows("file:///data", "file:///data/../etc"));
    }

    #[test]
    fn errors_quote_neither_a_password_nor_a_query() {
        let error = parse_destination("clickhouse://me:hunter2@host/db").unwrap_err();
        assert!(error.contains("--password") && !error.contains("hunter2"));
        let url = parse_destination("https://app.test/in?token=hunter2").unwrap();
        let error = Destination::Target(url).check(&[]).unwrap_err();
        assert!(
            error.message.contains("https://app.test/in ") && !error.message.contains("hunter2")
        );
    }

    #[test]
    fn ambiguous_urls_and_entries_are_rejected() {
        for text in [
            "broker:9092",
            "/data",
            "file://data/shop",
            "file:data",
            "kafka:///shop",
        ] {
            assert!(parse_destination(text).is_err(), "{text}");
        }
        for entry in [
            "https://*.test",
            "https://me@app.test",
            "https://app.test/*",
            "*",
        ] {
            assert!(Allowed::parse(entry).is_err(), "{entry}");
        }
    }
}
