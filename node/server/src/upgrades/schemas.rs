//! Refuses a switchover between databases whose schemas differ.

use pgcapture_actors::postgres::{
    PgError,
    schema::{self, Scope},
};
use pgcapture_engine::{
    apply::schema::{Difference, summary},
    cluster::OperatorMessage,
    codes::upgrade::SCHEMA_DIFFERS,
};

use super::{Run, Sides, failure, journal::SwitchoverOptions};
use crate::sources::SourceError;

impl Sides {
    pub(super) async fn source_fingerprint(&mut self) -> Result<String, PgError> {
        schema::fingerprint(self.from.connection()).await
    }

    async fn differences(&mut self) -> Result<Vec<Difference>, PgError> {
        // Both reads must finish even if one fails, because the sessions are reused.
        let (source, replica) = tokio::join!(
            schema::read(self.from.connection(), Scope::Whole),
            schema::read(self.to.connection(), Scope::Whole)
        );
        schema::compare(&source?, &replica?, self.to.connection()).await
    }
}

impl Run {
    /// Gives the replica's foreign keys the same order as the source's. A table that cannot be corrected remains a
    /// schema difference, which the user can accept.
    pub(super) async fn reorder_foreign_keys(&self, sides: &mut Sides) -> Result<(), PgError> {
        for text in sides.to.reorder_foreign_keys(&mut sides.from).await? {
            self.journal.warn(OperatorMessage {
                next: "for a permanent correction, add these keys again in this order".to_owned(),
                ..OperatorMessage::new(&SCHEMA_DIFFERS, &text)
            });
        }
        Ok(())
    }

    /// Compares the schemas, unless neither catalog has changed since the last comparison.
    ///
    /// The replica must have applied every change up to the source fingerprint `before`, or up to
    /// now if `before` is `None`. Returns false if a concurrent migration makes the comparison
    /// inconclusive.
    pub(super) async fn compare_schemas(
        &self,
        sides: &mut Sides,
        before: Option<String>,
        options: SwitchoverOptions,
    ) -> Result<bool, SourceError> {
        let replica = schema::fingerprint(sides.to.connection());
        let fingerprints = match before {
            Some(before) => (before, replica.await?),
            None => tokio::try_join!(schema::fingerprint(sides.from.connection()), replica)?,
        };
        if sides.compared.as_ref() == Some(&fingerprints) {
            return Ok(true);
        }
        let mut differences = match sides.differences().await {
            Err(error) if error.has_sqlstate("55P03") => return Ok(false),
            result => result?,
        };
        if !differences.is_empty() {
            if sides.source_fingerprint().await? != fingerprints.0 && differences != sides.differed
            {
                // The replica may just be lagging. A difference found twice in a row is real.
                sides.differed = differences;
                return Ok(false);
            }
            let is_partial = sides.pair.upgrade.is_partial;
            let is_accepted = |it: &Difference| it.is_accepted(is_partial);
            // Sort unaccepted differences first, because the summary lists only the first few.
            differences.sort_by_key(is_accepted);
            let text = format!("the schemas differ: {}", summary(&differences));
            if !options.accepts_differences && !differences.iter().all(is_accepted) {
                return Err(failure(&SCHEMA_DIFFERS, text));
            }
            self.journal.warn(OperatorMessage {
                next: "apply these changes to the database that does not have them".to_owned(),
                ..OperatorMessage::new(&SCHEMA_DIFFERS, &text)
            });
        }
        sides.compared = Some(fingerprints);
        Ok(true)
    }
}
