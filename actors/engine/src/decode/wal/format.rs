//! The WAL format parameters that vary by server and major version.

/// The page and segment sizes of a server's WAL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WalLayout {
    pub page_bytes: u64,
    pub segment_bytes: u64,
}

/// The version-specific WAL details that the reader depends on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Format {
    /// `XLOG_PAGE_MAGIC`. It changes with every format change, even between betas.
    pub(super) magic: u16,
    /// The page image flags that indicate compression.
    pub(super) compressed_image: u8,
    /// Size of `xl_xact_stats_item`.
    pub(super) statistic_bytes: usize,
}

impl Format {
    /// Returns the format for a `server_version_num`, or `None` if the version is unsupported.
    ///
    /// Add a major version only after the differential test passes on it. Older minor versions are
    /// excluded because they release catalog rows too early when a slot is advanced with SQL.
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
