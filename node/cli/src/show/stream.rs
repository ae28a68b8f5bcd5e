//! Table and `--until` conditions of a stream.

use pgcapture_api::stream::StreamView;
use pgcapture_config::units::human_bytes;

use crate::show::{
    awaited::{Until, WaitTarget},
    output::{Column, View},
};

impl View for StreamView {
    const COLUMNS: &'static [Column] = &[
        ("STREAM", false),
        ("SOURCE", false),
        ("HEALTH", false),
        ("SIZE", false),
        ("EARLIEST", false),
        ("LAST", false),
        ("CONSUMERS", false),
        ("EARLIEST TIME", true),
        ("LAST TIME", true),
        ("SEGMENTS", true),
        ("EPOCH", true),
    ];

    fn cells(&self) -> Vec<String> {
        let or_dash = |text: &Option<String>| text.clone().unwrap_or_else(|| "–".to_owned());
        vec![
            self.stream.clone(),
            self.source.clone(),
            self.health.clone(),
            human_bytes(self.bytes),
            or_dash(&self.earliest),
            or_dash(&self.last),
            self.consumers.to_string(),
            or_dash(&self.earliest_time),
            or_dash(&self.last_time),
            self.segments.to_string(),
            self.epoch.to_string(),
        ]
    }

    fn hint(&self) -> Option<String> {
        let is_well = self.health_reason.is_empty();
        (!is_well).then(|| format!("! {}: {}", self.stream, self.health_reason))
    }
}

impl WaitTarget for StreamView {
    fn reaches(&self, until: Until) -> bool {
        match until {
            Until::Healthy | Until::CaughtUp | Until::Done => self.health == "writable",
        }
    }
}
