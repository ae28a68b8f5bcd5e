//! Configured aliases for subscription URIs.
//!
//! A consumer identifies its subscription by a URI, `stream` or `stream/consumer`. Consumers of the
//! Go implementation use arbitrary text such as `database|subscription`, and cannot all be changed
//! at once. An alias is resolved once, when the request arrives. All later code uses the
//! subscription's own URI.
//!
//! [`Followed`] converts the URI configuration of a gateway of the Go implementation.

use std::collections::BTreeMap;

use crate::{
    cluster::check_name,
    log::backend::{InvalidLogBackend, PulsarTopic, object_name},
};

/// Maximum length of an alias.
const NAME_BYTES_MAX: usize = 512;

/// Maximum length of a stream name.
const STREAM_BYTES_MAX: usize = 63;

/// Maps each alias to its URI.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uris(BTreeMap<String, String>);

impl Uris {
    /// The entries must have passed [`check_uri`].
    #[must_use]
    pub const fn new(names: BTreeMap<String, String>) -> Self {
        Self(names)
    }

    /// Resolves an alias. Any other URI is returned unchanged.
    #[must_use]
    pub fn resolve<'a>(&'a self, uri: &'a str) -> &'a str {
        self.0.get(uri).map_or(uri, String::as_str)
    }
}

/// Checks that `name` is a valid alias and that `uri` is `stream` or `stream/consumer`. Several
/// aliases may map to one URI.
///
/// # Errors
///
/// Returns a message that describes what to correct.
pub fn check_uri(name: &str, uri: &str) -> Result<(), String> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(format!("the name must be 1 to {NAME_BYTES_MAX} bytes long"));
    }
    let stream = uri.split_once('/').map_or(uri, |(stream, _)| stream);
    check_name("stream", stream).map_err(|error| error.to_string())
}

/// The configuration of one URI in a gateway of the Go implementation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolverEntry {
    /// `PulsarURL`.
    pub service: String,
    /// `PulsarTopic`.
    pub topic: String,
    /// `PulsarSubscription`.
    pub subscription: String,
}

/// The topics that a gateway of the Go implementation reads, and its URIs as aliases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Followed {
    /// The topics by stream name.
    pub streams: BTreeMap<String, PulsarTopic>,
    /// Maps each URI to `stream/consumer`, where the consumer is named after the Pulsar
    /// subscription.
    pub uris: BTreeMap<String, String>,
}

impl Followed {
    /// Converts the entries, which are keyed by URI. Each topic becomes one stream named after it,
    /// even if several URIs read it.
    ///
    /// # Errors
    ///
    /// Returns [`InvalidLogBackend`] for an invalid service URL or topic name.
    pub fn new(entries: BTreeMap<String, ResolverEntry>) -> Result<Self, InvalidLogBackend> {
        let mut followed = Self::default();
        for (uri, entry) in entries {
            let topic = PulsarTopic::new(&entry.service, &entry.topic)?;
            let stream = followed.stream(&entry.topic, topic);
            let consumer = match entry.subscription.as_str() {
                "" => &uri,
                subscription => subscription,
            };
            let meant = format!("{stream}/{consumer}");
            followed.uris.insert(uri, meant);
        }
        Ok(followed)
    }

    fn stream(&mut self, typed: &str, topic: PulsarTopic) -> String {
        let mut known = self.streams.iter();
        if let Some((stream, _)) = known.find(|(_, known)| known.is_same(&topic)) {
            return stream.clone();
        }
        let first = stream_name(typed);
        let mut stream = first.clone();
        let mut number = 1;
        // Two Pulsar clusters may have topics with the same name.
        while self.streams.contains_key(&stream) {
            number += 1;
            stream = format!("{first}_{number}");
        }
        self.streams.insert(stream.clone(), topic);
        stream
    }
}

/// Derives a valid stream name from the topic's slot name.
fn stream_name(topic: &str) -> String {
    let name = object_name(topic);
    let name = name.strip_prefix("persistent:__").unwrap_or(&name);
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let name = name.chars().map(|c| if is_plain(c) { c } else { '_' });
    let name: String = name
        .skip_while(|c| !c.is_ascii_alphanumeric())
        // Leave room for a numeric suffix.
        .take(STREAM_BYTES_MAX - 4)
        .collect();
    if name.is_empty() {
        "topic".to_owned()
    } else {
        name
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_alias_with_any_characters_resolves_to_a_subscription() {
        let names = [("database|subscription", "shop/search"), ("orders", "shop")];
        let names = names.map(|(name, uri)| (name.to_owned(), uri.to_owned()));
        let uris = Uris::new(names.into());
        assert_eq!(uris.resolve("database|subscription"), "shop/search");
        assert_eq!(uris.resolve("orders"), "shop");
        assert_eq!(uris.resolve("orders/mail"), "orders/mail", "no name");
        for (name, uri, is_good) in [
            ("a b|c/ü", "shop/a/b", true),
            ("", "shop", false),
            ("a", "", false),
            ("a", "data|base/x", false),
        ] {
            assert_eq!(check_uri(name, uri).is_ok(), is_good, "{name} {uri}");
        }
    }

    fn entry(service: &str, topic: &str, subscription: &str) -> ResolverEntry {
        let [service, topic, subscription] = [service, topic, subscription].map(str::to_owned);
        ResolverEntry {
            service,
            topic,
            subscription,
        }
    }

    #[test]
    fn uris_of_one_topic_share_its_stream() {
        let shop = "persistent://public/cdc/shop-1";
        let entries = [
            ("db|search", entry("pulsar://a", shop, "search")),
            (
                "db|mail",
                entry("pulsar://a:6650", "public/cdc/shop-1", "mail"),
            ),
            ("old", entry("pulsar://b", shop, "")),
            ("acme", entry("http://a", "persistent://acme/cdc/x", "s")),
        ];
        let entries = entries.map(|(uri, entry)| (uri.to_owned(), entry));
        let followed = Followed::new(entries.into()).unwrap();
        let uris: Vec<_> = followed
            .uris
            .iter()
            .map(|(a, b)| (a.as_str(), b.as_str()))
            .collect();
        assert_eq!(
            uris,
            [
                ("acme", "acme_cdc_x/s"),
                ("db|mail", "public_cdc_shop_1/mail"),
                ("db|search", "public_cdc_shop_1/search"),
                ("old", "cdc_shop_1/old"),
            ]
        );
        for (name, uri) in &followed.uris {
            assert_eq!(check_uri(name, uri), Ok(()));
        }
        assert_eq!(followed.streams.len(), 3);
        let none = [("x".to_owned(), entry("ws://a", shop, "s"))];
        assert!(Followed::new(none.into()).is_err());
    }

    #[test]
    fn every_topic_can_name_a_stream() {
        for topic in ["persistent://public/default/ä|b", "___", &"x".repeat(200)] {
            let name = stream_name(topic);
            assert_eq!(
                check_name("stream", &format!("{name}_99")),
                Ok(()),
                "{topic}"
            );
        }
    }
}
