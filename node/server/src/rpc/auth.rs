//! Authentication and authorization of gRPC calls.
//!
//! A caller is identified by its client certificate and by its token (`authorization: Bearer …`).
//!
//! Without a roles file (`[auth] roles`), the single token in `[auth] token` grants everything. If
//! client certificates are in use, peer calls also require a node certificate. With a roles file,
//! only its grants and node certificates are accepted.
//!
//! Only hashes of tokens are kept, and they are compared in constant time. A call ends when its
//! grant is revoked.

mod certificates;
pub(crate) mod methods;
pub(crate) mod roles;
mod service;

use std::sync::Arc;

use anyhow::Context as _;
use http::HeaderValue;
use pgcapture_api::redact::Redact;
use pgcapture_config::{
    config::{Config, read_secret},
    tls::{Tls, certificate::Purpose},
};
use pgcapture_engine::codes::{self, ErrorCode};
use pgcapture_proto::status::status;
use subtle::ConstantTimeEq as _;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use self::{
    certificates::{CertificateCache, CertificateInfo},
    methods::Requirement,
    roles::{Grant, Hash, Role, Roles, Streams, hash},
};
use crate::acceptor::{Caller, Transport};

/// Admits or rejects calls. Cheap to clone. The default admits every call.
#[derive(Clone, Debug, Default)]
pub(crate) struct Guard {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    tls: Tls,
    /// Hash of the single token, used when there is no roles file.
    token: Option<Hash>,
    roles: Option<Roles>,
    certificates: CertificateCache,
    /// Set for a listener without authentication. `Some(true)` also allows `Agent.Configure`.
    anonymous: Option<bool>,
}

/// Omits all fields. The token hash is not a secret, but it is of no use in logs.
impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inner").finish_non_exhaustive()
    }
}

/// The permissions of an admitted call.
#[derive(Clone, Debug)]
pub(crate) struct Admitted {
    pub(crate) streams: Streams,
    /// The caller has authenticated as a node, or this node requires no authentication.
    pub(crate) is_node: bool,
    /// Error texts that may quote a row must be removed from the response.
    hides_rows: bool,
    revoked: Option<CancellationToken>,
}

/// Marks a call that the console makes within this process. A client cannot set a request extension.
#[derive(Clone, Copy, Debug)]
pub(crate) enum InProcess {
    /// On behalf of a browser or an HTTP client, with the hash of its token.
    Client(Option<Hash>),
    /// On behalf of the node, to sample the cluster's status.
    Node,
}

impl Admitted {
    const fn fully(is_node: bool) -> Self {
        Self {
            streams: Streams::All,
            is_node,
            hides_rows: false,
            revoked: None,
        }
    }
}

impl Guard {
    /// Loads the token and the roles file.
    pub(crate) fn read(config: &Config, tls: Tls) -> anyhow::Result<Self> {
        let token = config.auth.token.as_ref().map(read_secret).transpose()?;
        let roles = config.auth.roles.as_deref().map(Roles::read).transpose()?;
        Ok(Self {
            inner: Arc::new(Inner {
                tls,
                token: token.as_deref().map(hash),
                roles,
                certificates: CertificateCache::default(),
                anonymous: None,
            }),
        })
    }

    /// Creates a guard that lets any client consume and dump, and nothing else. `may_configure`
    /// also allows `Agent.Configure`.
    pub(crate) fn anonymous(may_configure: bool) -> Self {
        Self {
            inner: Arc::new(Inner {
                anonymous: Some(may_configure),
                ..Inner::default()
            }),
        }
    }

    /// Reloads the roles file and its tokens. Blocking.
    ///
    /// # Errors
    ///
    /// Fails if the file is unusable. The previous roles then stay in effect.
    pub(crate) fn refresh(&self) -> anyhow::Result<()> {
        let Some(roles) = &self.inner.roles else {
            return Ok(());
        };
        if roles
            .refresh()
            .context("the previous roles remain in effect")?
        {
            tracing::info!("reloaded the [auth] roles file");
        }
        Ok(())
    }

    /// Returns expiry warnings for this node's certificates and those that its peers presented.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.inner.certificates.warnings(&self.inner.tls.current())
    }

    /// Authenticates and authorizes a call.
    fn admit(
        &self,
        path: &str,
        caller: &Caller,
        authorization: Option<&HeaderValue>,
    ) -> Result<Admitted, Status> {
        self.admit_hashed(path, caller, bearer(authorization))
    }

    fn admit_hashed(
        &self,
        path: &str,
        caller: &Caller,
        token: Option<Hash>,
    ) -> Result<Admitted, Status> {
        let need = methods::requirement(path);
        if need == Requirement::Public {
            return Ok(Admitted::fully(false));
        }
        if let Some(may_configure) = self.inner.anonymous {
            return match need {
                Requirement::Role(Role::Read | Role::Dump) | Requirement::MonitorOr(_) => {
                    Ok(Admitted::fully(false))
                }
                _ if may_configure && path == methods::CONFIGURE => Ok(Admitted::fully(false)),
                Requirement::Public | Requirement::Authenticated | Requirement::Role(_) => {
                    Err(status(
                        codes::node::DENIED.code,
                        "this address serves only consumers and dumps; it does not accept admin commands",
                        "use the node's other address; for `pgcapture configure`, start the node as `pgcapture \
                     agent`, or with [node] plain_configure = true",
                    ))
                }
            };
        }
        if caller.transport == Transport::PlainAtTls {
            let what = "this node requires TLS, but the call did not use it";
            return Err(reject(
                "tls",
                &codes::config::ONE_SIDED_TLS,
                what.to_owned(),
            ));
        }
        match &self.inner.roles {
            Some(roles) => self.by_roles(roles, need, caller, token),
            None => self.without_roles(need, caller, token),
        }
    }

    /// Returns whether callers need a token or a certificate.
    pub(crate) fn has_authentication(&self) -> bool {
        self.inner.token.is_some() || self.inner.roles.is_some() || self.requires_certificate()
    }

    /// Returns whether the gRPC listener rejects a client without a certificate. It does so in the TLS
    /// handshake, so any other listener must check this itself.
    pub(crate) fn requires_certificate(&self) -> bool {
        let tls = self.inner.tls.current();
        self.inner.roles.is_none() && tls.secure.as_ref().is_some_and(|it| it.ca_roots.is_some())
    }

    /// Returns the streams for which the caller has each of the `wanted` roles, or `None` if the
    /// caller is unknown. A missing role is not counted as a failed call.
    pub(crate) fn roles_of<const N: usize>(
        &self,
        caller: &Caller,
        token: Option<Hash>,
        wanted: [Role; N],
    ) -> Option<[Option<Streams>; N]> {
        let all = || wanted.map(|_| Some(Streams::All));
        let Some(roles) = &self.inner.roles else {
            return self.has_token(token).then(all);
        };
        let Some(grants) = self.grants(roles, caller, token) else {
            return Some(all());
        };
        let streams = |role| {
            grants
                .iter()
                .find(|it| it.covers(role))
                .map(|it| it.streams())
        };
        (!grants.is_empty()).then(|| wanted.map(streams))
    }

    /// Returns the caller's grants, or `None` for a node certificate, which has every role.
    fn grants(
        &self,
        roles: &Roles,
        caller: &Caller,
        token: Option<Hash>,
    ) -> Option<Vec<Arc<Grant>>> {
        let known = self.certificate(caller);
        let of_certificate = known.as_ref().and_then(|it| roles.of_certificate(&it.name));
        if known.is_some_and(|it| it.purpose == Purpose::Node) && of_certificate.is_none() {
            return None;
        }
        let of_token = token.and_then(|token| roles.of_token(&token));
        Some(of_certificate.into_iter().chain(of_token).collect())
    }

    /// Returns whether the caller may see metrics. A token sent in plaintext is not accepted.
    pub(crate) fn is_authenticated(
        &self,
        caller: &Caller,
        authorization: Option<&HeaderValue>,
    ) -> bool {
        if caller.transport != Transport::Tls {
            return false;
        }
        let token = bearer(authorization);
        match &self.inner.roles {
            Some(roles) => self
                .by_roles(roles, Requirement::Authenticated, caller, token)
                .is_ok(),
            None => {
                !caller.chain.is_empty() || (self.inner.token.is_some() && self.has_token(token))
            }
        }
    }

    fn has_token(&self, sent: Option<Hash>) -> bool {
        let wanted = self.inner.token;
        wanted.is_none_or(|wanted| sent.is_some_and(|sent| sent.ct_eq(&wanted).into()))
    }

    fn certificate(&self, caller: &Caller) -> Option<CertificateInfo> {
        self.inner
            .certificates
            .verify(&caller.chain, &self.inner.tls.current())
    }

    /// Authorizes a call when there is no roles file.
    fn without_roles(
        &self,
        need: Requirement,
        caller: &Caller,
        token: Option<Hash>,
    ) -> Result<Admitted, Status> {
        if !self.has_token(token) {
            let what = "a valid token is required".to_owned();
            return Err(reject("token", &codes::node::DENIED, what));
        }
        let now = self.inner.tls.current();
        let (has_tls, has_ca) = now
            .secure
            .as_ref()
            .map_or((false, false), |secure| (true, secure.ca_roots.is_some()));
        if need != Requirement::Role(Role::Node) || !has_tls {
            return Ok(Admitted::fully(self.inner.token.is_none()));
        }
        let known = has_ca.then(|| self.certificate(caller)).flatten();
        if known.is_some_and(|known| known.purpose == Purpose::Node) {
            return Ok(Admitted::fully(true));
        }
        metrics::counter!("pgcapture_auth_failures_total", "reason" => "certificate").increment(1);
        let (what, next) = match has_ca {
            true => (
                "only nodes may make this call, and the caller has no node certificate",
                "give each node a certificate created with `pgcapture cert issue NAME --host HOST`",
            ),
            // The token alone is not enough, because anyone who has it could add their own node to the cluster.
            false => (
                "only nodes may make this call, and this node has no client CA to authenticate them",
                "set [tls] client_ca on every node",
            ),
        };
        Err(status(codes::node::DENIED.code, what, next))
    }

    /// Authorizes a call by the grants in the roles file for its certificate and its token.
    fn by_roles(
        &self,
        roles: &Roles,
        need: Requirement,
        caller: &Caller,
        token: Option<Hash>,
    ) -> Result<Admitted, Status> {
        let Some(grants) = self.grants(roles, caller, token) else {
            return Ok(Admitted::fully(true));
        };
        let with = |role| grants.iter().find(|grant| grant.covers(role));
        let (grant, is_monitoring) = match need {
            Requirement::Public | Requirement::Authenticated => (grants.first(), false),
            Requirement::Role(role) => (with(role), role == Role::Monitor),
            Requirement::MonitorOr(role) => match with(Role::Monitor) {
                Some(grant) => (Some(grant), true),
                None => (with(role), false),
            },
        };
        if let Some(grant) = grant {
            return Ok(Admitted {
                streams: if is_monitoring {
                    Streams::All
                } else {
                    grant.streams()
                },
                is_node: grant.covers(Role::Node),
                hides_rows: is_monitoring
                    && !with(Role::Read).is_some_and(|it| it.reads_all_streams()),
                revoked: Some(grant.revoked.clone()),
            });
        }
        if grants.is_empty() {
            let what =
                "neither the certificate nor the token of this call is listed in [auth] roles";
            return Err(reject("token", &codes::node::DENIED, what.to_owned()));
        }
        let has: Vec<String> = grants.iter().map(|grant| grant.roles()).collect();
        let what = format!(
            "the caller has {}, which does not permit this call",
            has.join(", ")
        );
        Err(reject("role", &codes::config::NO_ROLE, what))
    }
}

fn bearer(authorization: Option<&HeaderValue>) -> Option<Hash> {
    let token = authorization?.to_str().ok()?.strip_prefix("Bearer ")?;
    Some(hash(token))
}

fn reject(reason: &'static str, error_code: &'static ErrorCode, what: String) -> Status {
    metrics::counter!("pgcapture_auth_failures_total", "reason" => reason).increment(1);
    status(error_code.code, what, error_code.next)
}

/// Returns the streams that the caller of a request may use.
pub(crate) fn allowed_streams<T>(request: &Request<T>) -> Streams {
    let admitted = request.extensions().get::<Admitted>();
    admitted.map_or(Streams::All, |it| it.streams.clone())
}

/// Returns a function that removes row values from a response, if the caller may not see them. The
/// node that the client called must apply it, because a forwarded request has a node's permissions.
pub(crate) fn redactor<T, R: Redact>(request: &Request<T>) -> impl Fn(&mut R) + use<T, R> {
    let admitted = request.extensions().get::<Admitted>();
    let hides_rows = admitted.is_some_and(|it| it.hides_rows);
    move |response| {
        if hides_rows {
            response.redact();
        }
    }
}

/// Rejects a request for a stream that the caller may not use.
pub(crate) fn check_stream<T>(request: &Request<T>, stream: &str) -> Result<(), Status> {
    match allowed_streams(request).allows_stream(stream) {
        true => Ok(()),
        false => Err(no_stream(stream)),
    }
}

/// Rejects a consumer uri that is not in the allowed streams.
pub(crate) fn check_uri(streams: &Streams, uri: &str) -> Result<(), Status> {
    match streams.allows_uri(uri) {
        true => Ok(()),
        false => Err(no_stream(uri)),
    }
}

/// The error for a forbidden stream. It does not reveal whether the stream exists.
pub(crate) fn no_stream(uri: &str) -> Status {
    not_allowed(&format!("\"{uri}\""))
}

/// The error for a resource that belongs to a stream outside the caller's list.
pub(crate) fn not_allowed(subject: &str) -> Status {
    let what = format!("the caller's streams do not include {subject}");
    reject("role", &codes::config::NO_ROLE, what)
}

#[cfg(test)]
mod tests;
