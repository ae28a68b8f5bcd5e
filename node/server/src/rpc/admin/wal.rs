//! Converts the retained WAL limit between the admin API and the node's internal types.

use pgcapture_actors::agent::AgentStatus;
use pgcapture_config::{
    config::{WalGuardSection, nearest_policy},
    units::{Percent, Size},
};
use pgcapture_engine::slot::wal_guard::{self, WalGuardOptions};
use pgcapture_proto::admin::v1::{WalGuard, WalOutlook};

use crate::sources::SourceError;

/// Parses the WAL limits of a request.
pub(super) fn section(wanted: WalGuard) -> Result<WalGuardSection, SourceError> {
    let alert = match wanted.alert_percent {
        None => None,
        Some(percent) => {
            let parsed = format!("{percent}%").parse::<Percent>();
            Some(parsed.map_err(SourceError::invalid)?)
        }
    };
    let policy = match wanted.policy.as_str() {
        "" => None,
        text => Some(text.parse().map_err(|error: wal_guard::UnknownPolicy| {
            let meant = nearest_policy(text);
            let meant = meant.map(|word| format!("; did you mean \"{word}\"?"));
            SourceError::invalid(format!("{error}{}", meant.unwrap_or_default()))
        })?),
    };
    Ok(WalGuardSection {
        limit: wanted.limit_bytes.map(Size),
        alert,
        policy,
    })
}

/// Converts a source's own WAL limits to their API form. Returns `None` if none are set.
pub(super) fn guard(spec: &WalGuardOptions) -> Option<WalGuard> {
    let policy = spec.policy.map_or("", wal_guard::WalPolicy::as_str);
    (*spec != WalGuardOptions::default()).then(|| WalGuard {
        limit_bytes: spec.limit_bytes,
        alert_percent: spec.alert_percent.map(u32::from),
        policy: policy.to_owned(),
    })
}

/// Reports retained WAL relative to its limit.
pub(super) fn outlook(
    guard: Option<wal_guard::WalGuard>,
    agent: &AgentStatus,
) -> Option<WalOutlook> {
    let (guard, forecast) = (guard?, agent.wal_forecast);
    Some(WalOutlook {
        level: forecast.level.as_str().to_owned(),
        limit_bytes: forecast.limit_bytes,
        seconds_to_limit: forecast.seconds_to_limit,
        alert_percent: u32::from(guard.alert_percent),
        policy: guard.policy.as_str().to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wal_guard_options_round_trip_through_protobuf() {
        let explicit = WalGuard {
            limit_bytes: Some(20 << 30),
            alert_percent: Some(40),
            policy: "spill".to_owned(),
        };
        let spec = section(explicit.clone()).unwrap().spec();
        assert_eq!(guard(&spec), Some(explicit));
        assert_eq!(guard(&WalGuardOptions::default()), None);
    }

    #[test]
    fn an_invalid_policy_or_percentage_is_rejected_with_a_hint() {
        let policy = |policy: &str| WalGuard {
            policy: policy.to_owned(),
            ..WalGuard::default()
        };
        let rejected = section(policy("spil")).unwrap_err();
        assert_eq!(rejected.error_code().code, "PGC-N12");
        let text = rejected.to_string();
        assert!(text.ends_with("did you mean \"spill\"?"), "{text}");
        let alert = WalGuard {
            alert_percent: Some(0),
            ..WalGuard::default()
        };
        assert!(section(alert).is_err());
    }
}
