//! Repeats the checks of `replica add` for a registered dump source.

use pgcapture_actors::postgres::Config;
use pgcapture_config::check::{Check, CheckSeverity};
use pgcapture_engine::cluster::{Replica, ReplicaKind, Source};

use super::{Replicas, checks};
use crate::sources::SourceError;

impl Replicas {
    /// Checks a registered dump source again, without changing anything. An unusable login is a failed check.
    pub(crate) async fn recheck(&self, replica: &Replica, source: &Source) -> Vec<Check> {
        self.try_recheck(replica, source)
            .await
            .unwrap_or_else(|error| {
                vec![Check::with_code(
                    CheckSeverity::Error,
                    error.error_code(),
                    error.to_string(),
                )]
            })
    }

    async fn try_recheck(
        &self,
        replica: &Replica,
        source: &Source,
    ) -> Result<Vec<Check>, SourceError> {
        let password = replica.password.as_ref();
        let config = limited(
            self.secrets
                .connection(&replica.name, &replica.url, password)?,
        );
        let outcome = if replica.kind == ReplicaKind::Logical {
            let ids = self.state().log_backend(&source.name).applied_ids();
            checks::run_logical(&config, source, &ids).await
        } else {
            let source_config = limited(self.sources.connection_of(source)?);
            checks::run(replica, &config, source, &source_config).await
        };
        Ok(outcome.plan.checks)
    }
}

fn limited(config: Config) -> Config {
    config
        .with_setting("statement_timeout", "10s")
        .with_setting("lock_timeout", "1s")
        .with_setting("default_transaction_read_only", "on")
}
