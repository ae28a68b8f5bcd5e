//! The parts of the world against the real programs.

mod pulsar;
mod servers;
