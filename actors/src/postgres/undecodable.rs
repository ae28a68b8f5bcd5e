//! Advances a pgoutput slot past one transaction that the server cannot decode.

use pgcapture_engine::{codes::source, lsn::Lsn, slot::undecodable::CommitSearch};

use super::{Connection, PgError, advance_slot, catalog::publication_names, quote_literal};

/// A slot that no session holds, and its publication.
pub(crate) struct StuckSlot<'a> {
    pub(crate) connection: &'a mut Connection,
    pub(crate) name: &'a str,
    pub(crate) publication: &'a str,
}

impl StuckSlot<'_> {
    /// Advances the slot to `captured`, and then to the end of the first transaction before `wal_end`
    /// that cannot be decoded. Returns the server's error, or `None` if there is no such transaction.
    pub(crate) async fn skip_transaction(
        mut self,
        captured: Lsn,
        wal_end: Lsn,
    ) -> Result<Option<PgError>, PgError> {
        let from = advance_slot(self.connection, self.name, captured).await?;
        let Some(failure) = self.failure_before(wal_end).await? else {
            return Ok(None);
        };
        let mut search = CommitSearch::between(from, wal_end);
        while let Some(end) = search.next_end() {
            search.record(end, self.failure_before(end).await?.is_none());
        }
        let inside = search.inside_commit();
        advance_slot(self.connection, self.name, inside).await?;
        // The WAL reader starts at the slot's position, which must therefore be the start of a record. This call moves
        // the slot to the end of the commit record, without decoding the skipped transaction.
        self.decode("get", inside).await?;
        Ok(Some(failure))
    }

    async fn failure_before(&mut self, end: Lsn) -> Result<Option<PgError>, PgError> {
        match self.decode("peek", end).await {
            Err(error) if error.code() == source::UNDECODABLE.code => Ok(Some(error)),
            result => result.map(|()| None),
        }
    }

    async fn decode(&mut self, verb: &str, end: Lsn) -> Result<(), PgError> {
        let (slot, publications) = (
            quote_literal(self.name),
            publication_names(&quote_literal(self.publication)),
        );
        let sql = format!(
            "SELECT count(*) FROM pg_logical_slot_{verb}_binary_changes({slot}, '{end}', NULL, \
             'proto_version', '1', 'publication_names', {publications})"
        );
        self.connection.batch_execute(&sql).await
    }
}
