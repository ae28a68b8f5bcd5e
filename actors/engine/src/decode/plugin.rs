//! The supported logical decoding output plugins.
//!
//! A slot's plugin never changes, so pgcapture does not store it separately.

use std::str::FromStr;

/// A logical decoding output plugin.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Plugin {
    /// PostgreSQL's built-in plugin.
    #[default]
    Pgoutput,
    /// The plugin of the pglogical extension. See [`crate::decode::pglogical`].
    Pglogical,
}

impl Plugin {
    /// Returns the plugin's name in PostgreSQL.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Pgoutput => "pgoutput",
            Self::Pglogical => "pglogical_output",
        }
    }
}

/// The name is not a supported plugin.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("plugin {0:?} is not supported; use pgoutput or pglogical_output")]
pub struct UnknownPlugin(String);

impl FromStr for Plugin {
    type Err = UnknownPlugin;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut all = [Self::Pgoutput, Self::Pglogical].into_iter();
        let found = all.find(|plugin| plugin.as_str() == text);
        found.ok_or_else(|| UnknownPlugin(text.to_owned()))
    }
}

/// Returns the replication set name for a [`Plugin::Pglogical`] slot. Slot and set names are both
/// limited to 63 bytes, so the slot name is truncated and a checksum keeps long names distinct.
#[must_use]
pub fn replication_set(slot: &str) -> String {
    format!(
        "pgcapture_{slot:.44}_{:08x}",
        crc32c::crc32c(slot.as_bytes())
    )
}
