//! Plans the spare publications of a new publication, provided that every node of the cluster can read them. See
//! `docs/ddl.md` for their purpose.

use pgcapture_actors::postgres::{Connection, PgError, catalog::create_spares_sql};
use pgcapture_engine::cluster::PROTOCOL_SPARE_PUBLICATIONS;

use super::{SourcePlan, Sources};

impl Sources {
    /// Returns whether every node reads spare publications. An older node would miss the rows of their tables.
    pub(crate) fn reads_spares(&self) -> bool {
        self.consensus.state().borrow().protocol() >= PROTOCOL_SPARE_PUBLICATIONS
    }

    /// Adds the spares to the start of a plan that creates the publication.
    pub(super) async fn plan_spares(
        &self,
        connection: &mut Connection,
        publication: &str,
        plan: &mut SourcePlan,
    ) -> Result<(), PgError> {
        if let Some(sql) = create_spares_sql(connection, publication).await? {
            self.wait_for_protocol(PROTOCOL_SPARE_PUBLICATIONS).await;
            if self.reads_spares() {
                plan.sql.insert(0, sql);
            }
        }
        Ok(())
    }
}
