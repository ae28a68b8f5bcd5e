//! Compares one table in a snapshot of the source with its snapshot in a sink's target.

use pgcapture_actors::postgres::verify::{LockedTable, Scanner, Stop, Table};
use pgcapture_engine::{
    apply::verify::{Checksums, Difference, KEYS_LISTED_MAX, TableReport, VerifyResult},
    sink::{
        collector::Collector,
        error::SinkError,
        event::Row,
        verify::{HELD_BYTES_MAX, Search, StoredRow, key_of},
    },
};
use pgcapture_sinks::verify::{FrozenTable, Inspector};

/// Why a table was not compared to the end.
pub(super) enum Interrupted {
    Source(Stop),
    /// An error of the sink, which ends the whole verification.
    Sink(SinkError),
}

impl From<Stop> for Interrupted {
    fn from(stop: Stop) -> Self {
        Self::Source(stop)
    }
}

impl From<SinkError> for Interrupted {
    fn from(error: SinkError) -> Self {
        Self::Sink(error)
    }
}

/// The source's rows as the sink would write them.
pub(super) struct SourceRows<'a> {
    pub(super) scanner: Scanner,
    pub(super) rules: &'a mut Collector,
}

impl SourceRows<'_> {
    /// Locks a table in the source and compares it with the target. The lock is still held on return.
    pub(super) async fn compare(
        &mut self,
        table: &Table,
        inspector: &dyn Inspector,
        report: &mut TableReport,
    ) -> Result<(), Interrupted> {
        let table = self.scanner.lock(table).await?;
        let written = self.rules.preview(&table.schema);
        let written = written.map_err(|error| Stop::Problem(error.to_string()))?;
        if written.key.is_empty() {
            let problem =
                "a table without a key cannot be compared; leave it out with --exclude-tables";
            return Err(Stop::Problem(problem.to_owned()).into());
        }
        let target = inspector.table(&written).map_err(|difference| {
            report.result = VerifyResult::Different;
            Stop::Problem(difference)
        })?;
        let (mut source_sums, mut target_sums) = (Checksums::default(), Checksums::default());
        let mut add_target = |row: StoredRow<'_>| row.add_to(&mut target_sums);
        // An error of the target ends the source's scan, and with it the lock on the table.
        tokio::try_join!(
            self.scan(&table, &*target, |_, row| row.add_to(&mut source_sums)),
            async { Ok(target.scan(&mut add_target).await?) }
        )?;
        let Some(mut search) = Search::new(&source_sums, &target_sums, HELD_BYTES_MAX, report)
        else {
            return Ok(());
        };
        target.scan(&mut |row| search.add_target(row)).await?;
        let record = |row: &Row, stored: StoredRow<'_>| {
            if let Some(difference) = search.match_source(stored) {
                report.record(difference, || key_of(row));
            }
        };
        self.scan(&table, &*target, record).await?;
        for key in search.extra_keys() {
            let text = match report.keys.len() < KEYS_LISTED_MAX {
                true => target.format_key(key).await?,
                false => String::new(),
            };
            report.record(Difference::Extra, || text);
        }
        report.problem = search.limitation();
        Ok(())
    }

    async fn scan(
        &mut self,
        table: &LockedTable,
        target: &dyn FrozenTable,
        mut each: impl FnMut(&Row, StoredRow<'_>),
    ) -> Result<(), Interrupted> {
        let scan = self.scanner.scan(table, |encoded| {
            target.encode(&self.rules.preview_rows(encoded)?, &mut each);
            Ok::<_, SinkError>(())
        });
        Ok(scan.await??)
    }
}
