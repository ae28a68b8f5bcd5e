//! The trial restore of `upgrade plan`.

use super::{database::Database, globals::GlobalsScript, privileges::missing_table_privileges};
use crate::postgres::{
    Config,
    copy::{CopyError, TrialFindings, TrialRestore},
};

impl Database {
    /// Creates the global objects and the source's schema, in a transaction that is rolled back.
    /// Consumes the session, because the schema's code may have changed its state.
    pub async fn try_restore(
        mut self,
        source: &Config,
        publication: &str,
        globals: &GlobalsScript,
    ) -> Result<TrialFindings, CopyError> {
        let trial = TrialRestore::prepare(source, publication, &mut self.connection).await?;
        let begun = self.begin_globals(globals).await;
        begun.map_err(CopyError::on_target("copy the roles and settings"))?;
        trial
            .run(self.connection, &missing_table_privileges())
            .await
    }
}
