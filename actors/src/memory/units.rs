//! Converts bytes to the permits of a semaphore.

const UNIT_BYTES: usize = 1_024;

/// Stays below the limit of tokio's semaphore on every platform.
const UNITS_MAX: u32 = 1 << 28;

pub(super) fn units_of(bytes: usize) -> u32 {
    u32::try_from(bytes / UNIT_BYTES).map_or(UNITS_MAX, |units| units.clamp(1, UNITS_MAX))
}
