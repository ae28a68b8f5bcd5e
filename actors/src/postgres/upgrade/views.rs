//! Refreshes the materialized views of the database that is about to become the source.
//!
//! The catalog does not record what a function with a string body reads. The locks of a refresh show it.

use pgcapture_engine::apply::{
    late_refreshes::{ViewFile, ViewFiles},
    refresh_order::{Outcome, RefreshOrder},
};

use super::database::{Database, NAME, RELATIONS};
use crate::postgres::{
    PgError, Row,
    copy::{MaterializedView, Refreshes, superuser_code},
    quote_ident, quote_literal,
};

const LOCKED_VIEWS: &str = "SELECT nspname AS schema, relname AS view FROM pg_catalog.pg_locks \
     JOIN pg_catalog.pg_class c ON c.oid = relation JOIN pg_catalog.pg_namespace n ON n.oid = relnamespace \
     WHERE pid = pg_backend_pid() AND relkind = 'm'";

/// A materialized view that is populated on the source but could not be refreshed in the other
/// database.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FailedRefresh {
    /// The view's name and the server's error.
    pub text: String,
    /// The view still has rows from an earlier refresh, so it can be queried.
    pub has_rows: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ViewSize {
    /// Also a view that does not exist.
    Unpopulated,
    Empty,
    Filled,
    /// Another transaction has locked the view, usually to refresh it.
    Locked,
}

impl Database {
    pub async fn view_files(&mut self) -> Result<ViewFiles, PgError> {
        let sql = format!(
            "SELECT {NAME} AS name, relfilenode, relispopulated FROM {RELATIONS} WHERE relkind = 'm'"
        );
        let mut views = ViewFiles::new();
        for row in self.connection.query(&sql, &[]).await? {
            let view = ViewFile {
                file: row.get("relfilenode")?,
                is_populated: row.get("relispopulated")?,
            };
            views.insert(row.get("name")?, view);
        }
        Ok(views)
    }

    /// Refreshes the materialized views that are populated on the source, and returns those that
    /// fail. Leaves the others unpopulated.
    pub async fn refresh(&mut self, views: &Refreshes) -> Result<Vec<FailedRefresh>, PgError> {
        let needed = views.views.iter().filter(|it| it.is_needed);
        let mut order = RefreshOrder::new(needed.map(|it| it.name.as_str()));
        while let Some(view) = order.next_view() {
            order.record(self.refresh_view(views, view).await?);
        }
        let mut failed = Vec::new();
        for MaterializedView {
            name, is_populated, ..
        } in &views.views
        {
            let filled = "SELECT FROM pg_class WHERE oid = to_regclass($1) AND relispopulated";
            if !is_populated {
                // If this view has failed, so have the views that read it.
                if self.exists(filled, &[name]).await? {
                    self.run_ddl(&format!("REFRESH MATERIALIZED VIEW {name} WITH NO DATA"))
                        .await?;
                }
            } else if let Some(reason) = order.failure(name) {
                failed.push(FailedRefresh {
                    text: format!("materialized view {name} cannot be refreshed: {reason}"),
                    has_rows: self.exists(filled, &[name]).await?,
                });
            }
        }
        Ok(failed)
    }

    /// Returns a warning for each populated view that is empty here, but may not be in `source`. Its query
    /// may depend on the session that refreshes it.
    pub async fn emptied_views(
        &mut self,
        source: &mut Self,
        views: &Refreshes,
    ) -> Result<Vec<String>, PgError> {
        let mut warnings = Vec::new();
        for MaterializedView { name, .. } in views.views.iter().filter(|it| it.is_populated) {
            if self.view_size(name).await? != ViewSize::Empty {
                continue;
            }
            let finding = match source.view_size(name).await? {
                ViewSize::Filled => "has rows in the source, but none after its refresh",
                ViewSize::Locked => "has no rows after its refresh, and is locked in the source",
                ViewSize::Empty | ViewSize::Unpopulated => continue,
            };
            warnings.push(format!(
                "materialized view {name} {finding}; if it reads a setting of a role or a session, \
                 refresh it from such a session after the switchover"
            ));
        }
        Ok(warnings)
    }

    /// Checks the size, because querying the view could run its owner's code.
    async fn view_size(&mut self, view: &str) -> Result<ViewSize, PgError> {
        let sql = format!(
            "SET LOCAL lock_timeout = 50; SELECT pg_relation_size(oid) > 0 FROM pg_class WHERE oid = to_regclass({}) AND relispopulated",
            quote_literal(view)
        );
        let rows = match self.connection.simple_query(&sql).await {
            Err(error) if error.is_lock_conflict() => return Ok(ViewSize::Locked),
            rows => rows?,
        };
        Ok(match rows.first().map_or(Ok(None), Row::value)? {
            Some(true) => ViewSize::Filled,
            Some(false) => ViewSize::Empty,
            None => ViewSize::Unpopulated,
        })
    }

    async fn refresh_view(&mut self, views: &Refreshes, view: &str) -> Result<Outcome, PgError> {
        if let Some(reason) = superuser_code::refresh_obstacle(&mut self.connection, view).await? {
            return Ok(Outcome::Failed(reason));
        }
        let sql = self
            .mute()
            .await?
            .around(&(views.statement(view) + LOCKED_VIEWS));
        let rows = match self.connection.simple_query(&sql).await {
            Err(PgError::Server(error)) => return Ok(Outcome::Failed(error.to_string())),
            rows => rows?,
        };
        let mut read = Vec::new();
        for row in rows.iter().filter(|it| it.has("view")) {
            let (schema, name): (String, String) = (row.get("schema")?, row.get("view")?);
            read.push(format!("{}.{}", quote_ident(&schema), quote_ident(&name)));
        }
        Ok(Outcome::Read(read))
    }
}
