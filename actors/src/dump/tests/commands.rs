//! Tests for operator commands on dumps, and for their rejections.

use pgcapture_engine::codes::dump_source;

use super::*;

async fn rejection_code(node: &Node, request: DumpRequest) -> &'static str {
    let rejected = node.dumps.create(request).await.unwrap_err();
    rejected.error_code.code
}

#[tokio::test(start_paused = true)]
async fn the_rate_limit_applies_within_a_range() {
    on_local_set(async {
        let node = Node::start(8, &["r1"]).await;
        let options = DumpOptions {
            rate_bytes_per_second: Some(100),
            ..DumpOptions::default()
        };
        node.dumps.create(request(options)).await.unwrap();
        let ticket = node.pull().await;
        // Eight rows of three bytes.
        let mut reading = std::pin::pin!(node.read(&ticket));
        let early = tokio::time::timeout(Duration::from_millis(235), &mut reading).await;
        assert!(early.is_err());
        assert_eq!(reading.await.unwrap(), 8);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_range_that_was_read_is_followed_by_the_next_before_its_rows_are_acknowledged() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let options = DumpOptions {
            parallel: 1,
            ..small()
        };
        let id = node.dumps.create(request(options)).await.unwrap();
        let first = node.pull().await;
        assert_eq!(node.dumps.pull(&shop()).await.unwrap(), None);
        let row_count = node.read(&first).await.unwrap();
        let second = node.pull().await;
        assert_ne!(second.extent, first.extent);
        assert_eq!(node.dumps.pull(&shop()).await.unwrap(), None);
        node.finish(first, row_count).await.unwrap();
        node.dumps.give_up(second, GiveUpReason::Disconnected).await;
        assert_eq!(
            node.serve(id).await.len(),
            3,
            "two page ranges and the sweep"
        );
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn an_invalid_dump_request_is_rejected_with_its_code() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let with = |change: fn(&mut DumpRequest)| {
            let mut request = request(small());
            change(&mut request);
            request
        };
        for (request, code) in [
            (
                with(|request| request.subscription.stream = "nope".to_owned()),
                "PGC-E14",
            ),
            (
                with(|request| request.tables[0].pages = vec![PageRange { first: 9, last: 3 }]),
                "PGC-E02",
            ),
            (
                with(|request| {
                    let (first, last) = (24, 30);
                    request.tables[0].pages = vec![PageRange { first, last }];
                }),
                "PGC-E03",
            ),
            (with(|request| request.options.parallel = 0), "PGC-E07"),
            (
                with(|request| request.tables[0].pattern = "public.x*".to_owned()),
                "PGC-E07",
            ),
            (with(|request| request.tables.clear()), "PGC-E07"),
        ] {
            assert_eq!(rejection_code(&node, request).await, code);
        }
        let missing = DumpError {
            error_code: &dump_source::TABLE_MISSING,
            message: "table public.nope does not exist".to_owned(),
            retry_policy: RangeRetryPolicy::Fail,
        };
        node.script.problems.lock().unwrap().push(missing);
        assert_eq!(rejection_code(&node, request(small())).await, "PGC-E25");
        assert!(node.consensus.state().borrow().dumps.is_empty());

        let bare = Node::start(24, &[]).await;
        assert_eq!(rejection_code(&bare, request(small())).await, "PGC-E01");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn another_replica_is_tried_when_one_is_unreachable() {
    on_local_set(async {
        let node = Node::start(24, &["r1", "r2"]).await;
        let unreachable = || DumpError {
            error_code: &dump_source::REPLICA_UNREACHABLE,
            message: "no route".to_owned(),
            retry_policy: RangeRetryPolicy::Retry,
        };
        let add = |name: &str| {
            let name = name.to_owned();
            node.script
                .lookup_errors
                .lock()
                .unwrap()
                .insert(name, unreachable());
        };
        add("r1");
        node.create().await;
        add("r2");
        let error = node.dumps.create(request(small())).await.unwrap_err();
        assert_eq!(error.error_code.code, "PGC-E20");
        assert_eq!(error.message, "replica \"r2\": no route");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn two_dumps_of_one_table_or_a_busy_uri_are_refused() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let first = node.create().await;
        assert_eq!(rejection_code(&node, request(small())).await, "PGC-E04");
        let ranges = [ScheduledRange {
            table: script::orders_name(),
            pages: PageRange { first: 0, last: 9 },
        }];
        let busy = node.dumps.schedule("shop", &shop(), &ranges).await;
        assert_eq!(busy.unwrap_err().error_code.code, "PGC-E04");
        assert_eq!(node.dumps.stop(&shop()).await.unwrap(), 1);
        assert_eq!(node.dumps.stop(&shop()).await.unwrap(), 0);
        assert_eq!(node.state_of(first), DumpState::Cancelled);
        let second = node.dumps.schedule("shop", &shop(), &ranges).await.unwrap();
        assert_eq!(node.serve(second).await, [pages(0, 9)]);
        assert_eq!(node.dumps.list().await.unwrap().len(), 2);
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_dump_is_paused_resumed_cancelled_and_removed() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let id = node.create().await;
        let running = node.pull().await;
        node.dumps.act(id, DumpAction::Pause).await.unwrap();
        assert_eq!(node.dumps.pull(&shop()).await.unwrap(), None);
        node.finish(running, 8).await.unwrap();
        node.dumps.act(id, DumpAction::Resume).await.unwrap();
        let running = node.pull().await;
        let early = node.dumps.remove(id).await.unwrap_err();
        assert_eq!(early.error_code.code, "PGC-E06");
        node.dumps.act(id, DumpAction::Cancel).await.unwrap();
        node.finish(running, 8).await.unwrap();
        assert_eq!(
            node.dump(id).tables[0].row_count,
            16,
            "a range in flight at cancellation must be counted"
        );
        let late = node.dumps.act(id, DumpAction::Resume).await.unwrap_err();
        assert_eq!(late.error_code.code, "PGC-E06");
        node.dumps.remove(id).await.unwrap();
        for error in [
            node.dumps.status(id).await.unwrap_err(),
            node.dumps.watch(id).await.unwrap_err(),
            node.dumps.act(id, DumpAction::Pause).await.unwrap_err(),
        ] {
            assert_eq!(error.error_code.code, "PGC-E05");
        }
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_cool_down_is_kept_and_survives_a_restart() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let minute = Duration::from_mins(1);
        node.create().await;
        node.dumps.set_cool_down(&shop(), minute).await.unwrap();
        let node = node.kill().await;
        let first = node.pull().await;
        node.finish(first, 8).await.unwrap();
        let ended = tokio::time::Instant::now();
        node.pull().await;
        assert!(ended.elapsed() >= minute, "{:?}", ended.elapsed());
        let long = Duration::from_hours(48);
        let error = node.dumps.set_cool_down(&shop(), long).await.unwrap_err();
        assert_eq!(error.error_code.code, "PGC-E07");
    })
    .await;
}

#[tokio::test(start_paused = true)]
async fn a_drain_waits_for_ranges_to_be_recorded_and_assigns_no_more() {
    on_local_set(async {
        let node = Node::start(24, &["r1"]).await;
        let id = node.create().await;
        let (first, second) = (node.pull().await, node.pull().await);
        let finishing = [node.finish(first, 8), node.finish(second, 8)];
        let [first, second] = finishing;
        let (first, second, ()) = tokio::join!(first, second, node.dumps.drain());
        first.unwrap();
        second.unwrap();
        assert_eq!(node.dump(id).tables[0].row_count, 16);
        assert!(!matches!(node.dumps.pull(&shop()).await, Ok(Some(_))));
        node.dumps.drain().await;
    })
    .await;
}
