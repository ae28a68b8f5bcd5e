//! Command output: renders the views of `pgcapture_api` as a table, JSON, YAML or shell variables.
//!
//! `output` implements the formats. `check` and `health` report problems and next steps. `awaited`
//! defines the conditions for `--until`. The other modules each cover one kind of resource.

pub mod output;

pub mod plain;

pub(crate) mod awaited;

pub(crate) mod check;

pub(crate) mod health;

pub(crate) mod doctor;

pub(crate) mod source;

pub(crate) mod slot;

pub(crate) mod stream;
pub(crate) mod verification;

pub(crate) mod consumer;

pub(crate) mod lag;

pub(crate) mod dump;

pub(crate) mod replica;

pub(crate) mod sink;

pub(crate) mod upgrade;

pub(crate) mod cluster;

pub(crate) mod certificate;
