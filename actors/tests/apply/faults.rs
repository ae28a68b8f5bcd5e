//! Tests that each change is applied exactly once when a session, an applier or a server fails.

use pgcapture_actors::apply::{Applier, ApplyState};
use pgcapture_harness::Stop;

use super::pair::{LOG, Pair, wait_for};
use crate::support::{
    runtime::on_node_runtime,
    server::Sql as _,
    wait::{watch_for, with_timeout},
};

/// `seen` has no key, so a change that is applied twice leaves a duplicate row.
const TABLES: &str = "CREATE TABLE account (id int PRIMARY KEY, balance bigint, note text); \
     CREATE TABLE seen (id int, at bigint)";

/// Ten banking transactions that update balances, open accounts and close accounts.
const WORK: &str = "DO $$ DECLARE n bigint; BEGIN FOR i IN 1..10 LOOP \
     SELECT count(*) INTO n FROM seen; \
     UPDATE account SET balance = balance + n, note = n WHERE id % 7 = n % 7; \
     INSERT INTO account SELECT 1000 + n, 0 ON CONFLICT DO NOTHING; \
     DELETE FROM account WHERE id = 1000 + n - 40; \
     INSERT INTO seen SELECT s, n FROM generate_series(1, 3 + n % 5) s; COMMIT; END LOOP; END $$";

async fn bank() -> Pair {
    let mut pair = Pair::new(TABLES).await;
    pair.run("INSERT INTO account SELECT i, 0 FROM generate_series(1, 50) i")
        .await;
    pair
}

async fn assert_equal(mut pair: Pair, applier: &Applier) {
    pair.applied(applier).await;
    pair.assert_same("SELECT * FROM account").await;
    pair.assert_same("SELECT * FROM seen").await;
}

#[test]
fn repeatedly_terminated_sessions_lose_and_duplicate_nothing() {
    on_node_runtime(async {
        let mut pair = bank().await;
        let mut options = pair.options();
        options.transactions_max = 3;
        let applier = Applier::start(options);
        let end = format!(
            "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'pgcapture applier {LOG}'"
        );

        for _ in 0..15 {
            let applied = applier.status().borrow().applied;
            pair.run(WORK).await;
            watch_for(applier.status(), |status| status.applied > applied).await;
            // The session is terminated while the applier works on these transactions.
            pair.run(WORK).await;
            let ended = async {
                // There is no session until the applier has reconnected after the previous
                // termination.
                while pair.target.run(&end).await.is_empty() {}
            };
            with_timeout("a session to end", ended).await;
        }
        assert_equal(pair, &applier).await;
    });
}

#[test]
fn a_dropped_and_restarted_applier_resumes() {
    on_node_runtime(async {
        let mut pair = bank().await;
        let mut applier = pair.apply();
        for _ in 0..20 {
            pair.run(WORK).await;
            let applied = applier.status().borrow().applied;
            // Drop the applier at an arbitrary point. Its successor finds the old session still
            // exiting.
            drop(applier);
            applier = pair.apply();

            watch_for(applier.status(), |status| status.applied >= applied).await;
        }
        assert_equal(pair, &applier).await;
    });
}

#[test]
fn apply_resumes_after_a_server_crash() {
    on_node_runtime(async {
        let mut pair = bank().await;
        let applier = pair.apply();
        for _ in 0..3 {
            pair.run(WORK).await;
            pair.harness.server.restart(Stop::Immediate).await.unwrap();
            pair.reconnect().await;
        }
        pair.run(WORK).await;

        pair.applied(&applier).await;
        watch_for(applier.status(), |status| status.durable == status.applied).await;
        assert_equal(pair, &applier).await;
    });
}

#[test]
fn a_second_applier_waits_and_reports_the_lock_holder() {
    on_node_runtime(async {
        let mut pair = bank().await;
        let first = pair.apply();
        pair.applied(&first).await;
        let second = pair.apply();
        let status = wait_for(&second, ApplyState::Retrying).await;
        let diagnostic = status.diagnostic.unwrap();
        assert_eq!(diagnostic.code, "PGC-A01");
        assert!(
            diagnostic.text.contains("pgcapture applier shop"),
            "{diagnostic:?}"
        );
        drop(first);
        pair.run(WORK).await;
        assert_equal(pair, &second).await;
    });
}

#[test]
fn a_database_without_a_position_is_an_error() {
    on_node_runtime(async {
        let pair = bank().await;
        let mut options = pair.options();
        options.start = None;
        let mut applier = Applier::start(options);
        let ended = applier.join().await.unwrap().unwrap_err();
        assert_eq!(ended.error_code().code, "PGC-A02");
        let mut stopped = pair.apply();
        stopped.stop();
        stopped.join().await.unwrap().unwrap();
    });
}

#[test]
fn a_restore_under_a_running_applier_loses_nothing() {
    const BACKUP: &str = "CREATE TEMP TABLE b_account AS TABLE account; CREATE TEMP TABLE b_seen AS TABLE seen; \
         CREATE TEMP TABLE b_sources AS TABLE pgcapture.sources";
    const RESTORE: &str = "TRUNCATE account, seen, pgcapture.sources; INSERT INTO account TABLE b_account; \
         INSERT INTO seen TABLE b_seen; INSERT INTO pgcapture.sources TABLE b_sources";
    on_node_runtime(async {
        let mut pair = bank().await;
        let applier = pair.apply();
        pair.applied(&applier).await;
        pair.target.run(BACKUP).await;
        pair.run("INSERT INTO account VALUES (99, 0)").await;
        // The first change applies to the restored rows too, and the second one conflicts with them.
        for change in [
            "INSERT INTO seen VALUES (1, 1)",
            "UPDATE account SET balance = 1 WHERE id = 99",
        ] {
            pair.applied(&applier).await;
            pair.target.run(RESTORE).await;
            pair.run(change).await;
            pair.applied(&applier).await;
            pair.assert_same("SELECT * FROM account").await;
        }
        assert_equal(pair, &applier).await;
    });
}
