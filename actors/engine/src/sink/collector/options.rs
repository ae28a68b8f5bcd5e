//! The settings of a collector.

use crate::sink::{event::Batching, settings::Settings};

#[derive(Debug)]
pub struct Collecting {
    pub settings: Settings,
    pub batching: Batching,
    /// Whether the sink gets schema events. It then handles renamed and replaced tables.
    pub follows_schemas: bool,
    /// Whether the sink itself notices a row whose unchanged values its target lacks.
    pub fills_unchanged: bool,
    pub mask_key: Option<Vec<u8>>,
}
