//! Checks a Pulsar topic's expiry, backlog and retention policies for risks to the change log.
//!
//! A change log must keep the entries that a consumer has not received. Brokers can be configured
//! to delete entries regardless of consumers, for the whole installation, a namespace or a topic. A
//! lagging consumer then gets a gap.

use std::time::Duration;

/// The effective policies of a topic, at whichever level they were set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TopicPolicy {
    /// The time after which unacknowledged messages are deleted.
    pub expires_after: Option<Duration>,
    /// Whether entries are deleted when the consumer backlog is too large.
    pub evicts: bool,
    /// Whether entries that all consumers have acknowledged are retained for some time.
    pub retains: bool,
}

/// A risk that a topic policy poses to the change log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicRisk {
    /// A consumer that is offline for longer than this loses changes.
    Expiry(Duration),
    /// A consumer with a large lag loses changes.
    Eviction,
    /// A new consumer cannot read changes that all existing consumers have acknowledged.
    NoRetention,
}

impl TopicRisk {
    /// Returns whether an existing consumer can lose changes.
    #[must_use]
    pub const fn can_lose_changes(self) -> bool {
        match self {
            Self::Expiry(_) | Self::Eviction => true,
            Self::NoRetention => false,
        }
    }
}

impl TopicPolicy {
    /// Returns the risks of storing a change log in this topic, most severe first.
    pub fn risks(&self) -> impl Iterator<Item = TopicRisk> {
        let expiry = self.expires_after.map(TopicRisk::Expiry);
        let eviction = self.evicts.then_some(TopicRisk::Eviction);
        let retention = (!self.retains).then_some(TopicRisk::NoRetention);
        [expiry, eviction, retention].into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policies_that_remove_unread_entries_are_reported_as_data_loss_risks() {
        let hour = Duration::from_secs(3_600);
        let policy = TopicPolicy {
            expires_after: Some(hour),
            evicts: true,
            retains: false,
        };
        let risks: Vec<_> = policy.risks().collect();
        let all = [
            TopicRisk::Expiry(hour),
            TopicRisk::Eviction,
            TopicRisk::NoRetention,
        ];
        assert_eq!(risks, all);
        assert_eq!(
            risks.iter().filter(|risk| risk.can_lose_changes()).count(),
            2
        );
        let retaining = TopicPolicy {
            retains: true,
            ..TopicPolicy::default()
        };
        assert_eq!(retaining.risks().count(), 0);
    }
}
