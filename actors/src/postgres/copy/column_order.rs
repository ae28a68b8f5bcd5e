//! Reads the templates that keep the column order of tables with `INHERITS`. See [`with_column_order`].
//!
//! [`with_column_order`]: pgcapture_engine::apply::initial_copy::with_column_order

use pgcapture_engine::apply::initial_copy::{ColumnTemplate, ColumnTemplates};

use super::{CopyError, Target};
use crate::postgres::{Connection, PgError};

const TEMPLATES: &str = include_str!("column_order.sql");

/// First version in which a child's column may be generated only if the parent's column is.
const GENERATED_MUST_MATCH_SINCE: u32 = 160_000;

impl Target {
    /// Returns the temporary template tables that give inheriting tables the source's column order on
    /// this replica. `source` must have joined the archive's snapshot.
    pub async fn column_templates(
        &mut self,
        source: &mut Connection,
    ) -> Result<ColumnTemplates, CopyError> {
        let must_match = self.connection.server_version() >= GENERATED_MUST_MATCH_SINCE;
        let templates = read(source, must_match).await;
        templates.map_err(CopyError::on_source("read the order of inherited columns"))
    }
}

async fn read(
    source: &mut Connection,
    generated_must_match: bool,
) -> Result<ColumnTemplates, PgError> {
    let sql = format!(
        "SET LOCAL quote_all_identifiers = on; {}; SET LOCAL quote_all_identifiers = off",
        TEMPLATES.replace("$generated_must_match", &generated_must_match.to_string())
    );
    let mut templates = ColumnTemplates::new();
    for row in source.simple_query(&sql).await? {
        let template = ColumnTemplate {
            name: row.get("template")?,
            definition: row.get("definition")?,
        };
        templates.insert(row.get("name")?, template);
    }
    Ok(templates)
}
