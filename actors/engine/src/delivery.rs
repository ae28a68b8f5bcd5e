//! Delivers changes to consumers and tracks their acknowledgements.

pub mod capture_frame;
pub mod capture_options;
pub mod dump_marks;
pub mod filter;
pub mod ledger;
pub mod readers;
pub mod schemas;
pub mod splice;
pub mod subscription;
pub mod uris;
