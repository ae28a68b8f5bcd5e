//! Reads the facts about a replica's extensions that decide how a statement on an extension is handled.

use super::Session;
use crate::postgres::PgError;

/// These methods require a session with no statements in flight.
impl Session {
    pub(crate) async fn is_trusted_extension(&mut self, name: &str) -> Result<bool, PgError> {
        let sql = "SELECT bool_and(trusted AND superuser) IS TRUE FROM pg_available_extension_versions WHERE name = $1::name";
        self.connection.query_value(sql, &[&name]).await
    }

    /// Returns whether a superuser owns the extension `name`, and it is in `schema`.
    pub(crate) async fn has_superusers_extension(
        &mut self,
        name: &str,
        schema: &str,
    ) -> Result<bool, PgError> {
        let sql = "SELECT EXISTS (SELECT FROM pg_extension JOIN pg_namespace n ON n.oid = extnamespace \
             JOIN pg_roles r ON r.oid = extowner WHERE extname = $1::name AND nspname = $2::name AND rolsuper)";
        self.connection.query_value(sql, &[&name, &schema]).await
    }

    /// Returns one of `schemas` that has an extension.
    pub(crate) async fn schema_with_extension(
        &mut self,
        schemas: &[String],
    ) -> Result<Option<String>, PgError> {
        let sql = "SELECT min(nspname::text) FROM pg_extension JOIN pg_namespace n ON n.oid = extnamespace \
             WHERE nspname = ANY ($1::name[])";
        self.connection.query_value(sql, &[&schemas]).await
    }

    /// Returns whether the installed version of an extension is an update of `version`.
    pub(crate) async fn has_newer_extension(
        &mut self,
        name: &str,
        version: &str,
    ) -> Result<bool, PgError> {
        let sql = "SELECT EXISTS (SELECT FROM pg_extension, pg_extension_update_paths(extname) \
             WHERE extname = $1::name AND source = $2 AND target = extversion AND path IS NOT NULL)";
        self.connection.query_value(sql, &[&name, &version]).await
    }
}
