//! Who may call what.
//!
//! A caller is known by the certificate of its connection and by its token (`authorization: Bearer …`). While no
//! file names roles (`[auth] roles`), the one token of `[auth] token` opens everything, and where clients show
//! certificates that of a node is needed for what nodes ask of each other. With such a file only what it grants is
//! let in, and certificates of nodes. Keeps hashes of tokens only, and compares them in constant time. A call whose
//! grant is taken away ends.

mod certificates;
pub(crate) mod methods;
pub(crate) mod roles;
mod service;

use std::sync::Arc;

use anyhow::Context as _;
use http::HeaderValue;
use pgcapture_engine::codes::{self, Explanation};
use pgcapture_proto::status::status;
use pgcapture_settings::{
    config::{Config, read_secret},
    tls::{Tls, certificate::Purpose},
};
use subtle::ConstantTimeEq as _;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

use self::{
    certificates::{Known, Seen},
    methods::Need,
    roles::{Grant, Hash, Role, Roles, Streams, hash},
};
use crate::doors::{Caller, Way};

/// Lets calls through, or refuses them. Cheap to clone; the default lets everybody in.
#[derive(Clone, Debug, Default)]
pub(crate) struct Guard {
    inner: Arc<Inner>,
}

#[derive(Default)]
struct Inner {
    tls: Tls,
    /// The one token, while no roles are named.
    token: Option<Hash>,
    roles: Option<Roles>,
    seen: Seen,
    /// Nobody shows anything; `true`: whoever comes may say what is captured.
    strangers: Option<bool>,
}

/// A hash is no secret, and nobody needs it.
impl std::fmt::Debug for Inner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Inner").finish_non_exhaustive()
    }
}

/// What a call that was let in may do.
#[derive(Clone, Debug)]
pub(crate) struct Admitted {
    pub(crate) streams: Streams,
    /// The caller has shown that it is a node, or nobody here must show anything.
    pub(crate) is_node: bool,
    revoked: Option<CancellationToken>,
}

impl Admitted {
    const fn fully(is_node: bool) -> Self {
        Self {
            streams: Streams::All,
            is_node,
            revoked: None,
        }
    }
}

impl Guard {
    /// Reads the token and the roles.
    ///
    /// # Errors
    ///
    /// When one of them cannot be read.
    pub(crate) fn read(config: &Config, tls: Tls) -> anyhow::Result<Self> {
        let token = config.auth.token.as_ref().map(read_secret).transpose()?;
        let roles = config.auth.roles.as_deref().map(Roles::read).transpose()?;
        Ok(Self {
            inner: Arc::new(Inner {
                tls,
                token: token.as_deref().map(hash),
                roles,
                seen: Seen::default(),
                strangers: None,
            }),
        })
    }

    /// Lets everybody in to consume and to dump, and to nothing else; `may_configure`: to `Agent.Configure` too.
    pub(crate) fn for_strangers(may_configure: bool) -> Self {
        Self {
            inner: Arc::new(Inner {
                strangers: Some(may_configure),
                ..Inner::default()
            }),
        }
    }

    /// Takes up what the files say now. Blocking.
    ///
    /// # Errors
    ///
    /// When they cannot be used; what they said before goes on to hold.
    pub(crate) fn refresh(&self) -> anyhow::Result<()> {
        let Some(roles) = &self.inner.roles else {
            return Ok(());
        };
        if roles.refresh().context("roles stay as they were")? {
            tracing::info!("the file of [auth] roles has changed, and holds");
        }
        Ok(())
    }

    /// What should be done about certificates that have been shown here, and the node's own.
    pub(crate) fn warnings(&self) -> Vec<String> {
        self.inner.seen.warnings(&self.inner.tls.now())
    }

    /// Decides on a call.
    fn admit(
        &self,
        path: &str,
        caller: &Caller,
        authorization: Option<&HeaderValue>,
    ) -> Result<Admitted, Status> {
        let need = methods::need(path);
        if need == Need::Nothing {
            return Ok(Admitted::fully(false));
        }
        if let Some(may_configure) = self.inner.strangers {
            return match need {
                Need::Role(Role::Read | Role::Dump) => Ok(Admitted::fully(false)),
                _ if may_configure && path == methods::CONFIGURE => Ok(Admitted::fully(false)),
                Need::Nothing | Need::Known | Need::Role(_) => Err(status(
                    codes::node::DENIED.code,
                    "this address is for consumers and dumps, and does not take orders",
                    "ask the other address of the node; for `pgcapture configure` start it as `pgcapture agent`, or \
                     with [node] plain_configure = true",
                )),
            };
        }
        if caller.way == Way::PlainAtTls {
            let what = "this node speaks TLS, and the call came without";
            return Err(refuse(
                "tls",
                &codes::config::ONE_SIDED_TLS,
                what.to_owned(),
            ));
        }
        let token = bearer(authorization);
        match &self.inner.roles {
            Some(roles) => self.by_roles(roles, need, (caller, token)),
            None => self.as_ever(need, (caller, token)),
        }
    }

    /// Tells whether metrics may be shown to a caller. A token that came in the clear is nobody's.
    pub(crate) fn knows(&self, caller: &Caller, authorization: Option<&HeaderValue>) -> bool {
        if caller.way != Way::Tls {
            return false;
        }
        let token = bearer(authorization);
        match &self.inner.roles {
            Some(roles) => self.by_roles(roles, Need::Known, (caller, token)).is_ok(),
            None => {
                !caller.chain.is_empty() || (self.inner.token.is_some() && self.has_token(token))
            }
        }
    }

    fn has_token(&self, sent: Option<Hash>) -> bool {
        let wanted = self.inner.token;
        wanted.is_none_or(|wanted| sent.is_some_and(|sent| sent.ct_eq(&wanted).into()))
    }

    fn certificate(&self, caller: &Caller) -> Option<Known> {
        self.inner.seen.known(&caller.chain, &self.inner.tls.now())
    }

    /// While no roles are named.
    fn as_ever(
        &self,
        need: Need,
        (caller, token): (&Caller, Option<Hash>),
    ) -> Result<Admitted, Status> {
        if !self.has_token(token) {
            let what = "a valid token is needed".to_owned();
            return Err(refuse("token", &codes::node::DENIED, what));
        }
        let now = self.inner.tls.now();
        let (has_tls, has_authority) = now
            .secure
            .as_ref()
            .map_or((false, false), |secure| (true, secure.authority.is_some()));
        if need != Need::Role(Role::Node) || !has_tls {
            return Ok(Admitted::fully(self.inner.token.is_none()));
        }
        let known = has_authority.then(|| self.certificate(caller)).flatten();
        if known.is_some_and(|known| known.purpose == Purpose::Node) {
            return Ok(Admitted::fully(true));
        }
        metrics::counter!("pgcapture_auth_failures_total", "reason" => "certificate").increment(1);
        let (what, next) = match has_authority {
            true => (
                "only nodes may ask this, and the certificate is none of a node",
                "give nodes certificates made with `pgcapture cert issue NAME --host HOST`",
            ),
            // Else whoever has a token for it could bring a node of his own.
            false => (
                "only nodes may ask this, and here nobody can show that it is one",
                "set [tls] client_ca on every node",
            ),
        };
        Err(status(codes::node::DENIED.code, what, next))
    }

    /// By what the file grants to the certificate and to the token, and to nobody else.
    fn by_roles(
        &self,
        roles: &Roles,
        need: Need,
        (caller, token): (&Caller, Option<Hash>),
    ) -> Result<Admitted, Status> {
        let known = self.certificate(caller);
        let of_certificate = known.as_ref().and_then(|it| roles.of_certificate(&it.name));
        let is_nodes = known.is_some_and(|it| it.purpose == Purpose::Node);
        if is_nodes && of_certificate.is_none() {
            return Ok(Admitted::fully(true));
        }
        let of_token = token.and_then(|token| roles.of_token(&token));
        let grants: Vec<Arc<Grant>> = of_certificate.into_iter().chain(of_token).collect();
        let is_enough = |grant: &&Arc<Grant>| match need {
            Need::Nothing | Need::Known => true,
            Need::Role(role) => grant.covers(role),
        };
        if let Some(grant) = grants.iter().find(is_enough) {
            return Ok(Admitted {
                streams: grant.streams(),
                is_node: grant.covers(Role::Node),
                revoked: Some(grant.revoked.clone()),
            });
        }
        if grants.is_empty() {
            let what =
                "neither the certificate nor the token of this call is named in [auth] roles";
            return Err(refuse("token", &codes::node::DENIED, what.to_owned()));
        }
        let has: Vec<String> = grants.iter().map(|grant| grant.roles()).collect();
        let what = format!(
            "the caller has {}, which is not enough for this",
            has.join(", ")
        );
        Err(refuse("role", &codes::config::NO_ROLE, what))
    }
}

fn bearer(authorization: Option<&HeaderValue>) -> Option<Hash> {
    let token = authorization?.to_str().ok()?.strip_prefix("Bearer ")?;
    Some(hash(token))
}

fn refuse(reason: &'static str, explanation: &'static Explanation, what: String) -> Status {
    metrics::counter!("pgcapture_auth_failures_total", "reason" => reason).increment(1);
    status(explanation.code, what, explanation.next)
}

/// Returns the streams that the caller of a request may use.
pub(crate) fn allowed_streams<T>(request: &Request<T>) -> Streams {
    let admitted = request.extensions().get::<Admitted>();
    admitted.map_or(Streams::All, |it| it.streams.clone())
}

/// Refuses a request about a stream that its caller may not use.
pub(crate) fn check_stream<T>(request: &Request<T>, stream: &str) -> Result<(), Status> {
    match allowed_streams(request).know(stream) {
        true => Ok(()),
        false => Err(no_stream(stream)),
    }
}

/// Refuses the uri of a consumer that is not among the allowed streams.
pub(crate) fn check_uri(streams: &Streams, uri: &str) -> Result<(), Status> {
    match streams.allow(uri) {
        true => Ok(()),
        false => Err(no_stream(uri)),
    }
}

/// The refusal of a stream, whether there is such a one or not.
pub(crate) fn no_stream(uri: &str) -> Status {
    not_allowed(&format!("\"{uri}\""))
}

/// The refusal of something that belongs to a stream outside the caller's list.
pub(crate) fn not_allowed(subject: &str) -> Status {
    let what = format!("the caller's streams do not include {subject}");
    refuse("role", &codes::config::NO_ROLE, what)
}

#[cfg(test)]
mod tests;
