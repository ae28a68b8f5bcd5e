//! What is checked and made for a slot of `pglogical_output`, beside the publication.

use pgcapture_actors::postgres::{Config, Connection, PgError, Replication, catalog::pglogical};
use pgcapture_engine::codes::source as codes;

use super::{Definition, SourcePlan};

impl SourcePlan {
    /// Tries the plugin and plans its replication set, which like the publication comes before the slot.
    pub(super) async fn plan_pglogical(
        &mut self,
        definition: &Definition,
        config: &Config,
    ) -> Result<(), PgError> {
        let (slot, publication) = (definition.slot.as_str(), &definition.publication);
        let mut connection = Connection::connect(config, Replication::Off).await?;
        let selection = pglogical::selection(&mut connection, slot).await?;
        let unfit = pglogical::unfit(&mut connection, &self.tables).await?;
        let existing = (!self.makes_slot).then_some(slot);
        if let Err(problem) = pglogical::try_plugin(connection, existing, &selection).await {
            self.fail(problem.explanation(), problem.to_string());
            return Ok(());
        }
        let at = self.sql.len() - usize::from(self.makes_slot);
        let Some(set) = &selection.set else {
            let text = "this build of pglogical_output sends every table, whatever is asked for, and no TRUNCATE";
            self.warn(&codes::PGLOGICAL_TABLES, text);
            if self.makes_publication {
                self.sql
                    .insert(at, pglogical::by_partition_sql(publication));
            }
            return Ok(());
        };
        if let Some(first) = unfit.first() {
            let count = unfit.len();
            let text = format!(
                "pglogical does not take {count} table(s) whose replica identity is no index, such as {first}"
            );
            self.fail(&codes::PGLOGICAL_TABLES, text);
        }
        let text = "pglogical lets a captured table be dropped only with CASCADE";
        self.warn(&codes::PGLOGICAL_TABLES, text);
        let statements = [
            pglogical::create_set_sql(set),
            pglogical::mirror_sql(set, publication),
        ];
        self.sql.splice(at..at, statements);
        Ok(())
    }
}
