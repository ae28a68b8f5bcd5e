//! The sessions of visitors who have signed in with a token, and their cookie.
//!
//! A session only remembers the token's hash. Each request is authorized again, so revoking the token
//! ends the session. Sessions are in memory and belong to one node.

use std::{
    collections::HashMap,
    sync::{Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use http::{HeaderMap, header::COOKIE};

use crate::backend::TokenHash;

const LIFETIME: Duration = Duration::from_secs(12 * 3_600);

/// At this number, a new session replaces the oldest.
const SESSIONS_MAX: usize = 1_000;

pub(crate) struct Sessions {
    cookie_name: String,
    by_id: Mutex<HashMap<u128, (TokenHash, Instant)>>,
}

/// Omits the session ids, which are secrets.
impl std::fmt::Debug for Sessions {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sessions").finish_non_exhaustive()
    }
}

impl Sessions {
    pub(crate) fn new(port: u16) -> Self {
        Self {
            cookie_name: format!("pgcapture_session_{port}"),
            by_id: Mutex::default(),
        }
    }

    /// Starts a session and returns its `Set-Cookie` header.
    pub(crate) fn start(&self, token: TokenHash, is_secure: bool, now: Instant) -> String {
        let mut sessions = self.lock();
        if sessions.len() >= SESSIONS_MAX
            && let Some(oldest) = sessions
                .iter()
                .min_by_key(|(_, (_, at))| *at)
                .map(|(id, _)| *id)
        {
            sessions.remove(&oldest);
        }
        let id: u128 = rand::random();
        sessions.insert(id, (token, now));
        let secure = if is_secure { "; Secure" } else { "" };
        // With `SameSite=Strict`, following a link from an alert would always ask for the token again.
        format!(
            "{}={id:032x}; Path=/; HttpOnly; SameSite=Lax{secure}",
            self.cookie_name
        )
    }

    pub(crate) fn token(&self, headers: &HeaderMap, now: Instant) -> Option<TokenHash> {
        let (token, started) = *self.lock().get(&self.id(headers)?)?;
        (now.duration_since(started) < LIFETIME).then_some(token)
    }

    /// Ends the request's session and returns the `Set-Cookie` header that removes its cookie.
    pub(crate) fn end(&self, headers: &HeaderMap) -> String {
        if let Some(id) = self.id(headers) {
            self.lock().remove(&id);
        }
        format!("{}=; Path=/; Max-Age=0", self.cookie_name)
    }

    fn id(&self, headers: &HeaderMap) -> Option<u128> {
        u128::from_str_radix(cookie(headers, &self.cookie_name)?, 16).ok()
    }

    /// Ignores lock poisoning. Each update is a single map operation, so a panic cannot leave the map inconsistent.
    fn lock(&self) -> MutexGuard<'_, HashMap<u128, (TokenHash, Instant)>> {
        self.by_id.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

pub(crate) fn cookie<'a>(headers: &'a HeaderMap, name: &str) -> Option<&'a str> {
    // Other sites on the same host may have set cookies that are not ASCII.
    let lines = headers.get_all(COOKIE).into_iter();
    let pairs = lines.flat_map(|line| line.as_bytes().split(|it| *it == b';'));
    let mut pairs = pairs.filter_map(|pair| str::from_utf8(pair).ok());
    pairs.find_map(|pair| pair.trim().strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(set_cookie: &str) -> HeaderMap {
        let cookie = format!("theme=dark; {}", set_cookie.split(';').next().unwrap());
        HeaderMap::from_iter([(COOKIE, cookie.parse().unwrap())])
    }

    #[test]
    fn a_session_ends_at_its_lifetime_or_when_the_visitor_signs_out() {
        let (sessions, now) = (Sessions::new(7790), Instant::now());
        let headers = request(&sessions.start([7; 32], true, now));
        assert_eq!(sessions.token(&headers, now), Some([7; 32]));
        assert_eq!(sessions.token(&headers, now + LIFETIME), None);
        assert_eq!(Sessions::new(7790).token(&headers, now), None);
        sessions.end(&headers);
        assert_eq!(sessions.token(&headers, now), None);
    }

    #[test]
    fn the_oldest_session_makes_room_for_a_new_one() {
        let (sessions, now) = (Sessions::new(7790), Instant::now());
        let first = request(&sessions.start([1; 32], false, now));
        for _ in 0..SESSIONS_MAX {
            sessions.start([2; 32], false, now + Duration::from_secs(1));
        }
        assert_eq!(sessions.lock().len(), SESSIONS_MAX);
        assert_eq!(sessions.token(&first, now), None);
    }
}
