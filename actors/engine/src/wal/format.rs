//! What differs between the logs of servers.

/// How a server lays out its log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalLayout {
    /// Bytes of a page.
    pub page_bytes: u64,
    /// Bytes of a file.
    pub segment_bytes: u64,
}

/// The log of one major version, as far as it differs in what is read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Format {
    /// `XLOG_PAGE_MAGIC`: changes with every change of the format, between betas too.
    pub(super) magic: u16,
    /// The flags of a page image that say it is compressed.
    pub(super) compressed_image: u8,
    /// Size of `xl_xact_stats_item`.
    pub(super) statistic_bytes: usize,
}

impl Format {
    /// Returns the format of a `server_version_num`. A major is added here when the differential test passes on it.
    /// Older minor versions let go of catalog rows too early when a slot is moved by SQL.
    #[must_use]
    pub const fn of(version: u32) -> Option<Self> {
        let (magic, compressed_image, statistic_bytes) = match (version / 10_000, version % 10_000)
        {
            (14, 18..) => (0xD10D, 0x02, 0),
            (15, 13..) => (0xD110, 0x1C, 12),
            (16, 9..) => (0xD113, 0x1C, 12),
            (17, 5..) => (0xD116, 0x1C, 12),
            (18, _) => (0xD118, 0x1C, 16),
            (19, _) => (0xD122, 0x1C, 16),
            _ => return None,
        };
        Some(Self {
            magic,
            compressed_image,
            statistic_bytes,
        })
    }
}
