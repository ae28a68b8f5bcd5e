//! Reading a source's change log from another node, over real connections and across every kind of
//! owner change.

#[path = "../../../actors/tests/log/apart.rs"]
mod apart;
#[path = "../../../actors/tests/log/checks.rs"]
mod checks;
#[path = "../../../actors/tests/log/rows.rs"]
mod rows;

mod cluster;
mod contract;
mod failover;
mod missing_ranges;
mod rejections;
