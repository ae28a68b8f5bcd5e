//! Decides when a cached OAuth2 access token is used and when a new one is requested.
//!
//! Times are durations since any fixed instant of a monotonic clock.

use std::{fmt, time::Duration};

use serde_json::Value;

/// The lifetime assumed when the issuer reports none.
const DEFAULT_LIFETIME: Duration = Duration::from_secs(300);

/// The minimum time before a new token is requested after a rejected token or a failed request. Issuers limit or bill
/// requests, and a broker may reject every token.
const RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// Returns a token's lifetime from the issuer's `expires_in`, or else from the `exp` of its JWT `claims`.
#[must_use]
pub fn lifetime(
    expires_in: &Value,
    claims: Option<&Value>,
    unix_now: Duration,
) -> Option<Duration> {
    let seconds = |value: &Value| {
        let number = value.as_f64().or_else(|| value.as_str()?.parse().ok())?;
        Duration::try_from_secs_f64(number).ok()
    };
    seconds(expires_in).or_else(|| {
        let left = seconds(claims?.get("exp")?)?.saturating_sub(unix_now);
        // If the local clock is ahead of the issuer's, the token looks expired. The minimum lifetime prevents a token
        // request for every connection.
        Some(left.max(RETRY_INTERVAL))
    })
}

/// An access token with its refresh and expiry times. `Debug` does not show the token.
#[derive(Clone, PartialEq, Eq)]
pub struct CachedToken {
    token: String,
    requested_at: Duration,
    refresh_at: Duration,
    expires_at: Duration,
}

impl CachedToken {
    /// Schedules the refresh after three quarters of the lifetime, which counts from the request.
    #[must_use]
    pub fn new(token: String, requested_at: Duration, lifetime: Option<Duration>) -> Self {
        let lifetime = lifetime.unwrap_or(DEFAULT_LIFETIME);
        Self {
            token,
            requested_at,
            refresh_at: requested_at.saturating_add(lifetime / 4 * 3),
            expires_at: requested_at.saturating_add(lifetime),
        }
    }

    /// Returns the token unless a refresh is due.
    #[must_use]
    pub fn fresh(&self, now: Duration) -> Option<&str> {
        (now < self.refresh_at).then_some(&self.token)
    }

    /// Postpones the refresh after it failed. Returns the token if it has not expired.
    pub fn refresh_failed(&mut self, now: Duration) -> Option<&str> {
        self.refresh_at = self.expires_at.min(now + RETRY_INTERVAL);
        self.fresh(now)
    }

    /// Brings the refresh forward because a broker rejected `token`, for example after a key rotation.
    pub fn rejected(&mut self, token: &str) {
        if self.token == token {
            self.refresh_at = self.refresh_at.min(self.requested_at + RETRY_INTERVAL);
        }
    }
}

impl fmt::Debug for CachedToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CachedToken")
            .field("refresh_at", &self.refresh_at)
            .field("expires_at", &self.expires_at)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn token(lifetime: Option<u64>) -> CachedToken {
        CachedToken::new("canary".to_owned(), at(1_000), lifetime.map(at))
    }

    #[test]
    fn the_lifetime_comes_from_the_response_or_the_claims() {
        let claims = serde_json::json!({"exp": 1_060});
        for (expires_in, now, wanted) in [
            (Value::from(15), 1_000, 15),
            (Value::from(15.0), 1_000, 15),
            (Value::from("15"), 1_000, 15),
            (Value::from(-1), 1_000, 60),
            (Value::Null, 1_000, 60),
            (Value::Null, 2_000, 10),
        ] {
            let found = lifetime(&expires_in, Some(&claims), at(now));
            assert_eq!(found, Some(at(wanted)), "{expires_in}");
        }
        assert_eq!(lifetime(&Value::Null, None, at(0)), None);
    }

    #[test]
    fn a_token_is_refreshed_before_it_expires() {
        for (lifetime, due) in [(Some(100), 1_075), (None, 1_225)] {
            assert_eq!(token(lifetime).fresh(at(due - 1)), Some("canary"));
            assert_eq!(token(lifetime).fresh(at(due)), None);
        }
        assert_eq!(token(Some(0)).fresh(at(1_000)), None);
        assert!(token(Some(u64::MAX)).fresh(at(1 << 40)).is_some());
        assert!(!format!("{:?}", token(None)).contains("canary"));
    }

    #[test]
    fn a_failed_refresh_keeps_the_token_until_it_expires() {
        let mut token = token(Some(100));
        assert_eq!(token.refresh_failed(at(1_080)), Some("canary"));
        assert!(token.fresh(at(1_089)).is_some());
        assert_eq!(token.fresh(at(1_090)), None);
        assert_eq!(token.refresh_failed(at(1_095)), Some("canary"));
        assert_eq!(token.refresh_failed(at(1_100)), None);
    }

    #[test]
    fn a_rejected_token_is_replaced_after_the_retry_interval() {
        let mut token = token(Some(86_400));
        token.rejected("an earlier token");
        assert!(token.fresh(at(2_000)).is_some());
        token.rejected("canary");
        assert!(token.fresh(at(1_009)).is_some());
        assert_eq!(token.fresh(at(1_010)), None);
    }
}
