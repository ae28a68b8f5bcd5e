//! Names that a configuration gives to subscriptions, beside their own.
//!
//! A consumer asks by a uri. Here that is `stream` or `stream/consumer`; consumers of the Go program have any text,
//! such as `database|subscription`, which cannot be changed from one day to the next. A name is taken once, at the
//! door: behind it everybody speaks of the subscription. What a gateway of the Go program was told of its uris is
//! read by [`Followed`].

use std::collections::BTreeMap;

use crate::{
    cluster::check_name,
    log_place::{InvalidLogPlace, PulsarTopic, object_name},
};

/// Longer names are refused.
const NAME_BYTES_MAX: usize = 512;

/// Names of streams end here.
const STREAM_BYTES_MAX: usize = 63;

/// What each name stands for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Uris(BTreeMap<String, String>);

impl Uris {
    /// Takes names that [`check_uri`] has passed.
    #[must_use]
    pub const fn new(names: BTreeMap<String, String>) -> Self {
        Self(names)
    }

    /// Returns the uri of the subscription that somebody asks for.
    #[must_use]
    pub fn meant<'a>(&'a self, uri: &'a str) -> &'a str {
        self.0.get(uri).map_or(uri, String::as_str)
    }
}

/// Tells why a name cannot stand for a uri, `stream` or `stream/consumer`; several may stand for one.
///
/// # Errors
///
/// What to correct.
pub fn check_uri(name: &str, uri: &str) -> Result<(), String> {
    if name.is_empty() || name.len() > NAME_BYTES_MAX {
        return Err(format!("a name has 1 to {NAME_BYTES_MAX} bytes"));
    }
    let stream = uri.split_once('/').map_or(uri, |(stream, _)| stream);
    check_name("stream", stream).map_err(|error| error.to_string())
}

/// What a gateway of the Go program is told of one uri.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolverEntry {
    /// `PulsarURL`.
    pub service: String,
    /// `PulsarTopic`.
    pub topic: String,
    /// `PulsarSubscription`.
    pub subscription: String,
}

/// The topics that such a gateway reads, and what its uris stand for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Followed {
    /// Each topic by the stream that it is here.
    pub streams: BTreeMap<String, PulsarTopic>,
    /// What each uri stands for: a stream, and a consumer of the subscription's name.
    pub uris: BTreeMap<String, String>,
}

impl Followed {
    /// Reads the entries by their uris. A stream is named after its topic, once however many uris read it.
    ///
    /// # Errors
    ///
    /// [`InvalidLogPlace`] for a topic that is none.
    pub fn new(entries: BTreeMap<String, ResolverEntry>) -> Result<Self, InvalidLogPlace> {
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
        // Two clusters may have topics of one name.
        while self.streams.contains_key(&stream) {
            number += 1;
            stream = format!("{first}_{number}");
        }
        self.streams.insert(stream.clone(), topic);
        stream
    }
}

/// Returns the name of a topic's slot as far as it can name a stream.
fn stream_name(topic: &str) -> String {
    let name = object_name(topic);
    let name = name.strip_prefix("persistent:__").unwrap_or(&name);
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
    let name = name.chars().map(|c| if is_plain(c) { c } else { '_' });
    let name: String = name
        .skip_while(|c| !c.is_ascii_alphanumeric())
        // With room for a number.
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
    fn a_name_of_any_characters_stands_for_a_subscription() {
        let names = [("database|subscription", "shop/search"), ("orders", "shop")];
        let names = names.map(|(name, uri)| (name.to_owned(), uri.to_owned()));
        let uris = Uris::new(names.into());
        assert_eq!(uris.meant("database|subscription"), "shop/search");
        assert_eq!(uris.meant("orders"), "shop");
        assert_eq!(uris.meant("orders/mail"), "orders/mail", "no name");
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
