//! The output plugins whose slots are read. A slot has its plugin for life, so nothing else remembers it.

use std::str::FromStr;

/// An output plugin of logical decoding.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Plugin {
    /// PostgreSQL's own.
    #[default]
    Pgoutput,
    /// That of the extension pglogical; see [`crate::pglogical`].
    Pglogical,
}

impl Plugin {
    /// Returns the name that PostgreSQL knows it by.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pgoutput => "pgoutput",
            Self::Pglogical => "pglogical_output",
        }
    }
}

/// The text names no plugin that is read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the plugin {0:?} is not read; use pgoutput or pglogical_output")]
pub struct UnknownPlugin(String);

impl FromStr for Plugin {
    type Err = UnknownPlugin;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Pgoutput, Self::Pglogical].into_iter();
        let found = all.find(|plugin| plugin.as_str() == text);
        found.ok_or_else(|| UnknownPlugin(text.to_owned()))
    }
}

/// Returns the name of the replication set of a slot of [`Plugin::Pglogical`]. Both may have 63 bytes: the checksum
/// tells long names apart.
#[must_use]
pub fn replication_set(slot: &str) -> String {
    format!(
        "pgcapture_{slot:.44}_{:08x}",
        crc32c::crc32c(slot.as_bytes())
    )
}
