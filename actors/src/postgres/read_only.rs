//! Detects the setting with which an upgrade fences a database against writes.

/// Returns a row if the database is fenced.
pub(super) const FENCED: &str = "SELECT FROM pg_db_role_setting JOIN pg_database d ON d.oid = setdatabase \
     WHERE datname = current_database() AND setrole = 0 AND 'default_transaction_read_only=on' = ANY (setconfig)";
