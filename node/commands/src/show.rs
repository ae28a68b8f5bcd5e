//! What people and programs are shown: each thing as a view, and views as tables, JSON, YAML or variables.
//!
//! `output` has the forms, `check` and `health` say what is wrong and what to do, `awaited` what `--until` waits
//! for. The other modules have one thing each.

pub mod output;

pub(crate) mod plain;

pub(crate) mod awaited;

pub(crate) mod check;

pub(crate) mod health;

pub(crate) mod source;

pub(crate) mod slot;

pub(crate) mod stream;
pub(crate) mod verification;

pub(crate) mod consumer;

pub(crate) mod dump;

pub(crate) mod replica;

pub(crate) mod upgrade;

pub(crate) mod cluster;

pub(crate) mod certificate;
