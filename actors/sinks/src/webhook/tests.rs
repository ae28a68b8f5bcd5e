//! Tests of the webhook sink against servers.

mod fixtures;
mod receiver;
mod transport;
