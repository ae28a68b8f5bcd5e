//! Plans how to refresh the source's populated materialized views in another database.

use serde_json::{Value, json};

use crate::postgres::{Connection, PgError, Row, quote_ident, quote_literal};

/// Selects the materialized views. Each is listed after those that it reads, directly or through plain
/// views, and otherwise in the order of creation.
const VIEWS: &str = "WITH RECURSIVE reads (view, relation) AS (\
     SELECT oid, oid FROM pg_class WHERE relkind = 'm' \
     UNION SELECT view, refobjid FROM reads JOIN pg_rewrite r ON ev_class = relation AND ev_type = '1' \
     JOIN pg_depend ON classid = r.tableoid AND objid = r.oid AND refclassid = 'pg_class'::regclass) \
     SELECT nspname AS schema, v.relname AS name, v.relispopulated AS is_populated, \
     bool_and(c.relispopulated) AS reads_populated, \
     bool_or(view IN (SELECT relation FROM reads JOIN pg_class p ON p.oid = view WHERE p.relispopulated)) AS is_needed FROM reads \
     JOIN pg_class v ON v.oid = view JOIN pg_namespace n ON n.oid = v.relnamespace JOIN pg_class c ON c.oid = relation \
     GROUP BY 1, 2, 3 ORDER BY max(relation), count(*), 1, 2";

/// The body of a `DO` block that refreshes the views in rounds. A view that reads an unpopulated view
/// waits for the next round. Each round must populate at least one view.
const FIRST_REFRESH: &str = "DECLARE pending jsonb := /* views */; waiting jsonb; item jsonb; BEGIN
    WHILE pending <> '[]' LOOP
        waiting := '[]';
        FOR item IN SELECT jsonb_array_elements(pending) LOOP
            BEGIN
                EXECUTE item ->> 'sql';
            EXCEPTION WHEN OTHERS THEN
                waiting := waiting || item;
                IF SQLSTATE <> '55000' OR waiting = pending THEN
                    RAISE 'materialized view % cannot be refreshed (%); on the source, correct it or refresh it \
                        WITH NO DATA', item ->> 'name', SQLERRM USING ERRCODE = SQLSTATE;
                END IF;
            END;
        END LOOP;
        pending := waiting;
    END LOOP;
END";

const SEARCH_PATH: &str = "SELECT substr(setting, length('search_path=') + 1) FROM pg_db_role_setting \
     JOIN pg_database d ON d.oid = setdatabase, unnest(setconfig) setting \
     WHERE datname = current_database() AND setrole = 0 AND starts_with(setting, 'search_path=')";

/// Returns the `search_path` that is set for the database, or PostgreSQL's default.
pub(in crate::postgres) async fn database_search_path(
    connection: &mut Connection,
) -> Result<String, PgError> {
    match connection.query_opt(SEARCH_PATH, &[]).await? {
        Some(row) => row.value(),
        None => Ok("\"$user\", public".to_owned()),
    }
}

/// A materialized view of the source.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MaterializedView {
    /// The quoted, schema-qualified name.
    pub name: String,
    pub is_populated: bool,
    /// True if this view or a view that reads it is populated.
    pub is_needed: bool,
    /// True if this view and every view that it reads are populated.
    pub reads_populated: bool,
}

impl MaterializedView {
    fn of(row: &Row) -> Result<Self, PgError> {
        let (schema, name): (String, String) = (row.get("schema")?, row.get("name")?);
        Ok(Self {
            name: format!("{}.{}", quote_ident(&schema), quote_ident(&name)),
            is_populated: row.get("is_populated")?,
            is_needed: row.get("is_needed")?,
            reads_populated: row.get("reads_populated")?,
        })
    }
}

/// The views to refresh.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refreshes {
    /// In the most likely refresh order. A view can read a later one through a function.
    pub views: Vec<MaterializedView>,
    search_path: String,
}

impl Refreshes {
    /// Lists the source's materialized views.
    pub async fn read(source: &mut Connection) -> Result<Self, PgError> {
        let rows = source.query(VIEWS, &[]).await?;
        let search_path = database_search_path(source).await?;
        let views = rows.iter().map(MaterializedView::of);
        Ok(Self {
            views: views.collect::<Result<_, _>>()?,
            search_path,
        })
    }

    /// Returns the statements that refresh one view. Its functions may rely on the `search_path` of the source
    /// database; they run as the view's owner.
    #[must_use]
    pub fn statement(&self, view: &str) -> String {
        format!(
            "SELECT pg_catalog.set_config('search_path', {}, true); REFRESH MATERIALIZED VIEW {view}; \
             SET LOCAL search_path = '';",
            quote_literal(&self.search_path)
        )
    }

    /// Returns a statement that populates the views of a new replica. An error names the view.
    pub(super) fn first_refresh_sql(&self) -> String {
        let readable = self.views.iter().filter(|view| view.reads_populated);
        let views = readable.map(|it| json!({"name": it.name, "sql": self.statement(&it.name)}));
        let views = quote_literal(&Value::from_iter(views).to_string());
        let block = FIRST_REFRESH.replace("/* views */", &views);
        format!("DO {};", quote_literal(&block))
    }
}
