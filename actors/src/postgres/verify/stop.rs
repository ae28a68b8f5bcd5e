//! The savepoint around the work on one table, and the errors that end only that work.

use crate::postgres::copy::CopyError;

pub(super) const BEGIN: &str = "SAVEPOINT one_table";
pub(super) const UNDO: &str = "ROLLBACK TO one_table; RELEASE one_table";

/// SQLSTATEs that indicate concurrent DDL: undefined table, schema or column, lock timeout, and
/// deadlock.
const CONCURRENT_DDL_SQLSTATES: [&str; 5] = ["42P01", "3F000", "42703", "55P03", "40P01"];

/// Why the work on a table ended early.
#[derive(Debug)]
pub enum Stop {
    /// The table has been altered since the snapshot.
    Altered,
    Problem(String),
    Failed(CopyError),
}

impl From<CopyError> for Stop {
    fn from(error: CopyError) -> Self {
        let (CopyError::Source { source, .. } | CopyError::Target { source, .. }) = &error else {
            return Self::Failed(error);
        };
        match source.server_error() {
            Some(server) if CONCURRENT_DDL_SQLSTATES.contains(&server.sqlstate.as_str()) => {
                Self::Altered
            }
            Some(server) => Self::Problem(format!("{error}: {}", server.message)),
            None => Self::Failed(error),
        }
    }
}

impl Stop {
    /// Returns the problem to report for the table.
    ///
    /// # Errors
    ///
    /// Returns an error that ends the whole comparison.
    pub fn problem(self) -> Result<String, CopyError> {
        match self {
            Self::Altered => {
                Ok("the table was altered, truncated or locked during verification, or a partition awaits DETACH … FINALIZE".to_owned())
            }
            Self::Problem(problem) => Ok(problem),
            Self::Failed(error) => Err(error),
        }
    }
}
