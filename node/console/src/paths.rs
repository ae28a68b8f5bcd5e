//! Builds the addresses of pages. A name is always percent-encoded, so it cannot change the address.

use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use pgcapture_api::{lag::Kind, overview::Subject};

const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'_')
    .remove(b'.')
    .remove(b':');

/// Returns the page of one object in a list, such as `/sources/shop`.
pub(crate) fn item(list: &str, name: &str) -> String {
    format!("{list}/{}", utf8_percent_encode(name, ENCODED))
}

/// Appends the parameters that are not empty.
pub(crate) fn with_query(path: &str, parameters: &[(&str, &str)]) -> String {
    let mut query = form_urlencoded::Serializer::new(String::new());
    query.extend_pairs(parameters.iter().filter(|(_, value)| !value.is_empty()));
    match query.finish().as_str() {
        "" => path.to_owned(),
        query => format!("{path}?{query}"),
    }
}

pub(crate) fn subject(subject: &Subject) -> String {
    match subject {
        Subject::Cluster => "/cluster".to_owned(),
        Subject::Source(name) => item("/sources", name),
        Subject::Consumer(uri) => destination(Kind::Consumer, uri),
        Subject::Sink(name) => destination(Kind::Sink, name),
        Subject::Replica(name) => destination(Kind::Replica, name),
    }
}

/// Returns the URL of the page that shows the delay of a consumer, sink or replica.
pub(crate) fn destination(kind: Kind, name: &str) -> String {
    match kind {
        Kind::Consumer => item("/lag", name),
        Kind::Sink => item("/sinks", name),
        Kind::Replica => item("/replicas", name),
    }
}

/// Returns `path` if it is a page of this site, and the overview otherwise.
pub(crate) fn local(path: &str) -> &str {
    let is_plain = path.bytes().all(|it| it.is_ascii_graphic() && it != b'\\');
    match is_plain && path.starts_with('/') && !path.starts_with("//") {
        true => path,
        false => "/",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_stays_one_segment() {
        assert_eq!(
            item("/lag", "shop/../a b?#"),
            "/lag/shop%2F..%2Fa%20b%3F%23"
        );
    }

    #[test]
    fn a_login_returns_only_to_this_site() {
        assert_eq!(local("/lag?page=2"), "/lag?page=2");
        for other in ["", "https://a.test", "//a.test", "/\\a.test", "/\t/a.test"] {
            assert_eq!(local(other), "/", "{other}");
        }
    }
}
