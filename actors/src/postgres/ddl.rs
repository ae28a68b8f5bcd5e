//! Capture of DDL in plain SQL: event triggers write every statement to `pgcapture.ddl_logs`, whose rows are
//! changes like all others.
//!
//! `ddl/install.sql` is all of it and runs in the database, whoever reads the slot. Here it is installed,
//! removed and looked for. A database that has the extension `pgcapture` records its DDL by that, and is left alone.

use pgcapture_engine::coverage::Wish;

use super::{Connection, PgError, quote_ident, quote_literal, row::first_flag};

/// What installs it, in one transaction; over an older one as well.
pub const INSTALL: &str = include_str!("ddl/install.sql");

/// What removes it, in one transaction.
pub const REMOVE: &str = include_str!("ddl/remove.sql");

/// The comment of a table that came with a source, and goes with the last one.
const OF_SOURCES: &str = "pgcapture: made with a source, removed with the last one";

/// The number of the table; not by `to_regclass`, which refuses whoever may not use the schema.
const TABLE: &str = "(SELECT c.oid FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
                     WHERE nspname = 'pgcapture' AND relname = 'ddl_logs')";

/// Nobody waits for a lock that somebody else holds: whoever comes next would wait as well.
const LOCK_MAX: &str = "2s";

/// Who writes the DDL of a database down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub enum DdlRecorder {
    /// Nobody.
    #[default]
    Nobody,
    /// The event triggers of `ddl/install.sql`.
    Triggers,
    /// The extension `pgcapture`.
    Extension,
}

impl DdlRecorder {
    /// Returns the stable word for output; empty for nobody.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Nobody => "",
            Self::Triggers => "triggers",
            Self::Extension => "extension",
        }
    }
}

/// Whether a source has the DDL of its database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DdlCapture {
    /// Who writes it down.
    pub recorder: DdlRecorder,
    /// Whether the publication brings it into the stream.
    pub is_published: bool,
    /// Whether another publication does so too.
    pub is_shared: bool,
    /// Whether it came with a source.
    pub is_of_sources: bool,
}

impl DdlCapture {
    /// Returns who records what the stream has.
    #[must_use]
    pub const fn captured_by(self) -> DdlRecorder {
        if self.is_published {
            self.recorder
        } else {
            DdlRecorder::Nobody
        }
    }

    /// Tells whether it goes with the source: it came with one, and no other has it.
    #[must_use]
    pub fn goes_with_source(self) -> bool {
        self.recorder == DdlRecorder::Triggers && self.is_of_sources && !self.is_shared
    }
}

/// Looks whether DDL is captured with a publication.
///
/// # Errors
///
/// A lost connection.
pub async fn ddl_capture(
    connection: &mut Connection,
    publication: &str,
) -> Result<DdlCapture, PgError> {
    let publication = quote_literal(publication);
    let published = |names: &str| {
        format!(
            "EXISTS (SELECT FROM pg_publication p WHERE pubname {names} {publication} AND (puballtables OR \
             EXISTS (SELECT FROM pg_publication_rel WHERE prpubid = p.oid AND prrelid = {TABLE})))"
        )
    };
    // Three events are recorded, and each has its trigger.
    let sql = format!(
        "SELECT EXISTS (SELECT FROM pg_extension WHERE extname = 'pgcapture'), \
         (SELECT count(*) = 3 FROM pg_event_trigger JOIN pg_proc f ON f.oid = evtfoid \
         JOIN pg_namespace n ON n.oid = pronamespace WHERE nspname = 'pgcapture' \
         AND proname = 'record_ddl' AND evtenabled IN ('O', 'A')), {}, {}, \
         obj_description({TABLE}, 'pg_class') = {}",
        published("="),
        published("<>"),
        quote_literal(OF_SOURCES),
    );
    let rows = connection.query(&sql).await?;
    let is = |column| first_flag(&rows, column);
    Ok(DdlCapture {
        recorder: match (is(0), is(1)) {
            (true, _) => DdlRecorder::Extension,
            (false, true) => DdlRecorder::Triggers,
            (false, false) => DdlRecorder::Nobody,
        },
        is_published: is(2),
        is_shared: is(3),
        is_of_sources: is(4),
    })
}

/// Runs statements that install or remove it, all or none.
///
/// # Errors
///
/// When the role may not, somebody changes the schema just now, or the connection is lost.
pub async fn change_ddl_capture(connection: &mut Connection, sql: &str) -> Result<(), PgError> {
    let limit = format!("SET lock_timeout = '{LOCK_MAX}'");
    connection.query(&limit).await?;
    // Several statements in one message are one transaction.
    connection.query(sql).await.map(drop)
}

/// Tries whether this role may install it, and leaves nothing behind. Returns what the server says against it: who
/// may make event triggers differs from one service to the next.
///
/// # Errors
///
/// A lost connection.
pub async fn refusal_of_ddl_capture(
    connection: &mut Connection,
) -> Result<Option<String>, PgError> {
    let begin = format!("BEGIN; SET LOCAL lock_timeout = '{LOCK_MAX}'");
    connection.query(&begin).await?;
    let tried = connection.query(INSTALL).await;
    connection.query("ROLLBACK").await?;
    match tried {
        Ok(_) => Ok(None),
        Err(PgError::Server(error)) => Ok(Some(error.message.clone())),
        Err(error) => Err(error),
    }
}

/// Returns the statements that install it together with a source.
#[must_use]
pub fn install_with_source() -> String {
    format!(
        "{INSTALL}\nCOMMENT ON TABLE pgcapture.ddl_logs IS {}",
        quote_literal(OF_SOURCES)
    )
}

/// Returns the statement that brings DDL into the stream of a publication.
#[must_use]
pub fn publish_ddl(publication: &str) -> String {
    format!(
        "ALTER PUBLICATION {} ADD TABLE ONLY pgcapture.ddl_logs",
        quote_ident(publication)
    )
}

/// Tells the event triggers which new tables to add to a publication in the transaction that makes them; none
/// without a wish. Does nothing where there are no triggers, or they are an administrator's.
///
/// # Errors
///
/// A lost connection.
pub async fn publish_new_tables(
    connection: &mut Connection,
    publication: &str,
    wish: Option<&Wish>,
) -> Result<(), PgError> {
    let may = "SELECT 1 FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace WHERE nspname = 'pgcapture' \
               AND relname = 'ddl_patterns' AND pg_has_role(relowner, 'USAGE') AND NOT pg_is_in_recovery()";
    if connection.query(may).await?.is_empty() {
        return Ok(());
    }
    let mut wanted = "SELECT true, '', '' WHERE false".to_owned();
    let lists = wish
        .iter()
        .flat_map(|wish| [(false, &wish.tables), (true, &wish.excludes)]);
    for (is_excluded, patterns) in lists {
        for (schema, table) in patterns.iter().flat_map(|it| it.likes()) {
            let (schema, table) = (quote_literal(&schema), quote_literal(&table));
            wanted.push_str(&format!(" UNION SELECT {is_excluded}, {schema}, {table}"));
        }
    }
    let ours = format!(
        "SELECT oid FROM pg_publication WHERE pubname = {}",
        quote_literal(publication)
    );
    // Writes nothing when nothing differs.
    let sql = format!(
        "DELETE FROM pgcapture.ddl_patterns WHERE publication IN ({ours}) \
         AND (is_excluded, schema_like, table_like) NOT IN ({wanted}); \
         INSERT INTO pgcapture.ddl_patterns SELECT * FROM ({ours}) p, ({wanted}) w ON CONFLICT DO NOTHING"
    );
    connection.query(&sql).await.map(drop)
}
