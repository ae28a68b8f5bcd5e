//! Runs every scenario against one real broker. Each scenario has its own topic prefix.

mod access;
mod exactly_once;
mod fixture;
mod limits;
mod topics;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use pgcapture_harness::targets::kafka::Kafka;

/// The scenarios mostly wait for the broker.
const CONCURRENT_SCENARIOS: usize = 4;

#[tokio::test]
async fn the_sink_writes_to_a_real_broker() {
    if !Kafka::available().unwrap() {
        return;
    }
    let mut broker = Kafka::start().await.unwrap();
    let kafka = &broker;
    let scenarios = [
        exactly_once::a_reopened_sink_continues_and_fences_its_predecessor(kafka).boxed_local(),
        exactly_once::a_second_sink_needs_a_takeover(kafka).boxed_local(),
        exactly_once::a_dropped_write_commits_nothing(kafka).boxed_local(),
        exactly_once::a_commit_does_not_wait_for_the_linger(kafka).boxed_local(),
        topics::partitions_are_those_of_the_java_client(kafka).boxed_local(),
        topics::deletes_and_key_changes_are_written_as_by_debezium(kafka).boxed_local(),
        topics::a_truncate_reaches_every_partition(kafka).boxed_local(),
        topics::a_compacted_topic_gets_no_record_without_a_key(kafka).boxed_local(),
        topics::two_tables_cannot_share_a_topic(kafka).boxed_local(),
        topics::a_deleted_topic_needs_a_resync(kafka).boxed_local(),
        topics::a_topic_that_was_created_again_needs_a_resync(kafka).boxed_local(),
        topics::a_resync_deletes_the_keys_that_it_has_not_written(kafka).boxed_local(),
        topics::a_resync_keeps_a_row_whose_key_schema_has_changed(kafka).boxed_local(),
        limits::a_missing_topic_is_named(kafka).boxed_local(),
        limits::an_oversized_row_is_rejected_with_its_whole_batch(kafka).boxed_local(),
        limits::unreadable_topic_settings_are_learned_from_refusals(kafka).boxed_local(),
        access::the_right_credentials_work(kafka).boxed_local(),
        access::wrong_credentials_are_reported_with_their_cause(kafka).boxed_local(),
        access::a_missing_acl_is_reported_with_its_resource(kafka).boxed_local(),
    ];
    let running = stream::iter(scenarios).for_each_concurrent(CONCURRENT_SCENARIOS, |it| it);
    running.await;
    exactly_once::a_killed_broker_loses_and_repeats_nothing(&mut broker).await;
}
