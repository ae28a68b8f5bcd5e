//! The initial copy of a replica, between databases of a real server.

#[cfg(test)]
mod boundary;
#[cfg(test)]
mod refusals;
#[cfg(test)]
mod schema;
#[cfg(test)]
mod world;

#[path = "../postgres/address.rs"]
mod address;
