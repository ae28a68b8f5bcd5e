//! The scenario `pulsar`: `pg2pulsar` writes a topic, a node and a `gateway` each serve a consumer from it, and all
//! of them, the broker, the bookie and PostgreSQL are struck in turn.
//!
//! [`world`] has the processes, [`fault`] says what strikes them, [`scenario`] runs it all. The log that the judges see
//! is the topic as the broker has it ([`topic`]), not what a node makes of it.

pub mod fault;
pub mod scenario;
pub mod topic;
pub mod world;
