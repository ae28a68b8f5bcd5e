//! The targets of the files sink: an S3 server, and DuckDB as the reader of the files.

mod duckdb;
mod s3;

pub use self::{duckdb::DuckDb, s3::S3};
