//! Makes the broker remove entries that no consumer needs, and keeps a copy of them for the checkers.

use anyhow::Result;
use pgcapture_harness::{EntryId, Pulsar, SOURCE, TopicMessage, until};
use serde_json::{Value, json};

/// Subscription that retains the messages that are not archived yet, because the namespace has no
/// retention.
const SUBSCRIPTION: &str = "archive";

/// Every message that the topic has held.
#[derive(Default)]
pub(super) struct Archive {
    messages: Vec<TopicMessage>,
    last: Option<EntryId>,
}

/// Returns the admin API path of one of the topic's resources.
pub(super) fn path(resource: &str) -> String {
    format!("/admin/v2/persistent/public/default/{SOURCE}{resource}")
}

impl Archive {
    /// Creates the topic and the archive subscription. Must be called before the first write.
    pub(super) async fn create(pulsar: &Pulsar) -> Result<Self> {
        let subscription = path(&format!("/subscription/{SUBSCRIPTION}"));
        pulsar.put(&subscription, Value::Null).await?;
        Ok(Self::default())
    }

    async fn update(&mut self, pulsar: &Pulsar) -> Result<()> {
        let (messages, last) = pulsar.messages_after(SOURCE, self.last).await?;
        self.messages.extend(messages);
        self.last = last;
        Ok(())
    }

    pub(super) async fn finish(&mut self, pulsar: &Pulsar) -> Result<Vec<TopicMessage>> {
        self.update(pulsar).await?;
        Ok(std::mem::take(&mut self.messages))
    }

    /// Lets the broker remove the ledgers that every subscription has acknowledged, as its default policy does.
    pub(super) async fn remove_acknowledged(&mut self, pulsar: &Pulsar) -> Result<()> {
        pulsar.put(&path("/unload"), Value::Null).await?;
        self.update(pulsar).await?;
        if let Some((ledger, entry)) = self.last {
            let reset = path(&format!("/subscription/{SUBSCRIPTION}/resetcursor"));
            let position = json!({"ledgerId": ledger, "entryId": entry, "batchIndex": -1});
            pulsar.post(&reset, position).await?;
        }
        pulsar.post(&path("/trim"), Value::Null).await.map(drop)
    }

    /// Empties the topic and its state topic, as a TTL does. The writer must be stopped.
    pub(super) async fn remove_everything(&mut self, pulsar: &Pulsar) -> Result<()> {
        until("the consumers to finish the topic", async || {
            let stats = pulsar.get(&path("/stats")).await;
            let stats = stats.map_err(|error| error.to_string())?;
            let subscriptions = stats.get("subscriptions").and_then(Value::as_object);
            let mut subscriptions = subscriptions.into_iter().flatten();
            let lagging = subscriptions.find(|(name, about)| {
                let is_consumer = *name != SUBSCRIPTION && !name.starts_with("pgcapture");
                is_consumer && about.get("msgBacklog") != Some(&json!(0))
            });
            lagging.map_or(Ok(()), |(name, about)| Err(format!("{name}: {about}")))
        })
        .await?;
        self.update(pulsar).await?;
        for topic in ["", "-pgcapture-state"] {
            let resource = |name: &str| path(&format!("{topic}/{name}"));
            pulsar.put(&resource("unload"), Value::Null).await?;
            until("an empty topic", async || {
                let truncated = pulsar.delete(&resource("truncate")).await;
                truncated.map_err(|error| error.to_string())?;
                let stats = pulsar.get(&resource("internalStats")).await;
                let stats = stats.map_err(|error| error.to_string())?;
                let is_empty = stats.get("numberOfEntries") == Some(&json!(0));
                is_empty.then_some(()).ok_or(stats.to_string())
            })
            .await?;
        }
        Ok(())
    }
}
