//! The `pgcapture.admin.v1.Upgrades` service. Any node accepts a call and forwards it to the
//! source's owner.

use std::{sync::Arc, time::Duration};

use pgcapture_actors::postgres::upgrade::Globals;
use pgcapture_engine::cluster::{self, OperatorMessage, SwitchoverKind};
use pgcapture_proto::admin::v1::{
    BeginSwitchoverRequest, FinishUpgradeRequest, FinishUpgradeResponse, StartUpgradeRequest,
    StartUpgradeResponse, Switchover, SwitchoverStep, Trouble, Upgrade, UpgradeRequest,
    upgrades_server,
};
use tonic::{Request, Response, Status};

use super::{
    admin::response, auth::redactor, forward::Forward, replicas::ReplicasService, run_operation,
};
use crate::{
    sources::SourceError,
    upgrades::{Pair, StartOptions, SwitchoverOptions, Upgrades},
};

/// Service name for health checks.
pub const SERVICE_NAME: &str = "pgcapture.admin.v1.Upgrades";

/// Maximum downtime if the request does not set one.
const DOWNTIME_MAX: Duration = Duration::from_secs(10);

/// Limits how long a trial restore can hold locks.
const TRIAL_TIMEOUT_MAX: Duration = Duration::from_secs(600);

/// The upgrades gRPC service. Cheap to clone.
#[derive(Clone, Debug)]
pub struct UpgradesService {
    pub upgrades: Arc<Upgrades>,
    /// Reports the status of the upgrade's logical replica.
    pub replicas: ReplicasService,
    pub forward: Forward,
}

#[tonic::async_trait]
impl upgrades_server::Upgrades for UpgradesService {
    async fn start_upgrade(
        &self,
        request: Request<StartUpgradeRequest>,
    ) -> Result<Response<StartUpgradeResponse>, Status> {
        if let Some(owner) = self.forward.owner(&request, &request.get_ref().source) {
            let forwarded = self.forward.send(&owner, "Upgrades/StartUpgrade", &request);
            return forwarded.await;
        }
        let (upgrades, wanted) = (Arc::clone(&self.upgrades), request.into_inner());
        let (name, dry_run) = (wanted.source.clone(), wanted.dry_run);
        let start = Box::pin(async move {
            let (url, password) = (wanted.url.as_str(), wanted.password.as_str());
            let options = StartOptions {
                is_partial: wanted.partial,
                globals: Globals {
                    roles: wanted.copy_roles,
                    settings: wanted.copy_settings,
                },
                sets_identities: wanted.replica_identity_full,
                trial_timeout: Duration::from_micros(wanted.trial_timeout_micros)
                    .min(TRIAL_TIMEOUT_MAX),
            };
            Box::pin(upgrades.start(&wanted.source, url, password, options, dry_run)).await
        });
        let plan = match dry_run {
            // A plan changes nothing, so it can be cancelled with its RPC and need not delay a shutdown.
            true => start.await?,
            false => run_operation(&self.replicas.operations, start).await?,
        };
        let is_started = !dry_run && !plan.has_errors();
        Ok(Response::new(StartUpgradeResponse {
            checks: plan.checks.into_iter().map(response::check).collect(),
            upgrade: is_started.then(|| self.describe(&name)).transpose()?,
        }))
    }

    async fn get_upgrade(
        &self,
        request: Request<UpgradeRequest>,
    ) -> Result<Response<Upgrade>, Status> {
        let mut upgrade = match self.forward.owner(&request, &request.get_ref().source) {
            Some(owner) => self
                .forward
                .send(&owner, "Upgrades/GetUpgrade", &request)
                .await?
                .into_inner(),
            None => self.describe(&self.find(request.get_ref())?.source.name)?,
        };
        redactor(&request)(&mut upgrade);
        Ok(Response::new(upgrade))
    }

    async fn begin_switchover(
        &self,
        request: Request<BeginSwitchoverRequest>,
    ) -> Result<Response<Upgrade>, Status> {
        let which = request.get_ref().upgrade.clone().unwrap_or_default();
        if let Some(owner) = self.forward.owner(&request, &which.source) {
            let forwarded = self
                .forward
                .send(&owner, "Upgrades/BeginSwitchover", &request);
            return forwarded.await;
        }
        let (upgrades, wanted) = (Arc::clone(&self.upgrades), request.into_inner());
        let name = self.find(&which)?.source.name;
        let mut kinds = SwitchoverKind::ALL.into_iter();
        let kind = kinds
            .find(|kind| kind.as_str() == wanted.kind)
            .ok_or_else(|| {
                let text = "a switchover must be a cutover, a rollback or a rehearsal".to_owned();
                SourceError::Invalid { text }
            })?;
        let options = SwitchoverOptions {
            downtime_max: match wanted.max_downtime_micros {
                0 => DOWNTIME_MAX,
                micros => Duration::from_micros(micros),
            },
            verifies: !wanted.skip_verify,
            accepts_differences: wanted.accept_schema_differences,
        };
        let begin = Box::pin(async move {
            let (url, password) = (&wanted.pgbouncer_url, &wanted.pgbouncer_password);
            upgrades.begin(&name, kind, options, url, password).await
        });
        run_operation(&self.replicas.operations, begin).await?;
        self.describe(&which.source).map(Response::new)
    }

    async fn cancel_switchover(
        &self,
        request: Request<UpgradeRequest>,
    ) -> Result<Response<Upgrade>, Status> {
        if let Some(owner) = self.forward.owner(&request, &request.get_ref().source) {
            let forwarded = self
                .forward
                .send(&owner, "Upgrades/CancelSwitchover", &request);
            return forwarded.await;
        }
        let pair = self.find(request.get_ref())?;
        self.upgrades.cancel(&pair).await?;
        self.describe(&pair.source.name).map(Response::new)
    }

    async fn finish_upgrade(
        &self,
        request: Request<FinishUpgradeRequest>,
    ) -> Result<Response<FinishUpgradeResponse>, Status> {
        let which = request.get_ref().upgrade.clone().unwrap_or_default();
        if let Some(owner) = self.forward.owner(&request, &which.source) {
            let forwarded = self
                .forward
                .send(&owner, "Upgrades/FinishUpgrade", &request);
            return forwarded.await;
        }
        let (upgrades, pair) = (Arc::clone(&self.upgrades), self.find(&which)?);
        let dry_run = request.get_ref().dry_run;
        let finish = async move { Box::pin(upgrades.finish(&pair, dry_run)).await };
        let actions = run_operation(&self.replicas.operations, finish).await?;
        Ok(Response::new(FinishUpgradeResponse { actions }))
    }
}

impl UpgradesService {
    fn find(&self, which: &UpgradeRequest) -> Result<Pair, Status> {
        Ok(self.upgrades.find(&which.source, &which.url)?)
    }

    fn describe(&self, name: &str) -> Result<Upgrade, Status> {
        let pair = self.upgrades.pair(name)?;
        let (old_url, new_url) = pair.urls();
        let switchover = pair.upgrade.switchover.as_ref();
        Ok(Upgrade {
            source: name.to_owned(),
            old_url: old_url.to_owned(),
            new_url: new_url.to_owned(),
            cut_over: pair.upgrade.is_cut_over,
            replica: Some(self.replicas.fill_follower(&pair.replica)),
            switchover: switchover.map(|it| self.describe_switchover(name, it)),
        })
    }

    fn describe_switchover(&self, name: &str, switchover: &cluster::Switchover) -> Switchover {
        let progress = self.upgrades.progress(name, switchover);
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let diagnostic = |OperatorMessage { code, text, next }| Trouble { code, text, next };
        let is_over = switchover.phase == cluster::Phase::Ended;
        let waits_for = progress.diagnostic.filter(|_| !is_over);
        let warnings = switchover.warnings.iter().cloned().chain(waits_for);
        let steps = progress.steps.iter().map(|(name, took)| SwitchoverStep {
            name: (*name).to_owned(),
            took_micros: took.map(micros),
        });
        Switchover {
            began_at: response::unix_micros(switchover.began_at),
            kind: switchover.kind.as_str().to_owned(),
            phase: switchover.phase.as_str().to_owned(),
            downtime_micros: switchover.downtime.map(micros),
            failure: switchover.failure.clone().map(diagnostic),
            warnings: warnings.map(diagnostic).collect(),
            steps: steps.collect(),
        }
    }
}
