//! Route overrides for `pgcapture dev`. Its nodes reach each other through proxies that `dev` runs,
//! so that `dev partition` can cut the connections.
//!
//! Only `dev` uses this. The environment variable [`VARIABLE`] names a file of `ADDRESS TARGET`
//! lines. The file is reread for every new connection, because nodes can join later. Both addresses
//! must be loopback addresses, so traffic cannot be redirected out of the machine or into it.

use std::{
    fs, io,
    net::{AddrParseError, SocketAddr},
    path::{Path, PathBuf},
};

/// The environment variable with the path of the routes file. It is set only for nodes that
/// `pgcapture dev` started.
pub const VARIABLE: &str = "PGCAPTURE_DEV_ROUTES";

/// The location of the routes file. The default has no overrides.
#[derive(Clone, Debug, Default)]
pub(super) struct Routes {
    file: Option<PathBuf>,
}

/// An unreadable or invalid routes file.
#[derive(Debug, thiserror::Error)]
pub(super) enum RouteError {
    #[error("{VARIABLE}: cannot read {file}")]
    Read {
        file: String,
        #[source]
        source: io::Error,
    },
    /// A line is malformed.
    #[error("{VARIABLE}: line \"{line}\" does not have the form ADDRESS TARGET")]
    Line {
        line: String,
        /// The parse error, or `None` if the line has only one word.
        #[source]
        source: Option<AddrParseError>,
    },
    /// A line contains an address that is not a loopback address.
    #[error(
        "{VARIABLE}: \"{line}\" contains a non-loopback address; route overrides are for `pgcapture dev` \
             only"
    )]
    NotLoopback { line: String },
}

impl Routes {
    /// Reads the environment variable and validates the file that it names.
    pub(super) fn from_environment() -> Result<Self, RouteError> {
        let routes = Self {
            file: std::env::var_os(VARIABLE).map(PathBuf::from),
        };
        routes.target("").map(|_| routes)
    }

    /// Returns the address to connect to: the override for `address`, or else `address` itself.
    pub(super) fn target(&self, address: &str) -> Result<String, RouteError> {
        let direct = address.to_owned();
        let Some(file) = &self.file else {
            return Ok(direct);
        };
        let text = fs::read_to_string(file).map_err(|source| RouteError::Read {
            file: display(file),
            source,
        })?;
        let mut found = direct;
        for line in text.lines() {
            let (from, to) = parse(line)?;
            if from.to_string() == address {
                found = to.to_string();
            }
        }
        Ok(found)
    }
}

fn display(file: &Path) -> String {
    file.display().to_string()
}

fn parse(line: &str) -> Result<(SocketAddr, SocketAddr), RouteError> {
    let bad = |source| RouteError::Line {
        line: line.to_owned(),
        source,
    };
    let (from, to) = line.split_once(' ').ok_or_else(|| bad(None))?;
    let address = |text: &str| text.trim().parse::<SocketAddr>();
    let from = address(from).map_err(|error| bad(Some(error)))?;
    let to = address(to).map_err(|error| bad(Some(error)))?;
    if from.ip().is_loopback() && to.ip().is_loopback() {
        return Ok((from, to));
    }
    Err(RouteError::NotLoopback {
        line: line.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn routes(text: &str) -> (tempfile::TempDir, Routes) {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("routes");
        fs::write(&file, text).unwrap();
        (folder, Routes { file: Some(file) })
    }

    #[test]
    fn without_a_routes_file_addresses_are_unchanged() {
        let target = Routes::default().target("10.0.0.1:7700").unwrap();
        assert_eq!(target, "10.0.0.1:7700");
    }

    #[test]
    fn an_address_is_replaced_and_the_file_is_read_again() {
        let (folder, routes) = routes("127.0.0.1:7701 127.0.0.1:41001\n");
        assert_eq!(routes.target("127.0.0.1:7701").unwrap(), "127.0.0.1:41001");
        assert_eq!(routes.target("127.0.0.1:7702").unwrap(), "127.0.0.1:7702");
        fs::write(
            folder.path().join("routes"),
            "127.0.0.1:7701 127.0.0.1:41001\n127.0.0.1:7702 127.0.0.1:41002\n",
        )
        .unwrap();
        assert_eq!(routes.target("127.0.0.1:7702").unwrap(), "127.0.0.1:41002");
    }

    #[test]
    fn non_loopback_and_malformed_routes_are_rejected() {
        for (text, part) in [
            ("127.0.0.1:1 10.0.0.1:2", "contains a non-loopback address"),
            ("10.0.0.1:1 127.0.0.1:2", "contains a non-loopback address"),
            ("127.0.0.1:1", "does not have the form"),
            ("127.0.0.1:1 localhost", "does not have the form"),
        ] {
            let (_folder, routes) = routes(text);
            let error = routes.target("127.0.0.1:1").unwrap_err();
            assert!(error.to_string().contains(part), "{text}: {error}");
        }
        let missing = Routes {
            file: Some(PathBuf::from("/nowhere/routes")),
        };
        let error = missing.target("127.0.0.1:1").unwrap_err();
        assert!(matches!(error, RouteError::Read { .. }), "{error}");
    }
}
