//! Encodes events as JSON, in pgcapture's own format or in Debezium's.

mod debezium;
mod encoder;
pub(crate) mod json;
mod output;

use pgcapture_engine::sink::settings::Format;

pub use self::{
    encoder::{Encoder, Unencodable},
    output::Output,
};
use crate::sink::Target;

/// Returns the encoder for a target's format. `prefix` is Debezium's `topic.prefix`.
#[must_use]
pub fn encoder(target: &Target, prefix: &str) -> Box<dyn Encoder> {
    match target.format {
        Format::Debezium => Box::new(debezium::Debezium::new(target, prefix)),
        Format::Json | Format::Parquet => Box::new(json::Json::default()),
    }
}
