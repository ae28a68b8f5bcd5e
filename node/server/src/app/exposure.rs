//! Rejects an unprotected non-loopback listener.
//!
//! Such a listener requires TLS and either tokens or client certificates, unless the user passes
//! `--insecure`.

use pgcapture_config::config::{Config, ConfigError, Problem};
use pgcapture_engine::codes;

/// Rejects an unprotected non-loopback listener. With `is_insecure`, only logs a warning.
///
/// # Errors
///
/// Returns a [`ConfigError`] that lists the missing settings.
pub fn reject_insecure_listener(config: &Config, is_insecure: bool) -> Result<(), ConfigError> {
    // A client certificate from the configured CA authenticates a client as well as a token does.
    let has_tokens = config.auth.token.is_some() || config.auth.roles.is_some();
    let knows_clients = has_tokens || config.tls.client_ca.is_some();
    let missing = match (config.tls.cert.is_some(), knows_clients) {
        _ if config.node.listen.ip().is_loopback() => return Ok(()),
        (true, true) => return Ok(()),
        (true, false) => "[tls] client_ca or [auth] token",
        (false, true) => "[tls] cert and key",
        (false, false) => "[tls] cert and key, and [tls] client_ca or [auth] token",
    };
    if is_insecure {
        tracing::warn!(
            listen = %config.node.listen,
            missing,
            "listening on a non-loopback address without protection because of --insecure: anyone who can \
             reach the port can read every captured row"
        );
        return Ok(());
    }
    let problem = Problem::new(
        &codes::config::INSECURE_LISTEN,
        format!("{} would be open to the network", config.node.listen),
    )
    .label(format!("missing: {missing}"));
    Err(ConfigError {
        problems: vec![problem],
        files: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_non_loopback_listener_requires_tls_and_authentication() {
        let pair = "[tls]\ncert = \"c\"\nkey = \"k\"\n";
        let ca = "client_ca = \"ca\"\n";
        let token = "[auth]\ntoken = \"env:T\"\n";
        for (more, is_good) in [
            (String::new(), false),
            (pair.to_owned(), false),
            (token.to_owned(), false),
            (format!("{pair}{token}"), true),
            (format!("{pair}{ca}"), true),
            (format!("{pair}[auth]\nroles = \"r\"\n"), true),
        ] {
            let text = format!("[node]\nlisten = \"0.0.0.0:7700\"\n{more}");
            let config = Config::from_text("x", &text).unwrap();
            let rejected = reject_insecure_listener(&config, false);
            assert_eq!(rejected.is_ok(), is_good, "{text}");
            assert!(reject_insecure_listener(&config, true).is_ok(), "{text}");
        }
    }
}
