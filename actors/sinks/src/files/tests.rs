//! Tests of the files sink. DuckDB reads what it writes.

mod commits;
mod rows;
mod s3;
mod support;
mod types;
