//! Validates the URL, options and secrets of a webhook sink.

use std::time::Duration;

use pgcapture_engine::{
    delivery::capture_options::duration,
    sink::{allow::redacted, error::SinkError, settings::option},
    units,
};
use reqwest::header::HeaderValue;
use url::{Host, Url};

use super::signature::Key;
use crate::{
    http::TLS_CA,
    sink::{OptionKind, Target},
};

const SECRET: &str = "secret";
const PREVIOUS_SECRET: &str = "previous_secret";
const AUTHORIZATION: &str = "authorization";
const MAX_BODY_BYTES: &str = "max_body_bytes";
const TIMEOUT: &str = "timeout";

pub(super) const OPTIONS: &[(&str, OptionKind)] = &[
    (SECRET, OptionKind::Secret),
    (PREVIOUS_SECRET, OptionKind::Secret),
    (AUTHORIZATION, OptionKind::Secret),
    (TLS_CA, OptionKind::Secret),
    (MAX_BODY_BYTES, OptionKind::Plain),
    (TIMEOUT, OptionKind::Plain),
];

const BODY_BYTES_MIN: usize = 1 << 10;
const BODY_BYTES_DEFAULT: usize = 1 << 20;
const BODY_BYTES_MAX: usize = 64 << 20;

const TIMEOUT_MIN: Duration = Duration::from_millis(100);
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);
const TIMEOUT_MAX: Duration = Duration::from_mins(5);

const HOW_TO_GENERATE: &str =
    "generate a secret with: echo \"whsec_$(openssl rand -base64 32)\" > webhook.secret";

pub(super) struct Config {
    pub(super) url: Url,
    /// The current key, followed by the previous key during a rotation.
    pub(super) keys: Vec<Key>,
    pub(super) authorization: Option<HeaderValue>,
    pub(super) max_body_bytes: usize,
    pub(super) timeout: Duration,
}

impl Config {
    pub(super) fn parse(target: &Target) -> Result<Self, SinkError> {
        if !target.url.username().is_empty() || target.url.password().is_some() {
            let reason = "a webhook URL cannot have a user name; use the option authorization";
            return Err(SinkError::option("to", reason));
        }
        let secret = |name| target.secrets.get(name).map(trim);
        if secret(SECRET).is_none() {
            let reason = format!(
                "a webhook requires it, as in --secret file:/path/webhook.secret (for dead \
                 letters, set dead_letter_secret); {HOW_TO_GENERATE}"
            );
            return Err(SinkError::option(SECRET, reason));
        }
        let keys = [SECRET, PREVIOUS_SECRET].into_iter().filter_map(|name| {
            let invalid = |reason| SinkError::option(name, format!("{reason}; {HOW_TO_GENERATE}"));
            secret(name).map(|text| Key::parse(text).map_err(invalid))
        });
        let options = &target.options;
        Ok(Self {
            url: target.url.clone(),
            keys: keys.collect::<Result<_, _>>()?,
            authorization: secret(AUTHORIZATION).map(authorization).transpose()?,
            max_body_bytes: option(options, MAX_BODY_BYTES, body_bytes)?
                .unwrap_or(BODY_BYTES_DEFAULT),
            timeout: option(options, TIMEOUT, timeout)?.unwrap_or(TIMEOUT_DEFAULT),
        })
    }
}

/// Removes the byte order mark and the whitespace that editors add to a file.
fn trim(secret: &str) -> &str {
    secret.trim_start_matches('\u{feff}').trim()
}

fn authorization(text: &str) -> Result<HeaderValue, SinkError> {
    match HeaderValue::from_str(text) {
        Ok(mut value) if text.is_ascii() && !text.is_empty() => {
            value.set_sensitive(true);
            Ok(value)
        }
        Ok(_) | Err(_) => Err(SinkError::option(
            AUTHORIZATION,
            "expected the header's value on one line of ASCII, such as \"Bearer TOKEN\"",
        )),
    }
}

fn body_bytes(text: &str) -> Result<usize, String> {
    let bytes = text
        .parse()
        .ok()
        .or_else(|| units::size(text)?.try_into().ok());
    bytes
        .filter(|it| (BODY_BYTES_MIN..=BODY_BYTES_MAX).contains(it))
        .ok_or_else(|| "expected a size from 1KiB to 64MiB".to_owned())
}

fn timeout(text: &str) -> Result<Duration, String> {
    Some(duration(text)?)
        .filter(|it| (TIMEOUT_MIN..=TIMEOUT_MAX).contains(it))
        .ok_or_else(|| "expected a duration from 100ms to 5m".to_owned())
}

/// Returns a warning if requests to `url` would leave the host unencrypted.
pub(super) fn plaintext_warning(url: &Url) -> Option<String> {
    let is_loopback = match url.host()? {
        Host::Domain(name) => name == "localhost",
        Host::Ipv4(address) => address.is_loopback(),
        Host::Ipv6(address) => address.to_canonical().is_loopback(),
    };
    (url.scheme() == "http" && !is_loopback).then(|| {
        format!(
            "{} is not encrypted, so others on the network can read the rows and headers; use https",
            redacted(url)
        )
    })
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::sink::settings::Format;

    use super::*;
    use crate::testing::target;

    const URL: &str = "http://127.0.0.1/hook";

    fn valid() -> String {
        format!("whsec_{}", "hunter22".repeat(4))
    }

    /// Parses a valid configuration in which one option or secret is replaced.
    fn parse(name: &str, value: &str) -> Result<Config, SinkError> {
        let mut target = target(URL, Format::Json, &[(name, value)]);
        target.secrets.0.insert(SECRET.to_owned(), valid());
        target.secrets.0.insert(name.to_owned(), value.to_owned());
        if name == "to" {
            target.url = value.parse().unwrap();
        }
        Config::parse(&target)
    }

    #[test]
    fn secrets_are_read_as_editors_save_them() {
        let signed = |text: &str| parse(SECRET, text).unwrap().keys[0].sign("id", "1", "[]");
        let saved = format!("\u{feff} {}\t\r\n\r\n", valid());
        assert_eq!(signed(&saved), signed(&valid()));
        let config = parse(AUTHORIZATION, "\u{feff}Bearer x\r\n").unwrap();
        assert_eq!(config.authorization.unwrap(), "Bearer x");
    }

    #[test]
    fn the_body_size_can_have_a_unit() {
        for text in ["2097152", "2MiB", "2MB", "2048k"] {
            assert_eq!(parse(MAX_BODY_BYTES, text).unwrap().max_body_bytes, 2 << 20);
        }
    }

    #[test]
    fn an_error_names_the_option_and_quotes_no_secret() {
        for (name, value) in [
            ("to", "http://hunter2@127.0.0.1/hook"),
            (SECRET, ""),
            (SECRET, &"hunter22".repeat(4)),
            (SECRET, "whsec_hunter22"),
            (SECRET, &format!("{}\n{}", valid(), valid())),
            (PREVIOUS_SECRET, "whsec_hunter2!"),
            (AUTHORIZATION, "Bearer hunter2\nx-other: 1"),
            (AUTHORIZATION, "\n"),
            (MAX_BODY_BYTES, "1023"),
            (MAX_BODY_BYTES, "65MiB"),
            (TIMEOUT, "0"),
            (TIMEOUT, "6m"),
        ] {
            let error = parse(name, value).err().expect(value);
            assert_eq!(error.code.code, "PGC-K01");
            assert!(error.message.contains(&format!("\"{name}\"")), "{error}");
            assert!(!error.message.contains("hunter2"), "{error}");
            assert_eq!(error.message.contains("openssl"), name.ends_with(SECRET));
        }
        let missing = Config::parse(&target(URL, Format::Json, &[])).err();
        assert!(missing.unwrap().message.contains("openssl rand"));
    }

    #[test]
    fn only_http_to_another_host_is_warned_about() {
        let warning = |url: &str| plaintext_warning(&url.parse().unwrap());
        for url in [
            "https://app.example/",
            "http://LOCALHOST:8080/",
            "http://127.0.0.2/",
            "http://[::1]/",
        ] {
            assert_eq!(warning(url), None, "{url}");
        }
        for url in ["http://192.0.2.1/", "http://localhost.example/?t=hunter2"] {
            assert!(!warning(url).unwrap().contains("hunter2"));
        }
    }
}
