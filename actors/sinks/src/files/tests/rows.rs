//! The documented query for a table's current rows, across changes of rows and schemas.

use std::{collections::HashSet, path::PathBuf, sync::Arc};

use pgcapture_engine::{
    dump::TableName,
    sink::{
        cells::Cell,
        event::{
            Body, Event,
            Operation::{Delete, Insert, Read, Update},
        },
        settings::Format,
        table::{Column, Exactness, Table},
    },
};
use pgcapture_harness::{Folder, Result, targets::lake::DuckDb};

use super::support::{lines, local, names};
use crate::{
    files::{Files, layout},
    sink::{Connector as _, Repairs},
    testing::{
        RecordedRepairs, batch, column, event, int8, key_change, name, orders, row, table, text,
    },
};

struct Lake {
    folder: Folder,
    format: Format,
}

impl Lake {
    fn new(format: Format) -> Result<Self> {
        let folder = Folder::new(None)?;
        Ok(Self { folder, format })
    }

    fn root(&self) -> PathBuf {
        self.folder.path().join("lake")
    }

    /// Writes a batch with a new instance of the sink. Returns the reasons of requested resyncs.
    async fn write(&self, events: impl IntoIterator<Item = Event>) -> Vec<String> {
        let repairs = Arc::new(RecordedRepairs::default());
        let files = Files::new(local(&self.root(), self.format, &[])).unwrap();
        let opened = files.open(Arc::clone(&repairs) as Arc<dyn Repairs>).await;
        opened.unwrap().sink.write(&batch(events)).await.unwrap();
        let requests = repairs.0.lock().unwrap();
        requests.iter().map(|(_, reason)| reason.clone()).collect()
    }

    async fn orders(&self, duckdb: &mut DuckDb, columns: &str) -> Result<Vec<String>> {
        let directory = self.root().join("public/orders");
        duckdb
            .current_rows(&directory, "id", columns)
            .await
            .map(lines)
    }
}

fn altered(table: &Table, change: impl FnOnce(&mut Table)) -> Arc<Table> {
    let mut table = table.clone();
    change(&mut table);
    Arc::new(table)
}

fn ddl(lsn: u64, table: &Arc<Table>) -> [Event; 1] {
    [event(lsn, Body::Schema(Arc::clone(table)))]
}

#[tokio::test]
async fn the_documented_query_returns_the_current_rows() -> Result<()> {
    if !DuckDb::available()? {
        return Ok(());
    }
    let duckdb = &mut DuckDb::start()?;
    changes_dumps_and_truncates(duckdb).await?;
    added_columns(duckdb).await?;
    renamed_and_retyped_columns(duckdb).await?;
    odd_column_names_and_a_compound_key(duckdb).await?;
    a_batch_of_several_pages(duckdb).await?;
    logical_messages(duckdb).await
}

async fn changes_dumps_and_truncates(duckdb: &mut DuckDb) -> Result<()> {
    let (lake, orders) = (Lake::new(Format::Parquet)?, orders());
    let change = |lsn, operation, id, note| row(lsn, &orders, operation, vec![int8(id), note]);
    let dump = (1..=5).map(|id| change(10, Read, id, text("dumped")));
    lake.write(dump.clone()).await;
    lake.write(dump).await;
    let changes = [
        change(11, Update, 1, text("toasted")),
        change(12, Update, 1, Cell::Absent),
        change(13, Update, 2, Cell::Null),
        change(14, Update, 2, Cell::Absent),
        change(15, Delete, 3, Cell::Absent),
    ];
    let moved = key_change(
        16,
        &orders,
        &[int8(4), Cell::Absent],
        &[int8(6), text("moved")],
    );
    assert_eq!(lake.write(changes.into_iter().chain(moved)).await, [""; 0]);
    let expected = ["1|toasted", "2|∅", "5|dumped", "6|moved"];
    assert_eq!(lake.orders(duckdb, "*").await?, expected);

    // The dump misses row 1, which is updated while it runs.
    let resync = [
        change(20, Read, 5, text("again")),
        change(21, Update, 1, Cell::Absent),
    ];
    lake.write(resync).await;
    lake.write([event(20, Body::DumpEnd(name("orders")))]).await;
    assert_eq!(lake.orders(duckdb, "*").await?, ["1|toasted", "5|again"]);

    lake.write([event(30, Body::Truncate(name("orders")))])
        .await;
    assert_eq!(lake.orders(duckdb, "*").await?, [""; 0]);
    lake.write([change(31, Insert, 7, text("toasted"))]).await;
    let moved = key_change(
        32,
        &orders,
        &[int8(7), Cell::Absent],
        &[int8(5), Cell::Absent],
    );
    assert!(lake.write(moved).await[0].contains("REPLICA IDENTITY FULL"));
    assert_eq!(lake.orders(duckdb, "*").await?, ["5|∅"]);

    // Without `union_by_name`, DuckDB requires the same columns in all files.
    let markers = format!(
        "SELECT _pgc_op, _pgc_version, _pgc_commit_time, note FROM '{}/public/orders/*.parquet' \
         WHERE id IS NULL ORDER BY 2",
        lake.root().display()
    );
    let expected = [
        "resync|000000000000001400000000|∅|∅",
        "truncate|000000000000001e00000001|2030-01-31 08:00:00+00|∅",
    ];
    assert_eq!(lines(duckdb.query(&markers).await?), expected);
    Ok(())
}

async fn added_columns(duckdb: &mut DuckDb) -> Result<()> {
    let (lake, first) = (Lake::new(Format::Parquet)?, orders());
    let inserts = (1..=2).map(|id| row(10, &first, Insert, vec![int8(id), text("a")]));
    lake.write(inserts).await;
    let size = |number, value: Option<&str>| Column {
        existing_rows_value: value.map(str::to_owned),
        ..column("size", number, 20)
    };
    let second = altered(&first, |it| it.columns.push(size(3, Some("7"))));
    assert_eq!(lake.write(ddl(11, &second)).await, [""; 0]);
    assert_eq!(lake.orders(duckdb, "*").await?, ["1|a|7", "2|a|7"]);

    let update = row(12, &second, Update, vec![int8(2), Cell::Absent, Cell::Null]);
    lake.write([update]).await;
    assert_eq!(lake.orders(duckdb, "*").await?, ["1|a|7", "2|a|∅"]);

    // The column is dropped and added again, and only a row shows that.
    let third = altered(&first, |it| it.columns.push(size(4, None)));
    let update = row(13, &third, Update, vec![int8(2), text("b"), int8(9)]);
    assert_eq!(lake.write([update]).await, [""; 0]);
    assert_eq!(lake.orders(duckdb, "*").await?, ["1|a|∅", "2|b|9"]);
    Ok(())
}

async fn renamed_and_retyped_columns(duckdb: &mut DuckDb) -> Result<()> {
    let lake = Lake::new(Format::Parquet)?;
    let first = altered(&orders(), |it| it.columns.push(column("size", 3, 20)));
    lake.write([row(10, &first, Insert, vec![int8(1), text("a"), int8(5)])])
        .await;
    let second = altered(&first, |it| {
        it.columns[1].name = "remark".to_owned();
        it.columns[2] = column("size", 3, 25);
    });
    assert_eq!(lake.write(ddl(11, &second)).await.len(), 1);
    let dumped = row(12, &second, Read, vec![int8(1), text("a"), text("five")]);
    assert_eq!(lake.write([dumped]).await, [""; 0]);
    lake.write([event(12, Body::DumpEnd(name("orders")))]).await;
    assert_eq!(lake.orders(duckdb, "id, remark, size").await?, ["1|a|five"]);

    // DuckDB reads both spellings under the first one.
    let third = altered(&second, |it| it.columns[1].name = "Remark".to_owned());
    let update = row(13, &third, Update, vec![int8(1), Cell::Absent, text("six")]);
    assert_eq!(lake.write([update]).await.len(), 1);
    assert_eq!(lake.orders(duckdb, "id, remark, size").await?, ["1|a|six"]);
    Ok(())
}

async fn odd_column_names_and_a_compound_key(duckdb: &mut DuckDb) -> Result<()> {
    let lake = Lake::new(Format::Parquet)?;
    let names = ["a", "b", "_PGC_op", "x", "X", "_pgc_2_X", "é \"q\".'"];
    let columns = names.iter().zip(1..).map(|(name, at)| column(name, at, 20));
    let odd = altered(&table("odd", columns.collect()), |it| it.key = vec![0, 1]);
    let mut unchanged = vec![Cell::Absent; 7];
    unchanged[..4].clone_from_slice(&[1, 2, 30, 40].map(int8));
    lake.write([
        row(1, &odd, Insert, (1..=7).map(int8).collect()),
        row(2, &odd, Insert, vec![int8(1); 7]),
        row(3, &odd, Update, unchanged),
    ])
    .await;
    let columns = r#"a, b, _pgc_1__PGC_op, x, _pgc_2_X, _pgc_1__pgc_2_X, "é ""q"".'""#;
    let directory = lake.root().join("public/odd");
    let rows = duckdb.current_rows(&directory, "a, b", columns).await?;
    assert_eq!(lines(rows), ["1|1|1|1|1|1|1", "1|2|30|40|5|6|7"]);
    Ok(())
}

async fn a_batch_of_several_pages(duckdb: &mut DuckDb) -> Result<()> {
    let (lake, orders) = (Lake::new(Format::Parquet)?, orders());
    let inserts = (1..=30_000).map(|id| (Insert, id, text(&format!("{id:050}"))));
    let updates = (1..=30_000).step_by(3).map(|id| (Update, id, Cell::Absent));
    let changes = inserts.chain(updates).zip(1..);
    let rows = changes
        .map(|((operation, id, note), lsn)| row(lsn, &orders, operation, vec![int8(id), note]));
    lake.write(rows).await;
    let query = DuckDb::current_rows_query(&lake.root().join("public/orders"), "id")?;
    let query = format!("SELECT count(*), count_if(note::BIGINT = id) FROM ({query})");
    assert_eq!(lines(duckdb.query(&query).await?), ["30000|30000"]);
    Ok(())
}

async fn logical_messages(duckdb: &mut DuckDb) -> Result<()> {
    let lake = Lake::new(Format::Parquet)?;
    let (prefix, content) = ("outbox".to_owned(), vec![0xFF, b'a'].into());
    let insert = row(1, &orders(), Insert, vec![int8(1), text("a")]);
    lake.write([insert, event(2, Body::Message { prefix, content })])
        .await;
    let glob = lake.root().join("_messages/*.parquet");
    let query = format!("SELECT _pgc_op, prefix, content FROM '{}'", glob.display());
    assert_eq!(
        lines(duckdb.query(&query).await?),
        ["message|outbox|\\xFFa"]
    );
    assert_eq!(lake.orders(duckdb, "*").await?, ["1|a"]);
    Ok(())
}

#[tokio::test]
async fn only_changes_that_invalidate_earlier_files_request_a_resync() -> Result<()> {
    fn add(table: &mut Table, change: impl FnOnce(&mut Column)) {
        table.columns.push(column("added", 3, 1082));
        change(&mut table.columns[2]);
    }
    type Change = fn(&mut Table);
    let cases: [(Change, &str); 17] = [
        (|_| {}, ""),
        (|it| it.columns.truncate(1), ""),
        (|it| it.columns[1].type_oid = 1043, ""),
        (|it| it.columns[1].number = 0, ""),
        (
            |it| (it.exactness, it.columns[1].name) = (Exactness::Key, "x".into()),
            "",
        ),
        (|it| it.columns[1].name = "x".into(), "renamed"),
        (|it| it.columns[1] = column("note", 2, 23), "new type"),
        (
            |it| (it.exactness, it.columns[1].number) = (Exactness::Columns, 3),
            "added again",
        ),
        (|it| it.key = vec![1], "new key"),
        (|it| it.oid += 1, "took its name"),
        (
            |it| (it.incarnation, it.columns[1].number) = (1, 3),
            "another database",
        ),
        (
            |it| (it.incarnation, it.exactness) = (1, Exactness::Columns),
            "",
        ),
        (|it| (it.incarnation, it.name) = (1, name("same_oid")), ""),
        (
            |it| (it.incarnation, it.name, it.is_renamed) = (1, name("other"), true),
            "table was renamed",
        ),
        (|it| it.name = name("other"), "table was renamed"),
        (
            |it| add(it, |it| it.default_expression = Some("f()".into())),
            "default",
        ),
        (
            |it| add(it, |it| it.existing_rows_value = Some("infinity".into())),
            "string_columns",
        ),
    ];
    for (change, expected) in cases {
        let lake = Lake::new(Format::Parquet)?;
        assert_eq!(lake.write(ddl(1, &orders())).await, [""; 0]);
        let table = altered(&orders(), change);
        let reasons = lake.write(ddl(2, &table)).await.concat();
        assert_eq!(reasons.is_empty(), expected.is_empty(), "{reasons}");
        assert!(reasons.contains(expected), "{reasons}");
        assert_eq!(lake.write(ddl(3, &table)).await, [""; 0]);
    }
    Ok(())
}

#[tokio::test]
async fn a_rename_is_noticed_after_an_update_that_omits_the_column() -> Result<()> {
    let lake = Lake::new(Format::Parquet)?;
    lake.write(ddl(1, &orders())).await;
    // The catalog already has the new name, so the column's type and number are unknown.
    let lagging = altered(&orders(), |it| {
        (it.exactness, it.columns[1]) = (Exactness::Columns, column("note", 0, 0));
    });
    let update = row(2, &lagging, Update, vec![int8(1), Cell::Absent]);
    assert_eq!(lake.write([update]).await, [""; 0]);
    let renamed = altered(&orders(), |it| it.columns[1].name = "remark".to_owned());
    let reasons = lake.write(ddl(3, &renamed)).await.concat();
    assert!(reasons.contains("renamed"), "{reasons}");
    Ok(())
}

#[tokio::test]
async fn a_dump_after_a_switchover_requests_no_further_resync() -> Result<()> {
    for (operation, count) in [(Insert, 1), (Read, 0)] {
        let lake = Lake::new(Format::Parquet)?;
        lake.write(ddl(1, &orders())).await;
        let switched = altered(&orders(), |it| (it.incarnation, it.oid) = (1, 7));
        let first = row(2, &switched, operation, vec![int8(1), text("a")]);
        assert_eq!(lake.write([first]).await.len(), count);
    }
    Ok(())
}

#[tokio::test]
async fn a_column_that_is_selected_again_is_not_taken_for_a_new_one() -> Result<()> {
    let lake = Lake::new(Format::Parquet)?;
    let whole = altered(&orders(), |it| it.columns.push(column("size", 3, 20)));
    lake.write(ddl(1, &altered(&whole, |it| drop(it.columns.remove(1)))))
        .await;
    assert!(lake.write(ddl(2, &whole)).await[0].contains("existed before"));
    Ok(())
}

#[tokio::test]
async fn a_table_that_gets_its_old_name_back_is_resynced_in_json_too() -> Result<()> {
    let lake = Lake::new(Format::Json)?;
    let renamed = altered(&orders(), |it| it.name = name("other"));
    lake.write(ddl(1, &orders())).await;
    for (lsn, table) in [(2, renamed), (3, orders())] {
        assert_eq!(
            lake.write(ddl(lsn, &table)).await,
            ["the table was renamed"]
        );
    }
    assert_eq!(names(&lake.root()), ["_pgcapture"]);
    Ok(())
}

#[tokio::test]
async fn a_table_with_another_key_is_resynced_in_json_too() -> Result<()> {
    let lake = Lake::new(Format::Json)?;
    let keyed = |key: &[usize]| altered(&orders(), |it| it.key = key.to_vec());
    for (key, lsn) in [&[][..], &[0], &[], &[0], &[]].into_iter().zip(1..) {
        assert_eq!(lake.write(ddl(lsn, &keyed(key))).await, [""; 0]);
    }
    assert_eq!(
        lake.write(ddl(6, &keyed(&[1]))).await,
        ["the table has a new key"]
    );
    let replaced = altered(&keyed(&[1]), |it| it.columns[1].number = 9);
    assert_eq!(
        lake.write(ddl(7, &replaced)).await,
        ["the table has a new key"]
    );
    Ok(())
}

#[tokio::test]
async fn a_table_whose_name_was_free_meanwhile_or_whose_hashes_changed_is_resynced() -> Result<()> {
    let lake = Lake::new(Format::Parquet)?;
    let dropped = altered(&orders(), |it| it.oid = 0);
    assert_eq!(lake.write(ddl(1, &dropped)).await, [""; 0]);
    let hashed = |mask: &str| altered(&orders(), |it| it.columns[1].mask = Some(mask.to_owned()));
    assert_eq!(
        lake.write(ddl(2, &hashed("hash 1114"))).await,
        ["another table took its name"]
    );
    let reasons = lake.write(ddl(3, &hashed("hash 1184"))).await;
    assert!(reasons[0].ends_with("has a new type"), "{reasons:?}");
    Ok(())
}

#[tokio::test]
async fn odd_table_names_get_distinct_directories_below_the_root() -> Result<()> {
    let lake = Lake::new(Format::Debezium)?;
    let (long, wide) = ("n".repeat(300), "表".repeat(63));
    let odd = [
        "..",
        ".",
        "",
        "a/b",
        "a_b",
        "A_B",
        "../../x",
        "_pgcapture",
        "_messages",
        "a=b",
        "*",
        "é",
        "e\u{301}",
        "a\nb",
        &long,
        &wide,
    ];
    let inserts = odd.iter().zip(1..).map(|(it, oid)| {
        let (schema, table) = ((*it).to_owned(), (*it).to_owned());
        let name = TableName { schema, table };
        let table = altered(&orders(), |it| (it.name, it.oid) = (name, oid));
        row(oid.into(), &table, Insert, vec![int8(1), text("a")])
    });
    lake.write(inserts).await;
    let mut schemas = names(&lake.root());
    schemas.retain(|it| it != "_pgcapture");
    let folded: HashSet<_> = schemas.iter().map(|it| it.to_lowercase()).collect();
    assert_eq!(folded.len(), odd.len());
    for schema in schemas {
        assert_eq!(names(&lake.root().join(&schema).join(&schema)).len(), 1);
    }
    let directory = layout::table_directory(&name("Order Items"));
    assert_eq!(directory, "public/Order_Items-dbc868c61e8b7c47fa9b92cc");
    Ok(())
}
