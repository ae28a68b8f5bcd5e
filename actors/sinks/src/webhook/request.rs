//! Encodes events into the body of one request, and signs it.

use std::sync::Arc;

use pgcapture_engine::{lsn::PgTime, sink::event::Event};

use super::{config::Config, id::Ids};
use crate::{
    format::{self, Encoder, Output, Unencodable},
    sink::Target,
};

/// A JSON array of the leading events of a slice.
pub(super) struct Payload {
    /// `None` if the format has no representation for any of the events.
    pub(super) body: Option<String>,
    /// At least 1, unless the slice is empty.
    pub(super) event_count: usize,
}

pub(super) struct Signed {
    pub(super) id: String,
    pub(super) timestamp: String,
    pub(super) signature: String,
    pub(super) body: String,
}

pub(super) struct Builder {
    config: Arc<Config>,
    encoder: Box<dyn Encoder>,
    ids: Ids,
}

impl Builder {
    pub(super) fn new(target: &Target, config: Arc<Config>) -> Self {
        Self {
            config,
            encoder: format::encoder(target, &target.names.source),
            ids: Ids::new(target),
        }
    }

    /// Encodes as many leading events as fit into `limit` bytes. The first event may exceed
    /// `limit`, up to `max_body_bytes`. Returns the reason if the first event can never be sent.
    pub(super) fn encode(
        &mut self,
        events: &[Event],
        limit: usize,
        now: PgTime,
    ) -> Result<Payload, String> {
        let max = self.config.max_body_bytes;
        let mut body = Output::limited(max);
        let mut event_count = 0;
        for event in events {
            let start = body.len();
            body.push(if start == 0 { '[' } else { ',' });
            let encoded = self.encoder.event(event, now, &mut body);
            let size = body.size() + "]".len();
            match encoded {
                Err(Unencodable(reason)) if event_count == 0 => return Err(reason),
                Ok(()) if body.size() == start + 1 => body.rewind(start),
                Ok(()) if event_count == 0 && size > max => {
                    return Err(format!(
                        "its request would have {size} bytes, and max_body_bytes is {max}"
                    ));
                }
                Ok(()) if event_count == 0 || size <= limit.min(max) => {}
                Ok(()) | Err(_) => {
                    body.rewind(start);
                    break;
                }
            }
            event_count += 1;
        }
        Ok(Payload {
            body: (!body.is_empty()).then(|| body.into_text() + "]"),
            event_count,
        })
    }

    /// Signs the `body` of `events` for an attempt at the time `now`.
    pub(super) fn sign(
        &self,
        events: &[Event],
        occurrence: u128,
        body: String,
        now: PgTime,
    ) -> Signed {
        let id = self.ids.id(events, occurrence);
        let timestamp = (now.unix_micros() / 1_000_000).to_string();
        let keys = self.config.keys.iter();
        let signatures: Vec<_> = keys.map(|key| key.sign(&id, &timestamp, &body)).collect();
        Signed {
            id,
            timestamp,
            signature: signatures.join(" "),
            body,
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::sink::{cells::Cells, event::Body, settings::Format, table::Table};

    use super::*;
    use crate::testing::{event, name, target};

    /// Writes an event as its table's name, and fails halfway through the name `bad`.
    struct Names;

    impl Encoder for Names {
        fn event(&mut self, event: &Event, _: PgTime, out: &mut Output) -> Result<(), Unencodable> {
            out.push_str(&event.table().unwrap().table);
            match out.ends_with("bad") {
                true => Err(Unencodable("column x".to_owned())),
                false => Ok(()),
            }
        }

        fn key(&mut self, _: &Arc<Table>, _: &Cells, _: &mut Output) -> Result<(), Unencodable> {
            unreachable!("requests have no keys")
        }

        fn message_key(&mut self, _: &str, _: &mut Output) {
            unreachable!("requests have no keys")
        }
    }

    fn encode(names: &[&str], limit: usize) -> Result<(String, usize), String> {
        let mut target = target("http://127.0.0.1/", Format::Json, &[]);
        let secret = format!("whsec_{}", "A".repeat(32));
        target.secrets.0.insert("secret".to_owned(), secret);
        let mut config = Config::parse(&target).unwrap();
        config.max_body_bytes = 10;
        let mut builder = Builder::new(&target, Arc::new(config));
        builder.encoder = Box::new(Names);
        let events = names.iter().map(|it| event(1, Body::Truncate(name(it))));
        let payload = builder.encode(&events.collect::<Vec<_>>(), limit, PgTime(0))?;
        Ok((payload.body.unwrap_or_default(), payload.event_count))
    }

    #[test]
    fn a_body_ends_at_the_limit_or_before_an_event_that_cannot_be_sent() {
        for (names, limit, body, count) in [
            (&["1", "2", "3"][..], 7, "[1,2,3]", 3),
            (&["1", "2", "3"], 6, "[1,2]", 2),
            (&["12345678", "2"], 4, "[12345678]", 1),
            (&["1", "bad", "3"], 10, "[1]", 1),
            (&["", "1", "", "2"], 10, "[1,2]", 4),
            (&["", "123456789"], 10, "", 1),
        ] {
            assert_eq!(encode(names, limit), Ok((body.to_owned(), count)));
        }
        assert_eq!(encode(&["bad", "1"], 10), Err("column x".to_owned()));
        assert!(encode(&["123456789"], 10).unwrap_err().contains("11 bytes"));
    }
}
