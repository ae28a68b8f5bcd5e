//! Parses the response of an OAuth2 token endpoint, tolerating the variations that real issuers
//! send.
//!
//! The `oauth2` crate's own type accepts `expires_in` only as an integer. Some issuers send a
//! string, and some omit the field.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use oauth2::{AccessToken, RefreshToken, Scope, basic::BasicTokenType};
use pgcapture_engine::log::token_cache::lifetime;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::clock::now;

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct TokenResponse {
    access_token: AccessToken,
    #[serde(default)]
    expires_in: Value,
}

impl TokenResponse {
    /// Returns the unverified claims, if the token is a JWT.
    fn claims(&self) -> Option<Value> {
        let payload = self.access_token.secret().split('.').nth(1)?;
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(payload).ok()?).ok()
    }
}

impl oauth2::TokenResponse for TokenResponse {
    type TokenType = BasicTokenType;

    fn access_token(&self) -> &AccessToken {
        &self.access_token
    }

    fn token_type(&self) -> &BasicTokenType {
        &BasicTokenType::Bearer
    }

    fn expires_in(&self) -> Option<Duration> {
        let now = Duration::from_micros(now().unix_micros().unsigned_abs());
        lifetime(&self.expires_in, self.claims().as_ref(), now)
    }

    fn refresh_token(&self) -> Option<&RefreshToken> {
        None
    }

    fn scopes(&self) -> Option<&Vec<Scope>> {
        None
    }
}

#[cfg(test)]
mod tests {
    use oauth2::TokenResponse as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_jwt_without_expires_in_has_the_lifetime_of_its_claims() {
        let claims = json!({"exp": now().unix_micros() / 1_000_000 + 100_000}).to_string();
        let token = format!("e30.{}.c2ln", URL_SAFE_NO_PAD.encode(claims));
        let lifetime = |token: &str| {
            let response = serde_json::from_value(json!({"access_token": token}));
            TokenResponse::expires_in(&response.unwrap()).map(|it| it.as_secs())
        };
        assert!((90_000..=100_000).contains(&lifetime(&token).unwrap()));
        assert_eq!(lifetime("opaque"), None);
    }
}
