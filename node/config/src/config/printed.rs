//! Serializes a configuration value through `Display`, which matches its syntax in the file.

use std::fmt::Display;

use serde::Serializer;

#[expect(clippy::ref_option, reason = "the signature that serde asks for")]
pub(super) fn printed<T: Display, S: Serializer>(
    value: &Option<T>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    match value {
        Some(value) => serializer.collect_str(value),
        None => serializer.serialize_none(),
    }
}
