//! Changes the owners of a replica's objects.
//!
//! A replica with the whole schema follows `REASSIGN OWNED`. One without it lacks the source's roles. If its applier is
//! a superuser, the unprivileged role [`STAND_IN`] replays DDL, and must own what the replica follows.

use pgcapture_engine::{
    apply::effects::{Effects, Owned},
    coverage::sql_name,
    dump::TableName,
};

use super::{Session, session::array_sql};
use crate::postgres::{
    PgError,
    ddl::OWNED,
    quote_ident,
    row::{first_column, owned},
};

/// The role that replays DDL in place of authors whom the replica does not know. It cannot log in.
pub const STAND_IN: &str = "pgcapture_replay";

/// Follows `pg_depend` from the relations in `roots` to everything that they need. Triggers, rules and policies are not
/// followed: they may be the replica's own.
const NEEDED: &str = "needed (classid, objid) AS (SELECT 'pg_class'::regclass::oid, oid FROM roots \
     UNION SELECT next.* FROM needed n, LATERAL (\
      SELECT refclassid, refobjid FROM pg_depend d WHERE d.classid = n.classid AND d.objid = n.objid \
      UNION ALL SELECT d.classid, d.objid FROM pg_depend d WHERE refclassid = n.classid AND refobjid = n.objid \
       AND deptype IN ('a', 'i') AND refobjid >= 16384 \
       AND d.classid <> ALL ('{pg_trigger, pg_rewrite, pg_policy, pg_publication_rel}'::regclass[])) next)";

/// For both of these the session must be settled.
impl Session {
    /// Gives the objects of former owners to the roles that own them on the source.
    pub(crate) async fn reassign(&mut self, effects: &Effects) -> Result<(), PgError> {
        let sql = format!(
            "SELECT keyword, (pg_identify_object(classid, objid, 0)).identity, rolname FROM (\n{OWNED}\n) owned \
             JOIN pg_roles r ON r.oid = owner_id WHERE rolname = ANY ({}) ORDER BY keyword <> 'SCHEMA'",
            array_sql(&effects.former_owners)
        );
        let rows = self.wire.query(&sql).await?;
        let found = rows.iter().map(|row| Owned {
            keyword: owned(row, 0),
            identity: owned(row, 1),
            owner: owned(row, 2),
            ..Owned::default()
        });
        let moved = effects.reassigned(found.collect()).into_iter();
        let statements = moved.map(|it| {
            let owner = quote_ident(&it.owner);
            format!("ALTER {} {} OWNER TO {owner}", it.keyword, it.identity)
        });
        self.run_own_ddl(statements.collect()).await
    }

    /// Creates [`STAND_IN`] and gives it these relations with what they need, as far as the session's role owns them.
    pub(crate) async fn hand_over(&mut self, relations: &[TableName]) -> Result<(), PgError> {
        let sql = format!(
            "WITH RECURSIVE roots AS (SELECT to_regclass(name)::oid AS oid FROM unnest({}) name), {NEEDED}, \
             stand_in AS (SELECT oid FROM pg_roles WHERE rolname = '{STAND_IN}') \
             SELECT statement FROM (\
              SELECT 1, 'CREATE ROLE {STAND_IN} NOLOGIN' WHERE NOT EXISTS (TABLE stand_in) \
              UNION ALL SELECT 2, format('GRANT CREATE ON DATABASE %I TO {STAND_IN}', current_database()) \
               WHERE NOT EXISTS (SELECT FROM stand_in WHERE has_database_privilege(oid, current_database(), 'CREATE')) \
              UNION ALL SELECT 2, format('GRANT %s ON SCHEMA %I TO {STAND_IN}', privilege, nspname) \
               FROM pg_namespace n, unnest('{{USAGE, CREATE}}'::text[]) privilege \
               WHERE nspname !~ '^pg_' AND nspname <> 'pgcapture' AND (nspname = 'public' \
                OR (n.tableoid, n.oid) IN (TABLE needed) \
                OR privilege = 'USAGE' AND n.oid IN (SELECT extnamespace FROM pg_extension)) \
               AND NOT EXISTS (SELECT FROM stand_in s WHERE has_schema_privilege(s.oid, n.oid, privilege)) \
              UNION ALL SELECT 3, format('ALTER %s %s OWNER TO {STAND_IN}', keyword, i.identity) \
               FROM (\n{OWNED}\n) o, pg_identify_object(classid, objid, 0) i \
               WHERE pg_get_userbyid(owner_id) = current_user AND (classid, objid) IN (TABLE needed) \
               AND keyword NOT IN ('LANGUAGE', 'FOREIGN DATA WRAPPER', 'SERVER') \
               AND coalesce(i.schema, '') <> 'pgcapture' AND i.identity NOT IN ('public', 'pgcapture') \
               AND NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = o.classid AND d.objid = o.objid \
                AND deptype = 'e')\
             ) steps (step, statement) ORDER BY step",
            array_sql(relations.iter().map(sql_name))
        );
        self.wire.query(&Self::usual_plans_sql()).await?;
        let statements = first_column(&self.wire.query(&sql).await?);
        self.set_up().await?;
        self.run_own_ddl(statements).await
    }
}
