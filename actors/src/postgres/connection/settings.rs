//! What every session relies on, whatever the role or the database has set.
//!
//! Sent with the login, so that they hold from the first moment and cost no round trip; what only some
//! majors know follows in a `SET`. Poolers and proxies refuse names that they do not know: then the login
//! is tried again with the few that were always sent ([`Settings::Few`]). Others drop such names silently, so
//! the search path is also set after every login.

use crate::postgres::{
    config::{Config, TargetSession},
    error::PgError,
};

/// Which settings go with a login.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Settings {
    /// All that PostgreSQL 14 and later know.
    All,
    /// None of [`STEADY`].
    Few,
}

/// Excludes every schema that other roles can write to. Otherwise a function or operator created there with
/// better-fitting argument types would replace the built-in one in our queries, and run with our rights.
const SEARCH_PATH: &str = "pg_catalog, pg_temp";

/// Limits that would end our statements in the middle, and defaults that change what they mean. Whoever
/// wants a limit sets it after the login.
const STEADY: [(&str, &str); 8] = [
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("idle_session_timeout", "0"),
    ("default_transaction_isolation", "read committed"),
    ("search_path", SEARCH_PATH),
    ("row_security", "on"),
    ("standard_conforming_strings", "on"),
];

/// Returns the parameters to send beside those that every login has.
pub(super) fn at_login(config: &Config, settings: Settings) -> Vec<(&str, &str)> {
    let mut parameters = Vec::new();
    if !config.options.is_empty() {
        parameters.push(("options", config.options.as_str()));
    }
    if settings == Settings::All {
        parameters.extend(STEADY);
        // It would make every server one that takes writes.
        if config.target != TargetSession::ReadOnly {
            parameters.push(("default_transaction_read_only", "off"));
        }
    }
    // The server takes the last of several.
    let own = config.settings.iter();
    parameters.extend(own.map(|(name, value)| (name.as_str(), value.as_str())));
    parameters
}

/// Returns the statements to run after the login on a server of this version; may be empty.
pub(super) fn after_login(config: &Config, server_version: u32) -> String {
    let mut statements = String::new();
    if config.is_console {
        return statements;
    }
    if config
        .settings
        .iter()
        .all(|(name, _)| name != "search_path")
    {
        statements.push_str(&format!("SET search_path = {SEARCH_PATH};"));
    }
    if server_version >= 170_000 {
        statements.push_str("SET transaction_timeout = 0;");
    }
    statements
}

/// Tells whether the other side refuses the login for a setting that it does not know.
pub(super) fn are_unknown(error: &PgError) -> bool {
    // pgbouncer says that the protocol was violated; PostgreSQL before 14, that there is no such object.
    ["08P01", "42704"].iter().any(|it| error.has_sqlstate(it))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_asked_for_comes_after_what_is_always_set() {
        let config = Config::parse("postgres://u@h/d?options=-c%20geqo%3Doff").unwrap();
        let config = config.with_setting("statement_timeout", "5s");
        let config = config.with_setting("statement_timeout", "7s");
        let sent = at_login(&config, Settings::All);
        assert_eq!(sent.first(), Some(&("options", "-c geqo=off")));
        assert_eq!(sent.last(), Some(&("statement_timeout", "7s")));
        assert_eq!(
            at_login(&config, Settings::Few),
            [("options", "-c geqo=off"), ("statement_timeout", "7s")]
        );
    }

    #[test]
    fn a_server_that_is_wanted_read_only_may_say_so() {
        let config = Config::parse("postgres://u@h/d?target_session_attrs=read-only").unwrap();
        let sent = at_login(&config, Settings::All);
        let name = "default_transaction_read_only";
        assert!(sent.iter().all(|(sent, _)| *sent != name));
    }
}
