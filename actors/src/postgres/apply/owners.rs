//! Changes the ownership of objects on a logical replica.

use pgcapture_engine::apply::effects::{Effects, Object, OwnedObject};

use super::Session;
use crate::postgres::{PgError, ddl::OWNED, guard, stand_ins};

/// These methods require a session with no statements in flight.
impl Session {
    /// Transfers the objects of former owners to the roles that own them on the source. On a replica without
    /// the source's roles, `effects` must name their stand-ins.
    pub(crate) async fn reassign(&mut self, effects: &Effects) -> Result<(), PgError> {
        let sql = format!(
            "SELECT keyword, identity, schema, rolname, grantees FROM (\n{OWNED}\n) owned \
             JOIN pg_roles r ON r.oid = owner_id, pg_identify_object(classid, objid, 0) WHERE is_alterable AND rolname = ANY ($1) \
             ORDER BY keyword <> 'SCHEMA'"
        );
        let mut found = Vec::new();
        for row in self
            .connection
            .query(&sql, &[&effects.former_owners])
            .await?
        {
            found.push(OwnedObject {
                keyword: row.get("keyword")?,
                identity: row.get::<Option<String>>("identity")?.unwrap_or_default(),
                schema: row.get("schema")?,
                owner: row.get("rolname")?,
                grantees: Some(row.get("grantees")?),
                ..OwnedObject::default()
            });
        }
        let moved = effects.reassigned(&found);
        let statements = match self.has_owners {
            true => moved.iter().map(OwnedObject::transfer_sql).collect(),
            false => stand_ins::transfer_sql(&moved),
        };
        let mut all = guard::drops(&mut self.connection).await?;
        all.extend(statements);
        self.run_own_ddl(all).await
    }

    /// Makes `role` the owner of a domain or enum, and returns the type's OID and former owner. Does
    /// nothing if the role has a grant on the type, which changing the owner back would remove.
    pub(crate) async fn lend_type(
        &mut self,
        object: &Object,
        role: &str,
    ) -> Result<Option<(u32, String)>, PgError> {
        let sql = "SELECT t.oid, pg_get_userbyid(typowner) AS owner \
             FROM pg_type t JOIN pg_namespace n ON n.oid = typnamespace, pg_roles r \
             WHERE nspname = $1::name AND typname = $2::name AND rolname = $3::name AND typtype IN ('d', 'e') \
             AND NOT EXISTS (SELECT FROM aclexplode(typacl) WHERE r.oid IN (grantor, grantee))";
        let found = self
            .connection
            .query(sql, &[&object.schema, &object.name, &role])
            .await?;
        let Some(row) = found.first().filter(|_| self.is_superuser()) else {
            return Ok(None);
        };
        let (oid, owner) = (row.get("oid")?, row.get("owner")?);
        self.set_type_owner(oid, role).await?;
        Ok(Some((oid, owner)))
    }

    pub(crate) async fn set_type_owner(&mut self, oid: u32, role: &str) -> Result<(), PgError> {
        let sql = "SELECT format('ALTER TYPE %s.%I OWNER TO %I', typnamespace::regnamespace, typname, $2::text) \
             FROM pg_type WHERE oid = $1";
        let statements = self.connection.query_column(sql, &[&oid, &role]).await?;
        self.run_own_ddl(statements).await
    }
}
