//! Prepares the stand-ins of a replica that lacks the source's roles and whose applier is a superuser.

use pgcapture_engine::{
    apply::{
        effects::OwnedObject,
        stand_ins::{REPLAY_ROLE, Setup, privilege_changes},
    },
    dump::TableName,
    tables::coverage::sql_name,
};

use super::Session;
use crate::postgres::{
    Connection, PgError,
    guard::{self, replay_role::transfer_ownership_sql},
    quote_ident,
    stand_ins::{
        align_owners_sql, align_privileges_sql, owners, prepare_sql, securables, transfer_sql,
    },
};

/// Memberships that a role has only while it runs one statement.
#[derive(Debug)]
pub(crate) struct LentRoles {
    /// Both are written as SQL.
    roles: String,
    member: String,
}

/// These methods require a session with no statements in flight.
impl Session {
    /// Returns whether the replica has objects of stand-ins, or objects that wait for one.
    pub(crate) async fn has_stand_ins(&mut self) -> Result<bool, PgError> {
        Ok(!owners(&mut self.connection).await?.is_empty())
    }

    /// Creates the roles, schemas and grants of `setup`.
    pub(crate) async fn prepare_stand_ins(&mut self, setup: &Setup) -> Result<(), PgError> {
        self.run_own_ddl(vec![prepare_sql(setup)]).await?;
        if setup.privileges.is_empty() {
            return Ok(());
        }
        let names = Vec::from_iter(setup.privileges.iter().map(|it| it.name.as_str()));
        let objects = securables(&mut self.connection, Some(&names)).await?;
        self.run_own_ddl(privilege_changes(&objects, &setup.privileges, |_, _| false))
            .await
    }

    /// Makes `member` a member of those `roles` that exist. Memberships are valid in all databases of the server, so they
    /// must be returned before the transaction commits.
    pub(crate) async fn lend_roles(
        &mut self,
        roles: &[String],
        member: &str,
    ) -> Result<Option<LentRoles>, PgError> {
        if roles.is_empty() {
            return Ok(None);
        }
        let sql = "SELECT string_agg(quote_ident(rolname), ', ' ORDER BY rolname) FROM pg_roles WHERE rolname = ANY ($1::name[]) \
             AND NOT pg_has_role($2::name, oid, 'MEMBER') AND NOT pg_has_role(oid, $2::name, 'MEMBER')";
        let roles: Option<String> = self.connection.query_value(sql, &[&roles, &member]).await?;
        let Some(roles) = roles else {
            return Ok(None);
        };
        let member = quote_ident(member);
        self.connection
            .batch_execute(&format!("GRANT {roles} TO {member}"))
            .await?;
        Ok(Some(LentRoles { roles, member }))
    }

    pub(crate) async fn return_roles(&mut self, lent: &LentRoles) -> Result<(), PgError> {
        let LentRoles { roles, member } = lent;
        self.connection
            .batch_execute(&format!("REVOKE {roles} FROM {member}"))
            .await
    }

    /// Makes [`REPLAY_ROLE`] the owner of `relations` and their dependencies, until [`Self::align_stand_ins`]. Only objects
    /// that the session's role owns are transferred.
    pub(crate) async fn transfer_to_replay_role(
        &mut self,
        relations: &[TableName],
    ) -> Result<(), PgError> {
        let roots = "SELECT 'pg_class'::regclass::oid, to_regclass(name)::oid FROM unnest($1) name";
        let names: Vec<String> = relations.iter().map(sql_name).collect();
        self.connection
            .batch_execute(&Self::default_plans_sql())
            .await?;
        let statements = transfer_ownership_sql(&mut self.connection, roots, &[&names]).await?;
        self.set_up().await?;
        self.run_own_ddl(statements).await
    }

    /// Gives the stand-ins the objects and privileges that their roles have on `source`. `claimants` are the source's roles
    /// of an author whose statement was denied, and `authors` are the stand-ins that the statement needs.
    ///
    /// Invalidates every table's guard.
    pub(crate) async fn align_stand_ins(
        &mut self,
        source: &mut Connection,
        claimants: &[String],
        authors: &[String],
    ) -> Result<(), PgError> {
        let drops = guard::drops(&mut self.connection).await?;
        self.run_own_ddl(drops).await?;
        self.connection
            .batch_execute(&Self::default_plans_sql())
            .await?;
        let statements = align_owners_sql(source, &mut self.connection, claimants).await?;
        self.run_own_ddl(statements).await?;
        let statements = align_privileges_sql(source, &mut self.connection, authors).await?;
        self.run_own_ddl(statements).await?;
        self.set_up().await?;
        self.deallocate_prepared().await
    }

    /// Gives `role` those `relations` whose owner on the source is not known.
    pub(crate) async fn claim_relations(
        &mut self,
        relations: &[TableName],
        role: &str,
    ) -> Result<(), PgError> {
        let sql = "SELECT name FROM unnest($1) name JOIN pg_class c ON c.oid = to_regclass(name) \
             WHERE pg_get_userbyid(relowner) = $2::name AND relkind IN ('r', 'p')";
        let names: Vec<String> = relations.iter().map(sql_name).collect();
        let names: Vec<String> = self
            .connection
            .query_column(sql, &[&names, &REPLAY_ROLE])
            .await?;
        let tables = names.into_iter().map(|identity| OwnedObject {
            keyword: "TABLE".to_owned(),
            identity,
            owner: role.to_owned(),
            ..OwnedObject::default()
        });
        self.run_own_ddl(transfer_sql(&Vec::from_iter(tables)))
            .await
    }
}
