//! Decides which dump sources a sink may read.

use super::settings::CONSUMER_PREFIX;

/// Removes the dump sources that may differ from their source if `consumer` is a sink, unless no other one remains.
///
/// A resync removes every row that its dump lacks, so it would repeat a replica's differences in the target.
pub fn retain_exact<T>(consumer: &str, sources: &mut Vec<T>, may_differ: impl Fn(&T) -> bool) {
    if consumer.starts_with(CONSUMER_PREFIX) && !sources.iter().all(&may_differ) {
        sources.retain(|it| !may_differ(it));
    }
}

/// Returns whether a dump for `consumer` may be planned only while the source can be queried. Only the source can show
/// that a dump will be complete, and a sink would otherwise consider its target repaired.
#[must_use]
pub fn needs_source(consumer: &str) -> bool {
    consumer.starts_with(CONSUMER_PREFIX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_sink_with_another_dump_source_avoids_a_replica_that_may_differ() {
        let chosen = |consumer: &str, names: &[&'static str]| {
            let mut names = names.to_vec();
            retain_exact(consumer, &mut names, |it| *it == "partial");
            names
        };
        let both = ["partial", "standby"];
        assert_eq!(chosen("sink.olap", &both), ["standby"]);
        assert_eq!(chosen("sink.olap", &["partial"]), ["partial"]);
        assert_eq!(chosen("search", &both), both);
    }
}
