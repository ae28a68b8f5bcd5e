//! The bincode encoding of row values.

use serde::{Serialize, de::DeserializeOwned};

use super::StoreError;

/// The maximum size of a stored value. A thousand sources with their gaps stay far below it, and it
/// keeps a corrupt length from causing a larger allocation.
pub(crate) const VALUE_BYTES_MAX: usize = 16 << 20;

pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, StoreError> {
    bincode::serde::encode_to_vec(value, bincode::config::standard()).map_err(|error| {
        StoreError::Failed {
            what: error.to_string(),
        }
    })
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, StoreError> {
    let config = bincode::config::standard().with_limit::<VALUE_BYTES_MAX>();
    let damaged = |what: String| StoreError::Damaged { what };
    let (value, length) = bincode::serde::decode_from_slice(bytes, config)
        .map_err(|error| damaged(error.to_string()))?;
    if length == bytes.len() {
        Ok(value)
    } else {
        Err(damaged("a value has trailing bytes".to_owned()))
    }
}
