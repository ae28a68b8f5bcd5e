//! Flags that limit the WAL retained for a source, shared by the commands that define a source.

use clap::{Args, ValueEnum};
use pgcapture_config::units::{Percent, Size};
use pgcapture_engine::slot::wal_guard::WalPolicy;
use pgcapture_proto::admin::v1::WalGuard;

/// Limits on retained WAL.
#[derive(Args, Clone, Copy, Debug)]
pub(super) struct WalArgs {
    /// Maximum WAL that PostgreSQL may retain for the slot, such as 20GiB, or 0B for no limit
    /// (default: the node's `[agent] wal_guard` setting).
    #[arg(long, value_name = "SIZE")]
    wal_budget: Option<Size>,
    /// Percentage of the WAL budget at which to warn, such as 50%.
    #[arg(long, value_name = "PERCENT")]
    wal_alert: Option<Percent>,
    /// Action to take when the WAL budget is reached.
    #[arg(long, value_enum, value_name = "POLICY")]
    wal_policy: Option<PolicyArg>,
}

/// Action to take when a source reaches its WAL budget.
#[derive(Clone, Copy, Debug, ValueEnum)]
enum PolicyArg {
    /// Only raise an alert; the source's disk may fill up.
    #[value(name = "alert", alias = "warn")]
    Alert,
    /// In a cluster, advance the slot up to the end of the owner's change log. If the owner is then
    /// lost, consumers that have not read those changes get a gap. On a single node, this is the
    /// same as alert.
    #[value(name = "spill")]
    Spill,
    /// Release the retained WAL and declare a gap; the source halts until an operator accepts the
    /// gap.
    #[value(name = "drop_with_gap", alias = "drop-with-gap")]
    DropWithGap,
}

impl From<PolicyArg> for WalPolicy {
    fn from(policy: PolicyArg) -> Self {
        match policy {
            PolicyArg::Alert => Self::Alert,
            PolicyArg::Spill => Self::Spill,
            PolicyArg::DropWithGap => Self::DropWithGap,
        }
    }
}

impl WalArgs {
    /// Returns the WAL limits from the flags, or `None` if no flag was given.
    pub(super) fn guard(&self) -> Option<WalGuard> {
        let policy = self.wal_policy.map(WalPolicy::from);
        let guard = WalGuard {
            limit_bytes: self.wal_budget.map(|size| size.0),
            alert_percent: self.wal_alert.map(|alert| u32::from(alert.0)),
            policy: policy.map_or("", WalPolicy::as_str).to_owned(),
        };
        (guard != WalGuard::default()).then_some(guard)
    }
}
