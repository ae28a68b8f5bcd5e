//! Session settings that every connection relies on, overriding those of the role and the database.
//!
//! They are sent in the startup message, so they apply immediately. Some poolers and proxies reject
//! unknown startup parameters, and the login is then retried with fewer ([`Settings::Minimal`]). Others
//! drop them silently. The settings are therefore read after every login, and any that differ are set.

use std::collections::BTreeMap;

use crate::postgres::{
    config::{Config, TargetSession},
    error::PgError,
};

/// Which settings to send in the startup message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Settings {
    /// All settings that PostgreSQL 14 and later support.
    All,
    /// Omit the settings in [`PINNED_SETTINGS`], and the application name.
    Minimal,
}

/// Excludes every schema that other roles can write to. Otherwise a function or operator created
/// there with better-matching argument types would replace the built-in one in our queries, and run
/// with our privileges.
const SEARCH_PATH: &str = "pg_catalog, pg_temp";

/// Makes the text format of values independent of the role's and the database's settings.
pub(super) const TEXT_FORMATS: [(&str, &str); 4] = [
    // ISO dates parse in any field order. MDY is PostgreSQL's default, which a constraint that casts text to
    // a date may rely on.
    ("datestyle", "ISO, MDY"),
    ("intervalstyle", "postgres"),
    ("extra_float_digits", "3"),
    ("bytea_output", "hex"),
];

/// Disables timeouts that would cancel our statements, and pins defaults that would change their
/// meaning. A caller that wants a timeout sets it after login.
const PINNED_SETTINGS: [(&str, &str); 16] = [
    ("statement_timeout", "0"),
    ("lock_timeout", "0"),
    ("idle_in_transaction_session_timeout", "0"),
    ("idle_session_timeout", "0"),
    ("default_transaction_isolation", "read committed"),
    ("search_path", SEARCH_PATH),
    ("row_security", "on"),
    ("standard_conforming_strings", "on"),
    // Values in text form must parse as they were printed.
    ("array_nulls", "on"),
    ("xmloption", "content"),
    // Names from two servers are compared as text.
    ("quote_all_identifiers", "off"),
    // A scan of a GIN index would otherwise return a random subset of the rows.
    ("gin_fuzzy_search_limit", "0"),
    // Some statements are expected to fail.
    ("exit_on_error", "off"),
    // The planner would otherwise evaluate the constant calls in a table's check constraints.
    ("constraint_exclusion", "off"),
    // The planner overestimates catalog queries, and compiling takes longer than running them.
    ("jit", "off"),
    // The database's style rules must not reject our functions, or those that the source has accepted.
    ("plpgsql.extra_errors", "none"),
];

/// Servers before version 17 would reject this setting in the startup message. It is therefore sent
/// there only after the role's own timeout may have ended a login attempt.
pub(super) const TRANSACTION_TIMEOUT: &str = "transaction_timeout";
const TRANSACTION_TIMEOUT_SINCE: u32 = 170_000;

/// The role that a session acts as, or [`NO_ROLE`]. A database's owner can set it for all sessions. pgcapture would then
/// trust the owner's code, which can return to the login's privileges. Only a startup parameter survives `RESET ROLE`.
pub(super) const ROLE: &str = "role";
pub(super) const NO_ROLE: &str = "none";

/// Selects a statement that overrides the database's [`ROLE`], unless an administrator has set the role for the login itself.
pub(super) const ROLE_OVERRIDE: &str = "SELECT format('ALTER ROLE %I IN DATABASE %I SET role = none;', session_user, current_database()) \
     WHERE NOT EXISTS (SELECT FROM pg_db_role_setting, unnest(setconfig) setting \
     WHERE pg_get_userbyid(setrole) = session_user AND setting = 'role=' || current_setting('role') \
     AND setdatabase IN (0, (SELECT oid FROM pg_database WHERE datname = current_database())))";

/// Returns the startup parameters to send in addition to the basic ones.
pub(super) fn at_login(config: &Config, settings: Settings) -> Vec<(&str, &str)> {
    let mut parameters = Vec::new();
    if !config.options.is_empty() {
        parameters.push(("options", config.options.as_str()));
    }
    if settings == Settings::All {
        parameters.extend(PINNED_SETTINGS);
        // Turning the setting off makes every server appear writable, so a read-only target would never match.
        if config.target != TargetSession::ReadOnly {
            parameters.push(("default_transaction_read_only", "off"));
        }
    }
    // If a parameter repeats, the server uses the last value.
    let own = config.settings.iter();
    parameters.extend(own.map(|(name, value)| (name.as_str(), value.as_str())));
    parameters
}

/// Returns the value that each setting must have after the login, if the server has the setting.
pub(super) fn required(config: &Config) -> BTreeMap<&str, &str> {
    let mut required = BTreeMap::from(TEXT_FORMATS);
    // Keep a role that the address chooses.
    let options = config.options.to_ascii_lowercase();
    if !options.split_whitespace().any(|it| {
        it.trim_start_matches("-c")
            .trim_start_matches("--")
            .starts_with("role=")
    }) {
        required.insert(ROLE, NO_ROLE);
    }
    required.insert("application_name", config.application_name.as_str());
    required.insert(TRANSACTION_TIMEOUT, "0");
    required.extend(at_login(config, Settings::All));
    required.retain(|name, _| *name != "options" && !config.unpinned.contains(name));
    required
}

/// Returns whether the login was rejected because of an unknown setting.
pub(super) fn are_unknown(error: &PgError) -> bool {
    // PgBouncer reports protocol_violation. PostgreSQL before 14 reports undefined_object.
    ["08P01", "42704"].iter().any(|it| error.has_sqlstate(it))
}

/// Returns whether [`TRANSACTION_TIMEOUT`] may have ended the session before it could be disabled.
/// `version` is the server's, if it was reported.
pub(super) fn may_be_transaction_timeout(error: &PgError, version: Option<u32>) -> bool {
    // The server closes the connection, and its error can be lost with it.
    let is_cut = matches!(error, PgError::Closed | PgError::Io(_));
    error.has_sqlstate("25P04") || (is_cut && version >= Some(TRANSACTION_TIMEOUT_SINCE))
}

/// Returns whether a pooler rejected a startup parameter. PostgreSQL reports another SQLSTATE.
pub(super) fn are_rejected_by_pooler(error: &PgError) -> bool {
    let rejection = error.server_error().filter(|it| it.sqlstate == "08P01");
    rejection.is_some_and(|it| it.message.contains("startup parameter"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requested_settings_are_sent_after_the_fixed_settings() {
        let config = Config::parse("postgres://u@h/d?options=-c%20geqo%3Doff").unwrap();
        let config = config.with_setting("statement_timeout", "5s");
        let config = config.with_setting("statement_timeout", "7s");
        let sent = at_login(&config, Settings::All);
        assert_eq!(sent.first(), Some(&("options", "-c geqo=off")));
        assert_eq!(sent.last(), Some(&("statement_timeout", "7s")));
        assert_eq!(
            at_login(&config, Settings::Minimal),
            [("options", "-c geqo=off"), ("statement_timeout", "7s")]
        );
    }

    #[test]
    fn a_read_only_target_does_not_override_default_transaction_read_only() {
        let config = Config::parse("postgres://u@h/d?target_session_attrs=read-only").unwrap();
        let sent = at_login(&config, Settings::All);
        let name = "default_transaction_read_only";
        assert!(sent.iter().all(|(sent, _)| *sent != name));
    }
}
