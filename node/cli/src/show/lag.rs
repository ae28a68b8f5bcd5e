//! Table, explanation and `--until` conditions of a delay.

use pgcapture_api::{
    lag::{LagView, Severity},
    phrase,
};

use crate::show::{
    awaited::{Until, WaitTarget},
    output::{Column, View},
    plain::plain,
};

fn seconds(seconds: Option<f64>) -> String {
    seconds.map_or_else(|| "–".to_owned(), phrase::seconds)
}

impl View for LagView {
    const COLUMNS: &'static [Column] = &[
        ("NAME", false),
        ("SOURCE", false),
        ("DELAY", false),
        ("CAUSE", false),
        ("TO READER", true),
        ("TO LOG", true),
        ("TO SESSION", true),
        ("TO ACK", true),
    ];

    fn cells(&self) -> Vec<String> {
        let cause = self.cause.label().to_owned();
        let own = [
            self.id.clone(),
            self.source.clone(),
            seconds(self.delay_seconds),
            cause,
        ];
        let stages = self.stages.all().map(|(_, it)| seconds(it));
        own.into_iter().chain(stages).collect()
    }

    fn explanation(&self) -> Option<String> {
        let mut text = format!("{}\n\n", plain(&self.summary));
        for (name, value) in self.stages.all() {
            text.push_str(&format!("  {name:<26} {:>10}\n", seconds(value)));
        }
        match (self.code.as_str(), plain(&self.next).as_ref()) {
            (_, "") => {}
            ("", next) => text.push_str(&format!("\nnext: {next}\n")),
            (code, next) => text.push_str(&format!("\nnext ({code}): {next}\n")),
        }
        Some(text)
    }
}

impl WaitTarget for LagView {
    fn reaches(&self, until: Until) -> bool {
        match until {
            Until::Healthy => self.severity <= Severity::Note,
            Until::CaughtUp | Until::Done => {
                self.severity <= Severity::Note && self.lag_bytes == Some(0)
            }
        }
    }

    fn source(&self) -> Option<&str> {
        Some(&self.source)
    }
}
