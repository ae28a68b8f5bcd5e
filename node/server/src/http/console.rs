//! Connects the web console to this node: its gRPC services, and the guard that protects them.

use http::Extensions;
use pgcapture_config::config::Config;
use pgcapture_console::{Access, Api, Backend, Rejection, Settings, TokenHash};
use tonic::service::Routes;

use crate::{
    acceptor::{Caller, Transport},
    rpc::auth::{
        Guard, InProcess,
        roles::{Role, Streams, hash},
    },
};

#[derive(Debug)]
pub(crate) struct ConsoleBackend {
    /// The services that the gRPC listener serves, each behind `guard`.
    routes: Routes,
    guard: Guard,
    /// The HTTP listener is bound to loopback.
    is_local: bool,
    /// Whether `[console] hosts` is set, which means that remote clients can reach the console. They can send any
    /// `Host` header, even `localhost`.
    has_other_hosts: bool,
}

impl ConsoleBackend {
    pub(crate) fn new(config: &Config, routes: Routes, guard: Guard) -> Self {
        Self {
            routes,
            guard,
            is_local: config.node.metrics.ip().is_loopback(),
            has_other_hosts: !config.console.hosts.is_empty(),
        }
    }

    fn api(&self, caller: Caller, on_behalf_of: InProcess) -> Api {
        let mut extensions = Extensions::new();
        extensions.insert(caller);
        extensions.insert(on_behalf_of);
        Api::new(self.routes.clone(), extensions)
    }
}

pub(crate) fn settings(config: &Config, port: u16) -> Settings {
    let advertised = config
        .node
        .advertise
        .as_deref()
        .and_then(|it| it.rsplit_once(':'));
    let advertised = advertised.map(|(host, _)| host.to_owned());
    Settings {
        node: config.node.name.clone(),
        port,
        hosts: config
            .console
            .hosts
            .iter()
            .cloned()
            .chain(advertised)
            .collect(),
    }
}

impl Backend for ConsoleBackend {
    fn hash_token(&self, token: &str) -> TokenHash {
        hash(token)
    }

    fn is_tls(&self, connection: &Extensions) -> bool {
        connection
            .get::<Caller>()
            .is_some_and(|it| it.transport == Transport::Tls)
    }

    fn admit(
        &self,
        connection: &Extensions,
        token: Option<TokenHash>,
        is_local_request: bool,
    ) -> Result<Access, Rejection> {
        let caller = connection.get::<Caller>().cloned().unwrap_or_default();
        let is_remote = !self.is_local || self.has_other_hosts || !is_local_request;
        match caller.transport {
            Transport::PlainAtTls => return Err(Rejection::UseTls),
            Transport::Plain if !self.is_local => return Err(Rejection::Unprotected),
            Transport::Plain | Transport::Tls => {}
        }
        if is_remote && !self.guard.has_authentication() {
            return Err(Rejection::Unprotected);
        }
        if self.guard.requires_certificate() && caller.chain.is_empty() {
            return Err(Rejection::NoCertificate);
        }
        let wanted = [Role::Monitor, Role::Operate, Role::Dump, Role::Read];
        let Some([monitor, operate, dump, read]) = self.guard.roles_of(&caller, token, wanted)
        else {
            if token.is_some() {
                metrics::counter!("pgcapture_auth_failures_total", "reason" => "token")
                    .increment(1);
            }
            return Err(Rejection::Unknown);
        };
        Ok(Access {
            may_monitor: monitor.is_some(),
            may_operate: operate.is_some(),
            may_dump: dump.is_some(),
            readable: match read {
                Some(Streams::All) => None,
                Some(Streams::Named(uris)) => Some(uris),
                None => Some(Vec::new()),
            },
            api: self.api(caller, InProcess::Client(token)),
        })
    }

    fn own_api(&self) -> Api {
        self.api(Caller::default(), InProcess::Node)
    }
}
