//! Safe wrappers for the functions of librdkafka that the rdkafka crate lacks.

mod flush;
mod topic_ids;

pub use self::{flush::flush, topic_ids::topic_ids};
