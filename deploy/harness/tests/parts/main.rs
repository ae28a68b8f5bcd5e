//! Tests of the harness components against real PostgreSQL and Pulsar.

mod pulsar;
mod servers;
