//! An experiment on replicas that follow: node, source, replica and the ways between them break during the first
//! copy and while changes are applied, and the schema changes all the time.
//!
//! The judge asks the two databases and never the node: at every look the replica must be a state that the source
//! has had, and in the end it must be the source's, row by row.

mod judge;
mod load;
pub mod scenario;
mod site;
