//! The applier against a real PostgreSQL: what is committed on the source is in the target, once, whatever ends a
//! session on the way; what does not fit is told.

#[path = "../agent/world.rs"]
#[expect(dead_code, reason = "the tests of the agent look at its log")]
mod world;

mod pair;

mod position;

mod rows;

mod conflicts;

mod schema;

mod faults;

#[path = "../postgres/address.rs"]
mod address;
