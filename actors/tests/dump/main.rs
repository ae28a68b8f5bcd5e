//! Reading existing rows from real servers: what is read, at which position, and what can go wrong.

#[cfg(test)]
mod encodings;
#[cfg(test)]
mod faults;
#[cfg(test)]
mod planning;
#[cfg(test)]
mod positions;
#[cfg(test)]
mod ranges;
#[cfg(test)]
mod world;
#[cfg(test)]
mod zoo;

#[path = "../postgres/address.rs"]
mod address;
