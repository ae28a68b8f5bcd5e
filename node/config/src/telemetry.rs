//! Logging setup. Logs always go to stderr, as text on a terminal and as JSON otherwise.
//!
//! stdout is reserved for data. `PGCAPTURE_LOG` takes a `tracing` filter, such as
//! `info,pgcapture_actors=debug`. Without it, our crates log at the level set by the flags and
//! libraries log only problems. openraft's warnings are suppressed because it repeats them while a
//! node is down; the node reports that once itself.

use std::io::{self, IsTerminal as _};

use tracing_subscriber::{EnvFilter, fmt::format::FmtSpan};

const FILTER_VARIABLE: &str = "PGCAPTURE_LOG";

/// Initializes logging. `level` applies to our own crates if `PGCAPTURE_LOG` is not set. Later
/// calls do nothing.
pub fn start(level: &str, is_plain: bool) {
    let filter = std::env::var(FILTER_VARIABLE)
        .ok()
        .and_then(|text| EnvFilter::try_new(text).ok())
        .unwrap_or_else(|| EnvFilter::new(default_filter(level)));
    let builder = tracing_subscriber::fmt()
        .with_env_filter(filter)
        .with_writer(io::stderr)
        .with_target(false)
        .with_span_events(FmtSpan::NONE);
    let is_terminal = io::stderr().is_terminal();
    let started = if is_terminal {
        builder.with_ansi(!is_plain).compact().try_init()
    } else {
        builder.json().flatten_event(true).try_init()
    };
    // An error only means that logging is already initialized.
    drop(started);
}

/// Builds the default filter. The `pgcapture` prefix matches all of our crates.
fn default_filter(level: &str) -> String {
    let others = if level == "error" { "error" } else { "warn" };
    format!("{others},openraft=error,pgcapture={level}")
}

#[cfg(test)]
mod tests {
    use tracing::{Level, enabled};
    use tracing_subscriber::layer::SubscriberExt as _;

    use super::*;

    fn with_level(level: &str, check: impl FnOnce()) {
        let subscriber = tracing_subscriber::registry().with(EnvFilter::new(default_filter(level)));
        tracing::subscriber::with_default(subscriber, check);
    }

    #[test]
    fn the_debug_level_applies_only_to_pgcapture_crates() {
        with_level("debug", || {
            assert!(enabled!(target: "pgcapture_actors::log", Level::DEBUG));
            assert!(enabled!(target: "pgcapture_node", Level::DEBUG));
            assert!(enabled!(target: "pgcapture_devtools::dev", Level::DEBUG));
            assert!(!enabled!(target: "h2::codec", Level::DEBUG));
            assert!(enabled!(target: "h2::codec", Level::WARN));
            assert!(!enabled!(target: "openraft::core", Level::WARN));
            assert!(enabled!(target: "openraft::core", Level::ERROR));
        });
        with_level("error", || {
            assert!(!enabled!(target: "pgcapture_node", Level::WARN));
            assert!(!enabled!(target: "h2::codec", Level::WARN));
        });
    }
}
