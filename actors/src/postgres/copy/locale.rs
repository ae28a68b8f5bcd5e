//! `pg_dump` prints constants of type `money` in the source's locale, and does not name that locale.

use super::CopyError;
use crate::postgres::Connection;

const INVALID_PARAMETER_VALUE: &str = "22023";

/// Gives the replica's session the source's `lc_monetary`, if its server has that locale.
pub(super) async fn adopt_monetary_locale(
    source: &mut Connection,
    replica: &mut Connection,
) -> Result<(), CopyError> {
    let locale = source
        .query_value("SELECT current_setting('lc_monetary')", &[])
        .await;
    let locale: String = locale.map_err(CopyError::on_source("read lc_monetary"))?;
    match replica
        .query("SELECT set_config('lc_monetary', $1, false)", &[&locale])
        .await
    {
        Ok(_) => Ok(()),
        // Few schemas have a `money` constant, so a missing locale must not prevent the copy.
        Err(error) if error.has_sqlstate(INVALID_PARAMETER_VALUE) => {
            tracing::info!(
                locale,
                "the replica lacks the source's lc_monetary; money constants are parsed in its own locale"
            );
            Ok(())
        }
        Err(error) => Err(CopyError::on_target("set lc_monetary")(error)),
    }
}
