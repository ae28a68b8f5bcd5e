//! An in-memory cluster for Capture tests. Each member has a gateway, and all share one change log
//! and one store of committed positions.
//!
//! Members are reached through links, so that a member can fail like a process: all of its
//! connections close at once and new ones are refused.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex},
};

use async_trait::async_trait;
use pgcapture_actors::{
    consensus::{Consensus, Leadership, ProposeError},
    dump::NoRanges,
    gateway::{GatewayHandle, GatewayLimits},
    log::memory::{MemoryLog, MemoryLogOptions},
};
use pgcapture_engine::{
    cluster::{Command, CommandResponse, Node as Member, State},
    lsn::PgTime,
};
use pgcapture_harness::Link;
use pgcapture_node::{
    config::Config, owners::SubscriptionOwners, peers::Peers, rpc::capture::CaptureService,
};
use tokio::sync::watch;

use super::harness::{MemoryCursors, Node, Shop, serve};
use crate::{
    support::{listen, source},
    wait::with_timeout,
};

/// The cluster state, in memory.
#[derive(Debug)]
pub(crate) struct MemoryConsensus {
    apply: Mutex<()>,
    state: watch::Sender<Arc<State>>,
}

impl MemoryConsensus {
    /// Applies the commands atomically.
    pub(crate) fn apply_all(&self, commands: impl IntoIterator<Item = Command>) {
        let _one = self.apply.lock().unwrap();
        let mut state = State::clone(&self.state.borrow());
        for command in commands {
            state.apply(command).unwrap();
        }
        self.state.send_replace(Arc::new(state));
    }
}

#[async_trait]
impl Consensus for MemoryConsensus {
    async fn propose(&self, command: Command) -> Result<CommandResponse, ProposeError> {
        let _one = self.apply.lock().unwrap();
        let mut state = State::clone(&self.state.borrow());
        let response = state.apply(command)?;
        self.state.send_replace(Arc::new(state));
        Ok(response)
    }

    fn state(&self) -> watch::Receiver<Arc<State>> {
        self.state.subscribe()
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        watch::channel(Leadership::single_node("n1")).1
    }

    async fn confirm_leadership(&self) -> Result<(), ProposeError> {
        Ok(())
    }
}

pub(crate) struct Members {
    pub(crate) consensus: Arc<MemoryConsensus>,
    pub(crate) nodes: BTreeMap<&'static str, Node>,
    pub(crate) owners: BTreeMap<&'static str, SubscriptionOwners>,
    links: BTreeMap<&'static str, Link>,
}

impl Members {
    pub(crate) async fn start(names: &[&'static str]) -> Self {
        let (state, _) = watch::channel(Arc::default());
        let consensus = Arc::new(MemoryConsensus {
            apply: Mutex::default(),
            state,
        });
        let source = Command::AddSource(Box::new(source("shop")));
        consensus.propose(source).await.unwrap();
        let log = MemoryLog::new(MemoryLogOptions::default());
        let cursors = Arc::<MemoryCursors>::default();
        let mut members = Self {
            consensus,
            nodes: BTreeMap::new(),
            owners: BTreeMap::new(),
            links: BTreeMap::new(),
        };
        for name in names {
            members.add(name, &log, &cursors).await;
        }
        members
    }

    async fn add(
        &mut self,
        name: &'static str,
        log: &Arc<MemoryLog>,
        cursors: &Arc<MemoryCursors>,
    ) {
        let store: Arc<MemoryCursors> = Arc::clone(cursors);
        let gateway = GatewayHandle::start(
            Arc::new(Shop(Arc::clone(log))),
            store,
            Arc::new(NoRanges),
            GatewayLimits::default(),
        );
        let config = Config::from_text("test.toml", "").unwrap();
        let peers = Peers::new(&config).unwrap();
        let consensus: Arc<MemoryConsensus> = Arc::clone(&self.consensus);
        let owners = SubscriptionOwners::start(name, consensus, gateway.clone(), peers);
        let service = CaptureService::with_owners(gateway.clone(), owners.clone());
        let listener = listen().await;
        let link = Link::to(listener.local_addr().unwrap().port()).unwrap();
        let member = Command::AddNode(Member {
            name: name.to_owned(),
            id: self.nodes.len() as u64 + 1,
            address: format!("127.0.0.1:{}", link.port()),
            joined_at: PgTime(0),
        });
        self.consensus.propose(member).await.unwrap();
        let (log, cursors) = (Arc::clone(log), Arc::clone(cursors));
        let node = serve(listener, service, gateway, log, cursors).await;
        self.nodes.insert(name, node);
        self.owners.insert(name, owners);
        self.links.insert(name, link);
    }

    pub(crate) fn node(&self, name: &str) -> &Node {
        &self.nodes[name]
    }

    /// Returns the member that opened the change log's writer last.
    pub(crate) fn writer(&mut self) -> &mut Node {
        let last = self.nodes.len() - 1;
        self.nodes.values_mut().nth(last).unwrap()
    }

    /// Makes a member unreachable for the others. Its own consumers are unaffected.
    pub(crate) async fn cut_off(&self, name: &str) {
        self.links[name].refuse().await.unwrap();
    }

    /// Waits until the cluster state has this owner for `shop`.
    pub(crate) async fn until_owner(&self, expected: Option<&str>) {
        let mut state = self.consensus.state();
        let is_so = |state: &Arc<State>| {
            state
                .subscription_owners
                .values()
                .next()
                .map(String::as_str)
                == expected
        };
        let came = with_timeout("the expected subscription owner", state.wait_for(is_so)).await;
        drop(came.unwrap());
    }
}
