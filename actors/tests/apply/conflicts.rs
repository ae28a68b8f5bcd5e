//! Tests that apply conflicts are reported and handled according to the conflict policy.

use pgcapture_actors::apply::{Applier, ApplyError, ApplyState, OnConflict};

use super::pair::{Pair, wait_for};
use crate::support::{runtime::on_node_runtime, server::Sql as _};

const TABLES: &str = "CREATE TABLE a (id int PRIMARY KEY, v text, secret text)";

/// Returns a pair in which the source and the target each have rows that the other lacks.
async fn differing() -> Pair {
    let mut pair = Pair::new(TABLES).await;
    pair.run("INSERT INTO a SELECT i, 'v', 'hidden' FROM generate_series(1, 9) i")
        .await;
    let applier = pair.apply();
    pair.applied(&applier).await;
    drop(applier);
    let differ = "DELETE FROM a WHERE id IN (2, 3); INSERT INTO a VALUES (10, 'mine', 'hidden')";
    pair.target.run(differ).await;
    pair
}

#[test]
fn a_conflict_halts_before_its_transaction_and_names_the_row() {
    on_node_runtime(async {
        let mut pair = differing().await;
        pair.run("UPDATE a SET v = 'w' WHERE id = 1").await;
        pair.run("UPDATE a SET v = 'w' WHERE id IN (4, 2)").await;
        let mut applier = pair.apply();
        let status = wait_for(&applier, ApplyState::Halted).await;
        let Err(ApplyError::Conflict(conflict)) = applier.join().await.unwrap() else {
            panic!("{status:?}");
        };
        assert_eq!((&*conflict.table, &*conflict.key), ("public.a", "id=2"));
        let text = conflict.to_string();
        assert!(
            text.ends_with("the row does not exist") && !text.contains("hidden"),
            "{text}"
        );
        assert_eq!(status.diagnostic.unwrap().code, "PGC-A06");
        let rows = pair.target.run("SELECT id FROM a WHERE v = 'w'").await;
        assert_eq!(
            rows,
            [[Some("1".to_owned())]],
            "what comes before is applied, half of it is not"
        );
        // Applying resumes once the missing row exists.
        pair.target.run("INSERT INTO a VALUES (2), (3)").await;
        let applier = pair.apply();
        pair.applied(&applier).await;
        pair.assert_same("SELECT id FROM a WHERE v = 'w'").await;
    });
}

async fn with_policy(pair: &mut Pair, policy: OnConflict) -> Applier {
    pair.run(
        "UPDATE a SET v = 'w' WHERE id IN (2, 4); DELETE FROM a WHERE id = 3; INSERT INTO a VALUES (10, 'theirs', 's')",
    )
    .await;
    let mut options = pair.options();
    options.on_conflict = policy;
    Applier::start(options)
}

#[test]
fn conflicts_are_skipped_with_a_record() {
    on_node_runtime(async {
        let mut pair = differing().await;
        let applier = with_policy(&mut pair, OnConflict::Skip).await;
        let status = pair.applied(&applier).await;
        let reported: Vec<_> = status
            .conflicts
            .iter()
            .map(|it| (it.action, it.key.as_str()))
            .collect();
        assert_eq!(
            reported,
            [("UPDATE", "id=2"), ("DELETE", "id=3"), ("INSERT", "id=10")]
        );
        assert_eq!(status.conflict_count, 3);
        let rows = pair
            .target
            .column("SELECT v FROM a WHERE id IN (2, 4, 10) ORDER BY id")
            .await;
        assert_eq!(rows, ["w", "mine"]);
    });
}

#[test]
fn conflicts_are_overwritten_with_a_record() {
    on_node_runtime(async {
        let mut pair = differing().await;
        let applier = with_policy(&mut pair, OnConflict::Overwrite).await;
        assert_eq!(pair.applied(&applier).await.conflict_count, 3);
        pair.assert_same("SELECT * FROM a").await;
    });
}

#[test]
fn a_missing_table_and_a_missing_column_are_reported() {
    on_node_runtime(async {
        for (change, text) in [
            ("DROP TABLE a", "there is no such table"),
            ("ALTER TABLE a DROP v", "the table has no column \"v\""),
            (
                "ALTER TABLE a ADD CHECK (v <> 'v')",
                "violates check constraint \"a_v_check\"",
            ),
        ] {
            let mut pair = Pair::new(TABLES).await;
            pair.target.run(change).await;
            pair.run("INSERT INTO a VALUES (1, 'v', 'hidden')").await;
            let applier = pair.apply();
            let status = wait_for(&applier, ApplyState::Halted).await;
            let diagnostic = status.diagnostic.unwrap();
            assert!(diagnostic.text.contains(text), "{diagnostic:?}");
            assert!(!diagnostic.text.contains("hidden"), "{diagnostic:?}");
        }
    });
}
