//! Looks whether another database can take the place of a source; changes nothing.

use pgcapture_actors::{
    causes::with_causes,
    postgres::{
        Config, Connection, Replication,
        catalog::{self, PreflightRequest, preflight},
        ddl::{DdlRecorder, ddl_capture},
        upgrade::inventory,
    },
};
use pgcapture_engine::{
    cluster::{Origin, Source},
    codes::{initial_copy::NOT_EMPTY, source::SLOT_OTHER_PLUGIN, upgrade as codes},
    upgrade::{Topic, obstacles},
};

use super::Upgrades;
use crate::sources::{SourceError, SourcePlan};

impl Upgrades {
    /// A database that `is_new` has got nothing from us yet.
    pub(super) async fn check(
        &self,
        source: &Source,
        (other, is_new): (&Config, bool),
        is_partial: bool,
    ) -> Result<SourcePlan, SourceError> {
        let (slot, publication) = (&source.slot, &source.publication);
        let config = self.sources.connection_of(source)?;
        let mut from = Connection::connect(&config, Replication::Off).await?;
        let mut to = Connection::connect(other, Replication::Off).await?;
        let mut plan = SourcePlan::default();
        let server = catalog::server_info(&mut from).await?.system_identifier;
        // A restored copy has the identifier too, but nobody reads a slot of that name there.
        if server == catalog::server_info(&mut to).await?.system_identifier
            && catalog::slot_holder(&mut to, slot).await?.is_some()
        {
            let text = "both addresses lead to one server";
            plan.fail(&codes::SAME_SERVER, text);
            return Ok(plan);
        }
        let request = PreflightRequest {
            slot: slot.clone(),
            publication: publication.clone(),
            database: other.database().to_owned(),
            must_exist: false,
            system_identifier: None,
        };
        for problem in preflight(&mut to, &request).await? {
            let text = format!(
                "the other database cannot be captured: {}",
                with_causes(&problem)
            );
            plan.fail(problem.explanation(), text);
        }
        let plugin = catalog::slot(&mut from, slot).await?;
        let plugin = plugin.and_then(|slot| slot.plugin);
        if plugin.as_deref() != Some("pgoutput") {
            let text = format!("an upgrade needs slot \"{slot}\" of the source, with pgoutput");
            plan.fail(&SLOT_OTHER_PLUGIN, text);
        }
        let ours = inventory(&mut from, slot, publication).await?;
        let theirs = inventory(&mut to, slot, publication).await?;
        // A wrong address must not make somebody else's database read only.
        let tables = theirs.count(Topic::Uncaptured) + theirs.count(Topic::Unlogged);
        if is_new && tables > 0 {
            plan.fail(
                &NOT_EMPTY,
                format!("the new database is not empty: it has {tables} table(s)"),
            );
        }
        for obstacle in obstacles(&ours, &theirs, is_partial) {
            match obstacle.is_error {
                true => plan.fail(obstacle.explanation, obstacle.text),
                false => plan.warn(obstacle.explanation, obstacle.text),
            }
        }
        if ddl_capture(&mut from, publication).await?.captured_by() == DdlRecorder::Nobody {
            let text = "changes of the schema are not recorded";
            plan.warn(&codes::NOT_FOLLOWED, text);
        }
        self.check_own(&mut plan, source);
        let [old, new] = [&from, &to].map(|it| it.server_version() / 10_000);
        let sequences = ours.count(Topic::Sequences);
        plan.note(format!(
            "from PostgreSQL {old} to {new}; {sequences} sequence(s) are set at the switchover"
        ));
        Ok(plan)
    }

    /// What the nodes themselves know by the address of the source.
    fn check_own(&self, plan: &mut SourcePlan, source: &Source) {
        let state = self.state();
        for replica in state
            .replicas
            .values()
            .filter(|it| it.source == source.name)
        {
            plan.note(format!(
                "replica {} stays with its server: it serves no dump while the source is elsewhere",
                replica.name
            ));
        }
        if source.origin == Origin::Config {
            plan.note(format!(
                "after a switchover write the source's address into [source.{}] of the configuration",
                source.name
            ));
        }
    }
}
