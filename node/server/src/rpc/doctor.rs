//! The gRPC service of `pgcapture doctor`. No call needs a quorum or a leader.

use std::{error::Error as _, sync::Arc, time::Duration};

use futures_util::future::join_all;
use pgcapture_actors::clock;
use pgcapture_config::{config::Config, version};
use pgcapture_engine::{
    codes,
    doctor::{
        node::{self, Peer, PeerResponse},
        redact::redact,
        source::TRANSACTION_AGE,
    },
    excerpt::excerpt,
};
use pgcapture_proto::admin::v1::{
    CheckNodeRequest, CheckNodeResponse, CheckSourceRequest, CheckSourceResponse, GetClockRequest,
    GetClockResponse, doctor_service_server,
};
use tokio::{task::spawn_blocking, time::Instant};
use tonic::{Code, Request, Response, Status};

use super::{
    coded,
    forward::{Forward, Target, is_forwarded, part},
};
use crate::{
    doctor::{Doctor, host_id, node_facts},
    http::Pages,
};

pub(crate) const SERVICE_NAME: &str = doctor_service_server::SERVICE_NAME;

const BUDGET_DEFAULT: Duration = Duration::from_secs(20);
const BUDGET_MAX: Duration = Duration::from_secs(120);

/// The number of calls per peer. The fastest gives the round-trip time, because the first may have to connect.
const CALLS_PER_PEER: usize = 3;

/// Keeps a forwarded response below gRPC's default limit of 4 MiB.
const METRICS_BYTES_MAX: usize = 2 << 20;

#[derive(Clone, Debug)]
pub(crate) struct DoctorService {
    pub(crate) doctor: Arc<Doctor>,
    pub(crate) forward: Forward,
    pub(crate) pages: Pages,
}

#[tonic::async_trait]
impl doctor_service_server::DoctorService for DoctorService {
    async fn check_source(
        &self,
        request: Request<CheckSourceRequest>,
    ) -> Result<Response<CheckSourceResponse>, Status> {
        let wanted = request.get_ref();
        // Forward only if the owner responds to a quick call, because a frozen owner would use up the deadline.
        if let Some(owner) = self.forward.owner(&request, &wanted.name)
            && self
                .read_clock(&owner)
                .await
                .is_ok_and(|it| it.clock_skew.is_some())
        {
            let call = self
                .forward
                .try_send(Some(owner), "DoctorService/CheckSource", &request);
            if let Some(response) = call.await {
                return response;
            }
        }
        let budget = millis_or(wanted.budget_millis, BUDGET_DEFAULT).min(BUDGET_MAX);
        let age = millis_or(wanted.transaction_age_millis, TRANSACTION_AGE);
        let findings = self.doctor.check_source(&wanted.name, budget, age).await?;
        let node = self.forward.node.clone();
        Ok(Response::new(CheckSourceResponse { node, findings }))
    }

    async fn check_node(
        &self,
        request: Request<CheckNodeRequest>,
    ) -> Result<Response<CheckNodeResponse>, Status> {
        let name = &request.get_ref().name;
        if name.is_empty() || *name == self.forward.node {
            return self
                .check_here(request.get_ref().for_bundle)
                .await
                .map(Response::new);
        }
        let target = self.forward.target_in(&self.forward.state(), name);
        let Some(target) = target.filter(|_| !is_forwarded(&request)) else {
            let what = format!("there is no node \"{}\"", excerpt(name));
            return Err(coded(&codes::node::NOT_FOUND, what));
        };
        if self.read_clock(&target).await?.clock_skew.is_none() {
            return Err(Status::unimplemented(format!(
                "node {name} runs an older version"
            )));
        }
        self.forward
            .send(&target, "DoctorService/CheckNode", &request)
            .await
    }

    async fn get_clock(
        &self,
        _: Request<GetClockRequest>,
    ) -> Result<Response<GetClockResponse>, Status> {
        let unix_micros = clock::now().unix_micros();
        Ok(Response::new(GetClockResponse { unix_micros }))
    }
}

impl DoctorService {
    async fn check_here(&self, for_bundle: bool) -> Result<CheckNodeResponse, Status> {
        let others = self.forward.others();
        let peers = join_all(others.iter().map(|it| self.measure(it))).await;
        let own = self.forward.state().nodes.get(&self.forward.node).cloned();
        let address = own.filter(|_| !others.is_empty()).map(|it| it.address);
        let config = Arc::clone(&self.doctor.config);
        let read =
            spawn_blocking(move || (node_facts(&config, peers, address.as_deref()), host_id()));
        let (facts, host_id) = read
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        let mut response = CheckNodeResponse {
            node: self.forward.node.clone(),
            version: version::NUMBER.to_owned(),
            commit: version::commit().to_owned(),
            host_id,
            findings: node::judge(&facts),
            ..CheckNodeResponse::default()
        };
        if for_bundle {
            response.config_json = redacted(&self.doctor.config)?;
            if let Some(pages) = self.pages.get() {
                response.metrics = truncated(pages.metrics().await);
            }
        }
        Ok(response)
    }

    async fn measure(&self, target: &Target) -> Peer {
        let mut best = self.read_clock(target).await;
        for _ in 1..CALLS_PER_PEER {
            let Ok(before) = best else { break };
            let next = self.read_clock(target).await;
            best = next.map(|it| std::cmp::min_by_key(before, it, |it| it.round_trip));
        }
        Peer {
            name: target.name.clone(),
            response: best.map_err(|status| status.message().to_owned()),
        }
    }

    /// Measures the round-trip time and clock skew of a peer. The skew is `None` if the peer runs an older release.
    async fn read_clock(&self, target: &Target) -> Result<PeerResponse, Status> {
        let request = part(GetClockRequest {});
        let (started, before) = (Instant::now(), clock::now().unix_micros());
        let response: Result<Response<GetClockResponse>, _> = self
            .forward
            .send(target, "DoctorService/GetClock", &request)
            .await;
        let (round_trip, after) = (started.elapsed(), clock::now().unix_micros());
        let clock_skew = match response {
            Ok(response) => Some(node::clock_skew(
                before,
                response.get_ref().unix_micros,
                after,
            )),
            Err(status) if is_unimplemented(&status) => None,
            Err(status) => return Err(status),
        };
        Ok(PeerResponse {
            round_trip,
            clock_skew,
        })
    }
}

/// `Forward` reports a missing service as an unreachable node, with the response as the cause.
fn is_unimplemented(status: &Status) -> bool {
    let cause = status.source().and_then(|it| it.downcast_ref::<Status>());
    cause.is_some_and(|it| it.code() == Code::Unimplemented)
}

const fn millis_or(millis: u64, default: Duration) -> Duration {
    match millis {
        0 => default,
        millis => Duration::from_millis(millis),
    }
}

fn redacted(config: &Config) -> Result<String, Status> {
    let value = serde_json::to_value(config);
    let mut value = value.map_err(|error| Status::internal(error.to_string()))?;
    redact(&mut value);
    Ok(value.to_string())
}

fn truncated(mut metrics: String) -> String {
    if metrics.len() > METRICS_BYTES_MAX {
        let mut kept = metrics.bytes().take(METRICS_BYTES_MAX);
        let end = kept.rposition(|it| it == b'\n').map_or(0, |at| at + 1);
        metrics.truncate(end);
        metrics.push_str("# The remaining metrics exceed the size limit of a bundle.\n");
    }
    metrics
}
