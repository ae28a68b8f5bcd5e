//! Topic lookup: finds the broker that owns a topic and connects to it, directly or through a
//! proxy.

use pgcapture_engine::log::backend::PulsarTopic;
use pulsar::proto::{
    BaseCommand, CommandLookupTopic, CommandLookupTopicResponse, base_command::Type,
    command_lookup_topic_response::LookupType,
};

use super::{
    credentials::Authenticator,
    error::PulsarError,
    link::{Broker, Link},
    rest,
};

/// Brokers redirect to each other while a topic moves.
const REDIRECTS_MAX: usize = 20;

/// The lookup of one topic, starting at one address of the service URL.
#[derive(Clone, Copy)]
pub(super) struct Lookup<'a> {
    pub(super) topic: &'a PulsarTopic,
    /// `host:port`.
    pub(super) address: &'a str,
    pub(super) listener_name: Option<&'a str>,
    pub(super) authenticator: &'a Authenticator,
}

impl Lookup<'_> {
    /// Connects to the broker that owns the topic.
    pub(super) async fn connect(self) -> Result<Link, PulsarError> {
        let address = if self.topic.scheme.is_http() {
            // Boxed, because the future is large and every connection would contain it.
            Box::pin(self.over_http()).await?
        } else {
            self.address.to_owned()
        };
        let first = Broker {
            is_tls: self.topic.scheme.is_tls(),
            address,
            proxy_target: None,
        };
        let mut link = Link::connect(&first, self.authenticator).await?;
        let (mut current, mut is_authoritative) = (first.clone(), false);
        for _ in 0..REDIRECTS_MAX {
            let response = self.request(&mut link, is_authoritative).await?;
            let (plain, tls) = (
                response.broker_service_url(),
                response.broker_service_url_tls(),
            );
            let owner = self.broker_address(plain, tls)?;
            let mut next = first.clone();
            if response.proxy_through_service_url() {
                next.proxy_target = Some(owner);
            } else {
                next.address = owner;
            }
            if next != current {
                link = Link::connect(&next, self.authenticator).await?;
                current = next;
            }
            if response.response() == LookupType::Connect {
                return Ok(link);
            }
            is_authoritative = response.authoritative();
        }
        Err(PulsarError::Protocol {
            what: "the lookup was redirected too many times",
        })
    }

    async fn request(
        self,
        link: &mut Link,
        is_authoritative: bool,
    ) -> Result<CommandLookupTopicResponse, PulsarError> {
        let build = |request_id| BaseCommand {
            r#type: Type::Lookup.into(),
            lookup_topic: Some(CommandLookupTopic {
                topic: self.topic.full_name(),
                request_id,
                authoritative: Some(is_authoritative),
                advertised_listener_name: self.listener_name.map(str::to_owned),
                ..CommandLookupTopic::default()
            }),
            ..BaseCommand::default()
        };
        let response = link.request(build).await?.lookup_topic_response;
        let response = response.unwrap_or_default();
        if response.response() == LookupType::Failed {
            let error = response.error.unwrap_or_default();
            return Err(PulsarError::from_broker(
                error,
                response.message().to_owned(),
            ));
        }
        Ok(response)
    }

    /// Returns the owner's address for the binary protocol.
    async fn over_http(self) -> Result<String, PulsarError> {
        let (scheme, address) = (self.topic.scheme.as_str(), self.address);
        let path = rest::topic_path(self.topic);
        let listener = self.listener_name.map(rest::encode);
        let query = listener.map_or_else(String::new, |name| format!("?listenerName={name}"));
        let url = format!("{scheme}://{address}/lookup/v2/topic/{path}{query}");
        let response = rest::get(&url, self.authenticator).await?;
        let field = |name| response.get(name).and_then(|url| url.as_str());
        let [plain, tls] = ["brokerUrl", "brokerUrlTls"].map(|name| field(name).unwrap_or(""));
        self.broker_address(plain, tls)
    }

    /// Returns `host:port` from the plain or the TLS URL, whichever matches the service URL's
    /// scheme. A proxy accepts only this form.
    fn broker_address(self, plain: &str, tls: &str) -> Result<String, PulsarError> {
        let (url, what) = if self.topic.scheme.is_tls() {
            (tls, "the topic's broker advertises no TLS address")
        } else {
            (plain, "the topic's broker advertises no plaintext address")
        };
        let (_, address) = url
            .split_once("://")
            .ok_or(PulsarError::Protocol { what })?;
        Ok(address.trim_end_matches('/').to_owned())
    }
}
