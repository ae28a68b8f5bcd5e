//! Builders for the tests of this module.

use crate::cluster::Options;

/// Returns the options of a sink that has these besides `to`.
pub(super) fn options(pairs: &[(&str, &str)]) -> Options {
    let pairs = [("to", "kafka://broker:9092/shop")].iter().chain(pairs);
    pairs
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect()
}
