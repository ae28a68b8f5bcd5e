//! Prepares the stand-ins of a replica that lacks the source's roles.

use pgcapture_engine::{
    apply::{
        effects::OwnedObject,
        stand_ins::{NAME_PATTERN, REPLAY_ROLE, Setup, new_objects, privilege_changes, stand_in},
    },
    dump::TableName,
    tables::coverage::sql_name,
};

use super::{Session, stale::table_name};
use crate::postgres::{
    Connection, PgError,
    event_triggers::create_missing_sql,
    guard::{self, replay_role::transfer_ownership_sql},
    quote_ident,
    stand_ins::{
        CREATE_HANDOVERS, STAND_INS, align_owners_sql, align_privileges_sql, hand_over_sql,
        obstacle, owned_objects, owners, prepare_sql, private_schemas, record_handover_sql,
        role_names, securables, transfer_sql,
    },
};

/// The statements that take back the rights that a stand-in has only while it runs one statement.
#[derive(Debug)]
#[must_use]
pub(crate) struct Loan(Vec<String>);

/// A statement that its author's stand-in was denied.
#[derive(Debug)]
pub(crate) struct Claim<'a> {
    pub(crate) author: &'a str,
    /// The author and the roles that it is a member of, if it still exists on the source.
    pub(crate) source_roles: &'a [String],
    /// The stand-ins that the statement needs.
    pub(crate) stand_ins: &'a [String],
    /// The result of [`altered_tables`](pgcapture_engine::apply::stand_ins::altered_tables).
    pub(crate) relations: &'a [TableName],
}

/// These methods require a session with no statements in flight.
impl Session {
    /// Returns a warning with the cause if the session's role cannot have stand-ins.
    pub(crate) async fn stand_in_obstacle(&mut self) -> Result<Option<String>, PgError> {
        obstacle(&mut self.connection).await
    }

    /// Returns whether a write to a table of the session's role can run code.
    pub(crate) async fn owns_table_with_code(&mut self) -> Result<bool, PgError> {
        let sql = "SELECT nspname, relname FROM pg_class JOIN pg_namespace n ON n.oid = relnamespace \
             WHERE relkind IN ('r', 'p') AND pg_get_userbyid(relowner) = current_user AND nspname !~ '^(pg_|pgcapture$)' \
             AND has_schema_privilege(n.oid, 'USAGE')";
        let rows = self.connection.query(sql, &[]).await?;
        let names: Vec<_> = rows.iter().map(table_name).collect::<Result<_, _>>()?;
        let options = guard::GuardOptions::exclusive(false);
        let tables = guard::inspect(&mut self.connection, &Vec::from_iter(&names), options).await?;
        Ok(tables.iter().any(|it| it.exposure.has_code(|_| true)))
    }

    /// Creates `pgcapture.handovers` if it is missing.
    pub(crate) async fn prepare_handovers(&mut self) -> Result<(), PgError> {
        self.connection
            .batch_execute(&create_missing_sql("handovers", CREATE_HANDOVERS))
            .await
    }

    /// Returns whether the initial copy or [`Self::hand_over`] has given the objects of change log `id` to stand-ins.
    pub(crate) async fn has_handed_over(&mut self, id: &str) -> Result<bool, PgError> {
        let sql = "SELECT EXISTS (SELECT FROM pgcapture.handovers WHERE source = $1)";
        self.connection.query_value(sql, &[&id]).await
    }

    /// Returns the stand-ins that own an object, and [`REPLAY_ROLE`] if it does.
    pub(crate) async fn owning_stand_ins(&mut self) -> Result<Vec<String>, PgError> {
        owners(&mut self.connection).await
    }

    pub(crate) async fn private_schemas(
        &mut self,
        names: Option<&[String]>,
    ) -> Result<Vec<String>, PgError> {
        private_schemas(&mut self.connection, names).await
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

    /// Temporarily gives `member` the memberships of `setup`, and `SELECT` on the tables that the
    /// statement names in `LIKE`.
    ///
    /// Memberships are valid in all databases of the server, so the loan must end before the transaction commits.
    pub(crate) async fn lend_rights(
        &mut self,
        setup: &Setup,
        member: &str,
    ) -> Result<Loan, PgError> {
        let (mut lend, mut take_back, name) = (Vec::new(), Vec::new(), quote_ident(member));
        if !setup.memberships.is_empty() {
            let sql = "SELECT quote_ident(rolname) FROM pg_roles WHERE rolname = ANY ($1::name[]) \
                 AND NOT pg_has_role($2::name, oid, 'MEMBER') AND NOT pg_has_role(oid, $2::name, 'MEMBER') ORDER BY 1";
            for role in self
                .connection
                .query_column::<String>(sql, &[&setup.memberships, &member])
                .await?
            {
                lend.push(format!("GRANT {role} TO {name}"));
                take_back.push(format!("REVOKE {role} FROM {name}"));
            }
        }
        if !setup.models.is_empty() {
            let sql = format!(
                "SELECT DISTINCT c.oid::regclass::text AS name, relrowsecurity FROM unnest($2) model \
                 JOIN pg_class c ON c.oid = to_regclass(model) \
                 WHERE relowner IN ({STAND_INS}) AND NOT has_table_privilege($3::name, c.oid, 'SELECT')"
            );
            // `LIKE` requires `SELECT`. The policy hides the rows from any code that the statement evaluates.
            for row in self
                .connection
                .query(&sql, &[&NAME_PATTERN, &setup.models, &member])
                .await?
            {
                let table: String = row.get("name")?;
                lend.push(format!(
                    "GRANT SELECT ON {table} TO {name}; ALTER TABLE {table} ENABLE ROW LEVEL SECURITY; \
                     CREATE POLICY pgcapture_no_rows ON {table} AS RESTRICTIVE TO {name} USING (false)"
                ));
                take_back.push(format!(
                    "REVOKE SELECT ON {table} FROM {name}; DROP POLICY pgcapture_no_rows ON {table}"
                ));
                if !row.get::<bool>("relrowsecurity")? {
                    take_back.push(format!("ALTER TABLE {table} DISABLE ROW LEVEL SECURITY"));
                }
            }
        }
        self.run_own_ddl(lend).await?;
        Ok(Loan(take_back))
    }

    pub(crate) async fn end_loan(&mut self, loan: Loan) -> Result<(), PgError> {
        self.run_own_ddl(loan.0).await
    }

    /// Lists the objects of the session's role that a stand-in could own.
    pub(crate) async fn own_objects(&mut self) -> Result<Vec<OwnedObject>, PgError> {
        self.connection
            .batch_execute(&Self::default_plans_sql())
            .await?;
        let role = [self
            .connection
            .query_value("SELECT current_user", &[])
            .await?];
        let objects = owned_objects(&mut self.connection, Some(&role)).await?;
        self.set_up().await?;
        Ok(objects)
    }

    /// Gives `role` the objects that the session's role has got since [`Self::own_objects`] returned `before`.
    pub(crate) async fn give_new_objects(
        &mut self,
        before: &[OwnedObject],
        role: &str,
    ) -> Result<(), PgError> {
        let created = new_objects(before, self.own_objects().await?, role);
        self.run_own_ddl(transfer_sql(&created)).await
    }

    /// Gives each object of the session's role to a stand-in, if `source` has an object of the same kind and name.
    pub(crate) async fn hand_over(
        &mut self,
        id: &str,
        source: &mut Connection,
    ) -> Result<(), PgError> {
        let on_source = owned_objects(source, None).await?;
        self.connection
            .batch_execute(&Self::default_plans_sql())
            .await?;
        let transfers = hand_over_sql(&mut self.connection, &on_source).await?;
        self.set_up().await?;
        let mut statements = guard::drops(&mut self.connection).await?;
        statements.extend(transfers);
        statements.push(record_handover_sql(id));
        self.run_own_ddl(statements).await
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

    /// Gives the stand-ins the objects and privileges that their roles have on `source`. Invalidates every table's guard.
    pub(crate) async fn align_stand_ins(
        &mut self,
        source: &mut Connection,
        claim: Option<&Claim<'_>>,
    ) -> Result<(), PgError> {
        let (claimants, authors) = claim
            .map(|it| (it.source_roles, it.stand_ins))
            .unwrap_or_default();
        let drops = guard::drops(&mut self.connection).await?;
        self.run_own_ddl(drops).await?;
        self.connection
            .batch_execute(&Self::default_plans_sql())
            .await?;
        let roles = role_names(source).await?;
        let statements = align_owners_sql(source, &mut self.connection, &roles, claimants).await?;
        self.run_own_ddl(statements).await?;
        if let Some(claim) = claim {
            self.claim_relations(claim.relations, &stand_in(claim.author))
                .await?;
        }
        let statements = align_privileges_sql(source, &mut self.connection, roles, authors).await?;
        self.run_own_ddl(statements).await?;
        self.set_up().await?;
        self.deallocate_prepared().await
    }

    /// Gives `role` those `relations` whose owner on the source is not known.
    async fn claim_relations(
        &mut self,
        relations: &[TableName],
        role: &str,
    ) -> Result<(), PgError> {
        let sql = "SELECT name, relnamespace::regnamespace::text AS schema FROM unnest($1) name \
             JOIN pg_class c ON c.oid = to_regclass(name) WHERE pg_get_userbyid(relowner) = $2::name AND relkind IN ('r', 'p')";
        let names: Vec<String> = relations.iter().map(sql_name).collect();
        let mut tables = Vec::new();
        for row in self.connection.query(sql, &[&names, &REPLAY_ROLE]).await? {
            tables.push(OwnedObject {
                keyword: "TABLE".to_owned(),
                identity: row.get("name")?,
                schema: row.get("schema")?,
                owner: role.to_owned(),
                ..OwnedObject::default()
            });
        }
        self.run_own_ddl(transfer_sql(&tables)).await
    }
}
