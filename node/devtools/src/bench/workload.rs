//! The benchmark tables and the SQL that fills them.
//!
//! `narrow` resembles pgbench's table, with six columns and about 150 bytes per row. `wide` has 40
//! columns of mixed types and about 2 KB per row. Half of the changes are inserts and half are
//! updates of the same rows. All transactions have the same size.

use clap::ValueEnum;

/// The schema that contains all benchmark objects. It is dropped at the end.
pub(super) const SCHEMA: &str = "pgcapture_bench";

pub(super) const PUBLICATION: &str = "pgcapture_bench";

/// WAL between PostgreSQL checkpoints while the table is filled.
///
/// A checkpoint logs the running transactions, which a busy server does every 15 seconds. A real
/// one-day backlog contains many such records, and reading with COPY restarts at them.
const CHECKPOINT_WAL_BYTES: u64 = 64 << 20;

/// The table layouts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum Table {
    /// Six columns, like pgbench.
    Narrow,
    /// 40 columns of mixed types, about 2 KB per row.
    Wide,
}

impl Table {
    /// Returns the row count that produces about 1 GiB of WAL when inserted and updated once.
    pub(super) const fn rows_of_a_gibibyte(self) -> u64 {
        match self {
            Self::Narrow => 4_000_000,
            Self::Wide => 440_000,
        }
    }

    /// Returns the default row count for runs that do not measure a backlog.
    pub(super) const fn rows(self) -> u64 {
        match self {
            Self::Narrow => 1_000_000,
            Self::Wide => 300_000,
        }
    }

    /// Returns the number of changes between PostgreSQL checkpoints.
    const fn checkpoint_rows(self) -> u64 {
        let of_a_gibibyte = self.rows_of_a_gibibyte();
        of_a_gibibyte / ((1 << 30) / CHECKPOINT_WAL_BYTES)
    }

    /// Returns each column's SQL definition and value expression, where `i` is the row number.
    fn columns(self) -> Vec<(String, &'static str)> {
        let narrow = [
            ("id bigint PRIMARY KEY", "i"),
            ("branch int NOT NULL", "(i % 100)::int"),
            ("balance int NOT NULL", "7"),
            ("changed_at timestamptz NOT NULL", "clock_timestamp()"),
            ("filler text NOT NULL", "repeat('x', 80)"),
            ("label varchar(40)", "'v' || i"),
        ];
        let narrow = narrow.map(|(definition, value)| (definition.to_owned(), value));
        let mut columns = narrow.to_vec();
        if self == Self::Wide {
            let kinds = [
                ("bigint", "i * 7"),
                ("text", "repeat(chr(97 + (i % 26)::int), 220)"),
                ("timestamptz", "now()"),
                ("uuid", "md5(i::text)::uuid"),
                ("jsonb", "jsonb_build_object('n', i, 'state', 'open')"),
                ("boolean", "i % 2 = 0"),
                ("double precision", "i / 3.0"),
                ("text", "NULL"),
            ];
            let more = (0..34_usize).zip(kinds.iter().cycle());
            columns.extend(more.map(|(at, (kind, value))| (format!("c{at} {kind}"), *value)));
        }
        columns
    }

    /// Returns SQL that creates the schema, table, publication and procedures, replacing any left
    /// by an earlier run.
    pub(super) fn setup(self) -> Vec<String> {
        let columns = self.columns();
        let definitions: Vec<&str> = columns.iter().map(|(name, _)| name.as_str()).collect();
        let values: Vec<&str> = columns.iter().map(|(_, value)| *value).collect();
        vec![
            format!("DROP PUBLICATION IF EXISTS {PUBLICATION}"),
            format!("DROP SCHEMA IF EXISTS {SCHEMA} CASCADE"),
            format!("CREATE SCHEMA {SCHEMA}"),
            format!("CREATE TABLE {SCHEMA}.t ({})", definitions.join(", ")),
            format!("CREATE PUBLICATION {PUBLICATION} FOR TABLE {SCHEMA}.t"),
            format!(
                "CREATE PROCEDURE {SCHEMA}.load(lo bigint, hi bigint, step bigint, is_update boolean) \
                 LANGUAGE plpgsql AS $$
                 DECLARE n bigint := lo;
                 BEGIN
                   WHILE n < hi LOOP
                     IF is_update THEN
                       UPDATE {SCHEMA}.t SET balance = balance + 1, changed_at = clock_timestamp() \
                         WHERE id >= n AND id < least(n + step, hi);
                     ELSE
                       INSERT INTO {SCHEMA}.t SELECT {} FROM generate_series(n, least(n + step, hi) - 1) i;
                     END IF;
                     COMMIT;
                     n := n + step;
                   END LOOP;
                 END $$",
                values.join(", ")
            ),
        ]
    }

    /// Like `setup`, for the [`append`] workload: inserts of precomputed rows into a table with no
    /// index. This is the cheapest load for the server, so the benchmark measures the readers and
    /// not the writers.
    pub(super) fn setup_appending(self, transaction_rows: u64) -> Vec<String> {
        let mut statements = self.setup();
        statements.extend([
            format!("ALTER TABLE {SCHEMA}.t DROP CONSTRAINT t_pkey, REPLICA IDENTITY FULL"),
            format!("ALTER PUBLICATION {PUBLICATION} SET (publish = 'insert')"),
            format!("CALL {SCHEMA}.load(0, {transaction_rows}, {transaction_rows}, false)"),
            format!("CREATE TABLE {SCHEMA}.model AS TABLE {SCHEMA}.t"),
            format!("VACUUM (FREEZE, ANALYZE) {SCHEMA}.model"),
            format!(
                "CREATE PROCEDURE {SCHEMA}.append(transactions int, INOUT last_commit pg_lsn) \
                 LANGUAGE plpgsql AS $$
                 BEGIN
                   FOR n IN 1..transactions LOOP
                     INSERT INTO {SCHEMA}.t TABLE {SCHEMA}.model;
                     last_commit := pg_current_wal_insert_lsn();
                     COMMIT;
                   END LOOP;
                 END $$"
            ),
        ]);
        statements
    }

    /// Returns statements that write `rows` changes. Run them one at a time.
    pub(super) fn fill(self, rows: u64, transaction_rows: u64) -> Vec<String> {
        let half = rows.div_ceil(2);
        let mut statements = Vec::new();
        for (count, is_update) in [(half, false), (rows - half, true)] {
            let mut from = 0;
            // Each call covers whole transactions.
            let calls = self.checkpoint_rows().div_ceil(transaction_rows);
            let chunk = calls.saturating_mul(transaction_rows);
            while from < count {
                let to = count.min(from + chunk);
                statements.push(format!(
                    "CALL {SCHEMA}.load({from}, {to}, {transaction_rows}, {is_update})"
                ));
                statements.push("CHECKPOINT".to_owned());
                from = to;
            }
        }
        statements
    }

    /// Returns SQL that inserts the end marker row.
    pub(super) fn mark(self, rows: u64) -> String {
        format!("CALL {SCHEMA}.load({rows}, {rows} + 1, 1, false)")
    }
}

/// Returns SQL that commits `transactions` transactions and yields the WAL insert position just
/// before the last commit.
pub(super) fn append(transactions: u64) -> String {
    format!("CALL {SCHEMA}.append({transactions}, NULL)")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wide_table_has_forty_columns() {
        assert_eq!(Table::Narrow.columns().len(), 6);
        assert_eq!(Table::Wide.columns().len(), 40);
    }

    #[test]
    fn a_load_has_the_requested_number_of_changes() {
        let statements = Table::Narrow.fill(5, 2);
        let wanted = [
            "CALL pgcapture_bench.load(0, 3, 2, false)",
            "CHECKPOINT",
            "CALL pgcapture_bench.load(0, 2, 2, true)",
            "CHECKPOINT",
        ];
        assert_eq!(statements, wanted);
    }
}
