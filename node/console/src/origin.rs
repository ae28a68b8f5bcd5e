//! Checks the `Host` and `Origin` of a request, so that another site cannot use a visitor's browser.
//!
//! A site can point its own name at this node (DNS rebinding), which the `Host` check rejects. It can
//! also submit a form to the node, which the `Origin` check rejects. Both work against loopback.

use std::net::IpAddr;

use http::{
    HeaderMap, Method, Version,
    header::{HOST, ORIGIN},
    uri::Authority,
};
use pgcapture_engine::{codes::node::CONSOLE_REJECTED, excerpt::excerpt};

use crate::error::Error;

/// Headers that reveal a proxy. A proxy need not add any of them, so they detect only common configurations.
const PROXY_HEADERS: [&str; 6] = [
    "forwarded",
    "via",
    "x-forwarded-for",
    "x-forwarded-host",
    "x-forwarded-proto",
    "x-real-ip",
];

/// The `Host` of a request that has passed the checks.
#[derive(Clone, Debug)]
pub(crate) struct Host {
    pub(crate) authority: Authority,
    /// The request names a loopback host, and shows no sign of a proxy.
    pub(crate) is_local: bool,
}

pub(crate) fn check(
    method: &Method,
    version: Version,
    headers: &HeaderMap,
    names: &[String],
) -> Result<Host, Error> {
    let header = |name: &str| headers.get(name).map(|it| it.to_str().unwrap_or_default());
    let sent = header(HOST.as_str()).unwrap_or_default();
    let Some(mut host) = accepted(sent, names) else {
        let text = format!(
            "the console is not served under the name \"{}\"",
            excerpt(sent)
        );
        return Err(Error::new(&CONSOLE_REJECTED, text, CONSOLE_REJECTED.next));
    };
    let is_own_origin = match header(ORIGIN.as_str()) {
        // A proxy that terminates TLS changes the scheme, so only the host and the port are compared.
        Some(origin) => origin
            .split_once("://")
            .is_some_and(|(_, it)| it.eq_ignore_ascii_case(sent)),
        None => is_read(method),
    };
    // Another site may link to a page, but not load one as an image or a script.
    let is_embedded = matches!(header("sec-fetch-site"), Some("cross-site" | "same-site"))
        && header("sec-fetch-mode") != Some("navigate");
    if !is_own_origin || is_embedded {
        let text = "the request did not come from a page of this console";
        let next = "use the console's own pages; a proxy must pass on the Host header unchanged";
        return Err(Error::new(&CONSOLE_REJECTED, text, next));
    }
    // HTTP/1.0 also reveals a proxy: browsers send HTTP/1.1, while nginx defaults to 1.0 and adds no proxy header.
    host.is_local &=
        version != Version::HTTP_10 && !PROXY_HEADERS.iter().any(|it| headers.contains_key(*it));
    Ok(host)
}

pub(crate) fn is_read(method: &Method) -> bool {
    method == Method::GET || method == Method::HEAD
}

fn accepted(sent: &str, names: &[String]) -> Option<Host> {
    let authority: Authority = sent.parse().ok().filter(|_| !sent.contains('@'))?;
    let name = authority.host().trim_matches(['[', ']']);
    let is_local = match name.parse::<IpAddr>() {
        Ok(address) => address.is_loopback(),
        Err(_) if name.eq_ignore_ascii_case("localhost") => true,
        Err(_) if names.iter().any(|it| it.eq_ignore_ascii_case(name)) => false,
        Err(_) => return None,
    };
    Some(Host {
        authority,
        is_local,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_loopback(method: &Method, headers: &[(&'static str, &str)]) -> Option<bool> {
        let pairs = headers
            .iter()
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()));
        let checked = check(
            method,
            Version::HTTP_11,
            &pairs.collect(),
            &["cdc.example".to_owned()],
        );
        checked.ok().map(|it| it.is_local)
    }

    #[test]
    fn only_known_names_and_addresses_are_accepted() {
        for (host, expected) in [
            ("127.0.0.1:7790", Some(true)),
            ("[::1]:7790", Some(true)),
            ("LocalHost", Some(true)),
            ("192.0.2.7:7790", Some(false)),
            ("CDC.example:443", Some(false)),
            ("localhost.other.example", None),
            ("other.example@localhost", None),
            ("", None),
        ] {
            assert_eq!(
                is_loopback(&Method::GET, &[("host", host)]),
                expected,
                "{host}"
            );
        }
    }

    #[test]
    fn a_form_must_come_from_the_same_host_and_port() {
        let host = ("host", "localhost:7790");
        assert!(is_loopback(&Method::POST, &[host, ("origin", "http://localhost:7790")]).is_some());
        assert!(is_loopback(&Method::POST, &[host]).is_none());
        for origin in [
            "null",
            "http://localhost:3000",
            "http://localhost",
            "http://other.example:7790",
        ] {
            for method in [Method::POST, Method::GET] {
                assert!(
                    is_loopback(&method, &[host, ("origin", origin)]).is_none(),
                    "{origin}"
                );
            }
        }
    }

    #[test]
    fn another_site_may_link_to_a_page_but_not_embed_it() {
        let from = |mode| {
            [
                ("host", "localhost"),
                ("sec-fetch-site", "cross-site"),
                ("sec-fetch-mode", mode),
            ]
        };
        assert!(is_loopback(&Method::GET, &from("navigate")).is_some());
        assert!(is_loopback(&Method::GET, &from("no-cors")).is_none());
    }
}
