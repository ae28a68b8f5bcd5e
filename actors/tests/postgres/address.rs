//! A server of the test world, as our own client reaches it.

#![allow(dead_code, reason = "each program uses a part")]

use pgcapture_actors::postgres::Config;
use pgcapture_world::Server;

pub(crate) trait Address {
    /// Over TCP.
    fn config(&self, database: &str) -> Config;
    /// Over its unix socket.
    fn unix_config(&self, database: &str) -> Config;
}

impl Address for Server {
    fn config(&self, database: &str) -> Config {
        Config::parse(&self.url(database)).expect("an address")
    }

    fn unix_config(&self, database: &str) -> Config {
        Config::parse(&self.unix_url(database)).expect("an address")
    }
}
