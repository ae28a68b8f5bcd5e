//! The SQL and external programs for the initial copy of a logical replica.
//!
//! In order of use: `preflight`, `source_checks` and `encoding` run the checks. `snapshot` takes the source snapshot and
//! finds its position. `tables` lists the tables to copy, and `unused` adds objects that later DDL may need.
//! `programs` and `archive` dump the schema.
//! `guarded` keeps the owners' code from running as the replica's role while the schema is restored,
//! and `superuser_code` finds the objects for which that is impossible. `column_order` keeps the order
//! of inherited columns, and `key_order` that of indexes and foreign keys.
//! `target` manages the replica, its lock and the marker of an unfinished copy. `rows` copies the
//! rows. `whole` adds the steps for copying the whole schema, and `resume` continues an interrupted
//! copy. [`crate::copy`] runs these steps. `trial` restores only the schema, and rolls it back.

mod archive;
mod bin_dirs;
mod code_entries;
mod column_order;
mod corrections;
mod encoding;
mod error;
mod guarded;
mod key_order;
mod locale;
mod preflight;
mod programs;
mod refresh;
mod resume;
mod rows;
mod selected;
mod session;
mod snapshot;
mod source_checks;
pub(super) mod superuser_code;
mod superuser_statements;
mod tables;
mod target;
mod trial;
mod unused;
mod whole;

pub use self::{
    archive::Archive,
    error::CopyError,
    guarded::Section,
    preflight::{Finding, preflight},
    programs::Programs,
    refresh::{MaterializedView, Refreshes},
    resume::UnfinishedCopy,
    rows::Stream,
    snapshot::{ServerRun, Snapshot},
    tables::{CopyTable, Plan, Scope},
    target::Target,
    trial::TrialFindings,
    whole::{LACKS_MEMBERSHIP, Unsupported, owners_without_membership, unsupported},
};
pub(super) use self::{
    refresh::database_search_path, rows::copy_pages, tables::ALL_PAGES, trial::TrialRestore,
};
