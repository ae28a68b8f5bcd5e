//! Configuration of the limit on retained WAL: `wal_guard = { limit, alert, policy }`.
//!
//! Under `[agent]` it applies to every source of the node. Under `[source.NAME]` it applies to that
//! source. Each key falls back independently: from the source to the node to [`DEFAULT_GUARD`].

use pgcapture_engine::slot::wal_guard::{WalGuard, WalGuardOptions, WalPolicy};
use schemars::JsonSchema;
use serde::Serialize;

use super::{
    document::Value,
    reader::{FromValue, Reader},
};
use crate::units::{Percent, Size};

/// The default only raises an alert, at half of the limit. The limit is the space that a small disk can spare.
const DEFAULT_GUARD: WalGuard = WalGuard {
    limit_bytes: 8 << 30,
    alert_percent: 50,
    policy: WalPolicy::Alert,
};

/// Minimum similarity for suggesting a policy in place of a misspelled one.
const SIMILARITY_MIN: f64 = 0.6;

/// Limit on the WAL that a source retains for its replication slot.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, JsonSchema)]
pub struct WalGuardSection {
    /// Maximum retained WAL, where `0B` means no limit; default: `8GiB`.
    pub limit: Option<Size>,
    /// Percentage of the limit at which an alert is raised; default: `50%`.
    pub alert: Option<Percent>,
    /// Action when the limit is reached: `alert` (default), `spill` or `drop_with_gap`.
    #[serde(serialize_with = "word")]
    #[schemars(with = "Option<String>")]
    pub policy: Option<WalPolicy>,
}

impl WalGuardSection {
    /// Reads the `wal_guard` keys under `section`.
    pub(super) fn take(reader: &mut Reader, section: &str) -> Self {
        let key = |key: &str| format!("{section}.wal_guard.{key}");
        Self {
            limit: reader.find(&key("limit")),
            alert: reader.find(&key("alert")),
            policy: reader.find(&key("policy")),
        }
    }

    /// Returns the explicitly configured values, without defaults.
    #[must_use]
    pub fn spec(&self) -> WalGuardOptions {
        WalGuardOptions {
            limit_bytes: self.limit.map(|limit| limit.0),
            alert_percent: self.alert.map(|alert| alert.0),
            policy: self.policy,
        }
    }

    /// Returns the node-wide guard, with built-in defaults for unset keys. A limit of 0 means no
    /// limit.
    #[must_use]
    pub fn with_defaults(&self) -> WalGuard {
        let spec = self.spec();
        WalGuard {
            limit_bytes: spec.limit_bytes.unwrap_or(DEFAULT_GUARD.limit_bytes),
            alert_percent: spec.alert_percent.unwrap_or(DEFAULT_GUARD.alert_percent),
            policy: spec.policy.unwrap_or(DEFAULT_GUARD.policy),
        }
    }
}

impl FromValue for Percent {
    const EXPECTED: &'static str = "a percentage such as \"50%\"";
    fn from_value(value: &Value) -> Option<Self> {
        value.text()?.parse().ok()
    }
}

impl FromValue for WalPolicy {
    const EXPECTED: &'static str = "one of \"alert\", \"spill\", \"drop_with_gap\"";
    fn from_value(value: &Value) -> Option<Self> {
        value.text()?.parse().ok()
    }
    fn suggest(value: &Value) -> Option<String> {
        nearest_policy(value.text()?).map(|policy| format!("did you mean \"{policy}\"?"))
    }
}

/// Returns the policy name most similar to `text`, if any is close enough.
pub fn nearest_policy(text: &str) -> Option<&'static str> {
    let likeness = |policy: WalPolicy| {
        let word = policy.as_str();
        (strsim::jaro_winkler(text, word), word)
    };
    WalPolicy::ALL
        .into_iter()
        .map(likeness)
        .filter(|(score, _)| *score >= SIMILARITY_MIN)
        .max_by(|(a, _), (b, _)| a.total_cmp(b))
        .map(|(_, word)| word)
}

#[expect(clippy::ref_option, reason = "the signature that serde asks for")]
fn word<S: serde::Serializer>(
    policy: &Option<WalPolicy>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match policy {
        Some(policy) => serializer.serialize_str(policy.as_str()),
        None => serializer.serialize_none(),
    }
}
