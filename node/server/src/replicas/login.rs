//! Connection settings for reading rows from dump sources. Password references are resolved on each
//! use.

use std::sync::Arc;

use pgcapture_actors::{
    consensus::Consensus,
    dump::{PostgresReader, ReadTarget, ReplicaConfigs},
    postgres::{
        self,
        dump::{AppliedLog, PublishedTables, ReadLimits},
    },
};
use pgcapture_cluster::routes::Routes;
use pgcapture_config::config::Config;
use pgcapture_engine::{cluster::Replica, slot::history::History, tables::pattern::TablePattern};

use crate::sources::Secrets;

/// Creates the row reader, which connects on demand. A row above the size limit is an error, as it
/// is for the source's agent.
#[must_use]
pub fn reader(config: &Config, consensus: Arc<dyn Consensus>, routes: Routes) -> PostgresReader {
    let limits = ReadLimits {
        row_bytes_max: config.limits.max_row.as_len(),
        ..ReadLimits::default()
    };
    let secrets = Secrets::of_replicas(config);
    let login = Login {
        consensus,
        secrets,
        source_secrets: Secrets::of_sources(config),
        routes,
    };
    PostgresReader::new(Arc::new(login), limits)
}

#[derive(Clone, Debug)]
struct Login {
    consensus: Arc<dyn Consensus>,
    secrets: Secrets,
    source_secrets: Secrets,
    routes: Routes,
}

impl ReplicaConfigs for Login {
    fn config(&self, replica: &Replica) -> Result<postgres::Config, String> {
        let password = replica.password.as_ref();
        let config = self
            .secrets
            .connection(&replica.name, &replica.url, password);
        config.map_err(|error| error.to_string())
    }

    fn upstream(
        &self,
        ReadTarget {
            replica, source, ..
        }: &ReadTarget,
    ) -> Option<Result<postgres::Config, String>> {
        let is_follower = self
            .consensus
            .state()
            .borrow()
            .follower(&replica.name)
            .is_ok();
        if !source.has_database() || (replica.is_logical() && !is_follower) {
            return None;
        }
        let config =
            self.source_secrets
                .connection(&source.name, &source.url, source.password.as_ref());
        let config = config.map(postgres::Config::on_primary);
        Some(config.map_err(|error| error.to_string()))
    }

    fn applied(
        &self,
        ReadTarget {
            replica, source, ..
        }: &ReadTarget,
    ) -> AppliedLog {
        let state = Arc::clone(&self.consensus.state().borrow());
        let log = self.routes.log(&source.name);
        if let Ok(follower) = state.follower(&replica.name) {
            return AppliedLog::new(vec![follower.log_id()], PublishedTables::Recorded, log);
        }
        let patterns =
            |texts: &[String]| texts.iter().map(|it| TablePattern::lenient(it)).collect();
        let published = PublishedTables::Matching {
            tables: patterns(&source.tables),
            exclude: patterns(&source.exclude),
            // Publications that pgcapture creates publish via the partition root. Those of the Go
            // version do not.
            via_root: source.owns_publication,
        };
        AppliedLog::new(
            state.log_backend(&source.name).applied_ids(),
            published,
            log,
        )
    }

    fn history(&self, source: &str) -> History {
        let state = self.consensus.state();
        state.borrow().history(source).cloned().unwrap_or_default()
    }
}
