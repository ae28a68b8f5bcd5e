//! Gets OAuth2 access tokens with the client credentials grant, and caches them.
//!
//! Errors never quote a response: it may contain a token or repeat the client secret.

use std::time::Duration;

use futures_util::{FutureExt as _, future::BoxFuture};
use hyper::{Request, StatusCode};
use oauth2::{
    AsyncHttpClient, AuthType, ClientId, ClientSecret, HttpRequest, HttpResponse,
    RequestTokenError, Scope, StandardRevocableToken, TokenResponse as _, TokenUrl,
    basic::{
        BasicErrorResponse, BasicErrorResponseType, BasicRequestTokenError,
        BasicRevocationErrorResponse, BasicTokenIntrospectionResponse,
    },
};
use pgcapture_engine::log::token_cache::CachedToken;
use serde::Deserialize;
use tokio::{
    sync::Mutex,
    time::{Instant, timeout},
};

use super::{
    access::{Access, OAuth2Client},
    error::PulsarError,
    http,
    token_response::TokenResponse,
};

type Client = oauth2::Client<
    BasicErrorResponse,
    TokenResponse,
    BasicTokenIntrospectionResponse,
    StandardRevocableToken,
    BasicRevocationErrorResponse,
>;

/// Total timeout for discovery and the token request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// For this long after a failure, callers get the same error without a new request.
const FAILURE_BACKOFF: Duration = Duration::from_secs(2);

/// The OAuth2 access token that all connections of a node share.
#[derive(Debug)]
pub struct TokenCache {
    created: Instant,
    /// Locked during a token request, so that concurrent connections cause only one request.
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// The settings that `token` and `failure` belong to.
    client: Option<OAuth2Client>,
    token: Option<CachedToken>,
    failure: Option<(Instant, Failure)>,
}

#[derive(Clone, Debug, thiserror::Error)]
#[error("{what}")]
struct Failure {
    what: String,
    is_temporary: bool,
}

impl Failure {
    fn permanent(what: impl Into<String>) -> Self {
        Self {
            what: what.into(),
            is_temporary: false,
        }
    }

    fn temporary(what: impl Into<String>) -> Self {
        Self {
            what: what.into(),
            is_temporary: true,
        }
    }
}

impl Default for TokenCache {
    fn default() -> Self {
        Self {
            created: Instant::now(),
            state: Mutex::default(),
        }
    }
}

impl TokenCache {
    /// Returns the cached token, or requests a new one when a refresh is due.
    pub(super) async fn token(
        &self,
        client: &OAuth2Client,
        access: &Access,
    ) -> Result<String, PulsarError> {
        let mut state = self.state.lock().await;
        if state.client.as_ref() != Some(client) {
            *state = State {
                client: Some(client.clone()),
                ..State::default()
            };
        }
        let now = self.created.elapsed();
        if let Some(token) = state.token.as_ref().and_then(|token| token.fresh(now)) {
            return Ok(token.to_owned());
        }
        let failure = match &state.failure {
            Some((at, failure)) if at.elapsed() < FAILURE_BACKOFF => failure.clone(),
            _ => match request_token(client, access).await {
                Ok((token, lifetime)) => {
                    state.token = Some(CachedToken::new(token.clone(), now, lifetime));
                    return Ok(token);
                }
                Err(failure) => {
                    state.failure = Some((Instant::now(), failure.clone()));
                    failure
                }
            },
        };
        let error = PulsarError::OAuth2 {
            issuer: client.issuer.clone(),
            what: failure.what,
            is_temporary: failure.is_temporary,
        };
        let now = self.created.elapsed();
        let Some(token) = state.token.as_mut().and_then(|it| it.refresh_failed(now)) else {
            return Err(error);
        };
        tracing::warn!(%error, "cannot refresh the access token; using the current one until it expires");
        Ok(token.to_owned())
    }

    /// Records that a broker rejected `token`.
    pub(super) async fn rejected(&self, token: &str) {
        if let Some(cached) = &mut self.state.lock().await.token {
            cached.rejected(token);
        }
    }
}

/// Returns a new token and its lifetime.
async fn request_token(
    client: &OAuth2Client,
    access: &Access,
) -> Result<(String, Option<Duration>), Failure> {
    let http = IssuerHttp(access.clone());
    let request = async {
        let discovery = discover(&client.issuer, &http).await?;
        let oauth2 = Client::new(ClientId::new(client.id.clone()))
            .set_client_secret(ClientSecret::new(client.secret.clone()))
            .set_auth_type(discovery.auth_type())
            .set_token_uri(discovery.token_endpoint);
        let scope = client.scope.clone().map(Scope::new);
        let mut request = oauth2.exchange_client_credentials().add_scopes(scope);
        if let Some(audience) = &client.audience {
            request = request.add_extra_param("audience", audience);
        }
        request.request_async(&http).await.map_err(token_failure)
    };
    let response = timeout(REQUEST_TIMEOUT, request.boxed()).await;
    let response = response.map_err(|_| Failure::temporary("the request timed out"))??;
    let token = response.access_token().secret().clone();
    Ok((token, response.expires_in()))
}

fn token_failure(error: BasicRequestTokenError<Failure>) -> Failure {
    match error {
        RequestTokenError::Request(failure) => failure,
        RequestTokenError::ServerResponse(response) => {
            if matches!(response.error(), BasicErrorResponseType::Extension(_)) {
                Failure::permanent("it rejected the request")
            } else {
                Failure::permanent(format!("it rejected the request: {}", response.error()))
            }
        }
        RequestTokenError::Parse(..) | RequestTokenError::Other(_) => {
            Failure::permanent("its response is not an OAuth2 token response")
        }
    }
}

/// The issuer's OpenID Connect discovery document.
#[derive(Deserialize)]
struct Discovery {
    token_endpoint: TokenUrl,
    token_endpoint_auth_methods_supported: Option<Vec<String>>,
}

impl Discovery {
    /// Prefers sending the client credentials in the request body, as Pulsar's own clients do.
    fn auth_type(&self) -> AuthType {
        let methods = self.token_endpoint_auth_methods_supported.as_deref();
        let supports = |method: &str| methods.unwrap_or_default().iter().any(|it| it == method);
        if supports("client_secret_basic") && !supports("client_secret_post") {
            AuthType::BasicAuth
        } else {
            AuthType::RequestBody
        }
    }
}

async fn discover(issuer: &str, http: &IssuerHttp) -> Result<Discovery, Failure> {
    let base = issuer.trim_end_matches('/');
    let url = format!("{base}/.well-known/openid-configuration");
    let request = Request::get(&url).body(Vec::new());
    let request = request.map_err(|error| Failure::permanent(error.to_string()))?;
    let response = http.call(request).await?;
    let Ok(discovery) = serde_json::from_slice::<Discovery>(response.body()) else {
        let status = response.status();
        let what = format!("{url} returned {status} without a token_endpoint");
        return Err(Failure::permanent(what));
    };
    if issuer.starts_with("https://") && discovery.token_endpoint.url().scheme() != "https" {
        let what = "its token_endpoint does not use https, so the client secret was not sent";
        return Err(Failure::permanent(what));
    }
    Ok(discovery)
}

/// The HTTP client for the `oauth2` crate. It does not follow redirects, which would forward the
/// client secret.
struct IssuerHttp(Access);

impl<'c> AsyncHttpClient<'c> for IssuerHttp {
    type Error = Failure;
    type Future = BoxFuture<'c, Result<HttpResponse, Failure>>;

    fn call(&'c self, request: HttpRequest) -> Self::Future {
        Box::pin(async move {
            let response = http::send(request, || self.0.issuer_tls()).await;
            let response = response.map_err(transport_failure)?;
            let status = response.status();
            if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS {
                return Err(Failure::temporary(format!("it returned {status}")));
            }
            Ok(response)
        })
    }
}

/// Converts a transport error, rewording messages that would wrongly refer to a broker.
fn transport_failure(error: PulsarError) -> Failure {
    if let PulsarError::Unreachable { address, source } = &error {
        Failure::temporary(format!("cannot reach {address}: {source}"))
    } else if let PulsarError::Tls { address, what } = &error {
        Failure::permanent(format!("TLS with {address} failed: {what}"))
    } else {
        Failure {
            what: error.to_string(),
            is_temporary: error.is_temporary(),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn basic_authentication_is_used_only_where_the_issuer_requires_it() {
        for (methods, is_basic) in [
            (json!(null), false),
            (json!(["client_secret_basic", "client_secret_post"]), false),
            (json!(["client_secret_basic"]), true),
        ] {
            let document = json!({"token_endpoint": "https://example.com/token", "token_endpoint_auth_methods_supported": methods});
            let discovery: Discovery = serde_json::from_value(document).unwrap();
            assert_eq!(
                matches!(discovery.auth_type(), AuthType::BasicAuth),
                is_basic
            );
        }
    }
}
