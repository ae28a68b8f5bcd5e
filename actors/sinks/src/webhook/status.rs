//! Decides what a receiver's response means. Only the status and `Retry-After` are used, because
//! the body and other headers can echo rows or secrets.

use std::time::Duration;

use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use pgcapture_engine::{codes::sink, lsn::PgTime, sink::error::SinkError};
use reqwest::StatusCode;

/// A longer `Retry-After` is shortened to this.
const RETRY_AFTER_MAX: Duration = Duration::from_mins(5);

#[derive(Debug)]
pub(super) enum Outcome {
    Accepted,
    /// The request is too large for the receiver.
    TooLarge,
    /// The receiver refuses at least one event of the request.
    Refused,
    Failed(SinkError),
}

pub(super) fn outcome(status: StatusCode) -> Outcome {
    const REDIRECT: &str = "; redirects are not followed, so give the sink the final URL";
    let (code, advice) = match status.as_u16() {
        200..=299 => return Outcome::Accepted,
        413 => return Outcome::TooLarge,
        400 | 422 => return Outcome::Refused,
        401 | 403 => (
            &sink::DENIED,
            "; check the options secret and authorization, and the clocks of both hosts",
        ),
        404 => (&sink::UNAVAILABLE, "; check the URL's path"),
        408 | 409 | 421 | 423 | 425 | 429 | 500.. => (&sink::UNAVAILABLE, ""),
        410 => (&sink::INCOMPATIBLE, "; it accepts no further requests"),
        301 | 308 => (&sink::INCOMPATIBLE, REDIRECT),
        // A temporary redirect can lead to a maintenance page, and end without any action.
        300..=399 => (&sink::UNAVAILABLE, REDIRECT),
        _ => (
            &sink::INCOMPATIBLE,
            "; the URL must accept a POST of application/json",
        ),
    };
    Outcome::Failed(SinkError::new(code, describe(status) + advice))
}

pub(super) fn describe(status: StatusCode) -> String {
    match status.canonical_reason() {
        Some(_) => format!("the receiver responded with {status}"),
        None => format!("the receiver responded with {}", status.as_u16()),
    }
}

/// Returns a warning if the response to a HEAD request suggests that a POST would fail too.
pub(super) fn check_warning(status: StatusCode) -> Option<String> {
    let consequence = match status.as_u16() {
        300..=399 => "the sink does not follow redirects",
        410 => "the sink halts at this status",
        502..=504 => "it may be down",
        _ => return None,
    };
    let response = describe(status);
    Some(format!("{response} to a HEAD request; {consequence}"))
}

/// Parses `Retry-After`, which is a number of seconds or a date. Returns `None` if the value is
/// invalid or in the past.
pub(super) fn retry_after(value: &str, now: PgTime) -> Option<Duration> {
    let delay = if !value.is_empty() && value.bytes().all(|it| it.is_ascii_digit()) {
        // The value has only digits, so parsing can fail only by overflow.
        Duration::from_secs(value.parse().unwrap_or(u64::MAX))
    } else {
        let date: Timestamp = DateTimeParser::new().parse_timestamp(value).ok()?;
        Duration::from_micros(
            (date.as_microsecond() - now.unix_micros())
                .try_into()
                .ok()?,
        )
    };
    Some(delay.min(RETRY_AFTER_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::COMMIT_TIME;

    #[test]
    fn retry_after_is_seconds_or_a_date_and_is_bounded() {
        for (value, seconds) in [
            ("7", Some(7)),
            ("86400", Some(300)),
            ("99999999999999999999999", Some(300)),
            ("Thu, 31 Jan 2030 08:01:00 GMT", Some(60)),
            ("Fri, 01 Feb 2030 08:00:00 GMT", Some(300)),
            ("Thu, 31 Jan 2030 07:59:00 GMT", None),
            ("-1", None),
            ("", None),
        ] {
            let expected = seconds.map(Duration::from_secs);
            assert_eq!(retry_after(value, COMMIT_TIME), expected, "{value}");
        }
    }
}
