//! Builds each of the node's gRPC services from the shared context.

use std::{path::PathBuf, sync::Arc};

use pgcapture_cluster::liveness::service::LivenessService;
use tokio::sync::watch;

use super::context::Context;
use crate::{
    http::Pages,
    rpc::{
        admin::{AdminService, NodeInfo},
        agent::AgentService,
        capture::CaptureService,
        cluster::ClusterService,
        doctor::DoctorService,
        dump_control::DumpControlService,
        dumps::DumpsService,
        forward::{Forward, dumps::ForwardingDumps},
        manifest::ManifestsService,
        peer_log::PeerLogService,
        peer_ranges::{Controller, PeerRangesService},
        raft::RaftService,
        replicas::ReplicasService,
        sinks::SinksService,
        upgrades::UpgradesService,
    },
};

impl Context {
    fn forward(&self) -> Forward {
        Forward {
            node: self.spec.name.clone(),
            peers: self.peers.clone(),
            consensus: Arc::clone(&self.consensus),
        }
    }

    pub(super) fn capture(&self) -> CaptureService {
        let capture = CaptureService::with_owners(self.gateway.clone(), self.owners.clone());
        capture.with_router(Arc::clone(&self.uris))
    }

    pub(super) fn admin(&self, info: NodeInfo, ready: watch::Receiver<bool>) -> AdminService {
        AdminService {
            info: Arc::new(info),
            ready,
            forward: self.forward(),
            events: self.events.clone(),
            owners: self.owners.clone(),
            sources: Arc::clone(&self.sources),
            metadata: Arc::clone(&self.metadata),
            upgrades: Arc::clone(&self.upgrades),
            sinks: Arc::clone(&self.sinks),
            logs: Arc::clone(&self.logs),
            gateway: self.gateway.clone(),
            operations: self.operations.clone(),
        }
    }

    pub(super) fn cluster(&self) -> ClusterService {
        ClusterService {
            raft: self.raft.clone(),
            liveness: self.liveness.clone(),
            forward: self.forward(),
            events: self.events.clone(),
            operations: self.operations.clone(),
            guard: self.guard.clone(),
        }
    }

    pub(super) fn replicas(&self) -> ReplicasService {
        ReplicasService {
            replicas: Arc::clone(&self.replicas),
            followers: Arc::clone(&self.followers),
            dumps: self.dumps.clone(),
            forward: self.forward(),
            stop: self.stops.dumps.clone(),
            operations: self.operations.clone(),
        }
    }

    pub(super) fn upgrades(&self) -> UpgradesService {
        UpgradesService {
            upgrades: Arc::clone(&self.upgrades),
            replicas: self.replicas(),
            forward: self.forward(),
        }
    }

    pub(super) fn sinks(&self) -> SinksService {
        SinksService {
            sinks: Arc::clone(&self.sinks),
            forward: self.forward(),
            stop: self.stops.dumps.clone(),
            operations: self.operations.clone(),
        }
    }

    pub(super) fn doctor(&self, pages: Pages) -> DoctorService {
        DoctorService {
            doctor: Arc::clone(&self.doctor),
            forward: self.forward(),
            pages,
        }
    }

    pub(super) fn manifests(&self, data_dir: PathBuf) -> ManifestsService {
        ManifestsService {
            data_dir,
            forward: self.forward(),
            owners: self.owners.clone(),
            sources: Arc::clone(&self.sources),
            replicas: Arc::clone(&self.replicas),
            gateway: self.gateway.clone(),
        }
    }

    pub(super) fn dumps(&self) -> ForwardingDumps {
        ForwardingDumps {
            local: DumpsService {
                consensus: Arc::clone(&self.consensus),
                dumps: self.dumps.clone(),
                operations: self.operations.clone(),
                stop: self.stops.dumps.clone(),
            },
            forward: self.forward(),
            gateway: self.gateway.clone(),
        }
    }

    /// The compatibility service for existing dump schedulers.
    pub(super) fn dump_control(&self) -> DumpControlService {
        DumpControlService {
            consensus: Arc::clone(&self.consensus),
            dumps: self.dumps.clone(),
            ranges: Arc::clone(&self.ranges),
            operations: self.operations.clone(),
            stop: self.stops.dumps.clone(),
            uris: Arc::clone(&self.uris),
            relay: self.relay.clone(),
        }
    }

    /// The compatibility service for existing gateways.
    pub(super) fn agent(&self) -> AgentService {
        let (consensus, rows) = (Arc::clone(&self.consensus), Arc::clone(&self.rows));
        let agent = AgentService::new(consensus, rows, self.dumps.clone());
        agent.configured_by(Arc::clone(&self.configurer))
    }

    pub(super) fn raft(&self) -> RaftService {
        RaftService {
            raft_gate: self.raft_gate.clone(),
        }
    }

    pub(super) fn liveness(&self) -> LivenessService {
        LivenessService {
            consensus: Arc::clone(&self.consensus),
            liveness: self.liveness.clone(),
            confirmations: self.confirmations.clone(),
            tasks: self.operations.clone(),
            stop: self.stops.background.clone(),
        }
    }

    pub(super) fn peer_log(&self) -> PeerLogService {
        PeerLogService {
            node: self.spec.name.clone(),
            cluster: self.cluster.clone(),
            state: self.consensus.routes(),
            logs: Arc::clone(&self.logs),
            readers: self.sources.readers(),
            stop: self.stops.servers.clone(),
        }
    }

    pub(super) fn peer_ranges(&self) -> PeerRangesService {
        PeerRangesService::new(Controller {
            cluster: self.cluster.clone(),
            address: self.spec.address.clone(),
            leader: self.leader.clone(),
            ranges: Arc::new(self.dumps.clone()),
            reader: Arc::new(self.dumps.clone()),
            operations: self.operations.clone(),
            stop: self.stops.dumps.clone(),
        })
    }
}
