//! Checks that the names in a replayed statement mean the objects that they meant on the source.
//!
//! They could instead mean an object that [a concurrent transaction has created](pgcapture_engine::apply::bindings), or
//! an overload that only the replica has.

use pgcapture_engine::apply::{
    bindings::{first_wrong, is_overtaken, uses_to_compare},
    effects::Effects,
};

use super::{
    renames::Undone,
    statement::Statement,
    writer::{Abort, Writer},
};

/// What is compared after each attempt at a statement.
pub(super) struct BindingCheck<'s> {
    statement: &'s Statement<'s>,
    effects: &'s Effects,
    uses: &'s serde_json::Value,
    earlier_writers: Vec<String>,
}

impl Writer<'_> {
    /// Returns the statement's effects if another transaction's DDL may have changed the meaning of its names.
    pub(super) fn if_overtaken<'s>(&self, statement: &Statement<'s>) -> Option<&'s Effects> {
        // Without an initial copy the objects were created manually and may differ on purpose.
        let effects = statement
            .effects
            .filter(|_| self.options.upstream.is_some());
        effects.filter(|it| is_overtaken(it, self.ddl_committed_at))
    }

    /// Describes an object that the statement would alter or read in place of one that is later on the search path.
    pub(super) async fn shadowing_object(
        &mut self,
        statement: &Statement<'_>,
    ) -> Result<Option<String>, Abort> {
        let Some(names) = self
            .if_overtaken(statement)
            .and_then(|it| it.shadowing.as_ref())
        else {
            return Ok(None);
        };
        self.flush_and_wait().await?;
        Ok(self.session.earlier_object(names).await?)
    }

    /// Call this before the statement runs. Returns `None` if it needs no check.
    pub(super) async fn prepare_binding_check<'s>(
        &mut self,
        statement: &'s Statement<'s>,
    ) -> Result<Option<BindingCheck<'s>>, Abort> {
        // A partial replica can have overloads of its own at any time, for example those of an extension.
        let effects = statement.effects.filter(|_| self.options.is_partial_copy());
        let Some(effects) = effects.or(self.if_overtaken(statement)) else {
            return Ok(None);
        };
        let Some(uses) = uses_to_compare(statement.tag, effects) else {
            return Ok(None);
        };
        self.flush_and_wait().await?;
        Ok(Some(BindingCheck {
            statement,
            effects,
            uses,
            earlier_writers: self.session.dependency_writers().await?,
        }))
    }

    /// Describes an object that the statement has used on the replica, but not on the source.
    pub(super) async fn wrong_binding(
        &mut self,
        check: Option<&BindingCheck<'_>>,
        undone: &Undone,
    ) -> Result<Option<String>, Abort> {
        let Some(check) = check else {
            return Ok(None);
        };
        let found = self
            .session
            .unexpected_bindings(&check.earlier_writers, check.uses)
            .await?;
        let renames = || self.concurrent_renames(check.statement);
        let others = Vec::from_iter(renames().skip(undone.count()));
        let undone = Vec::from_iter(renames().take(undone.count()));
        let wrong = first_wrong(&found, check.statement.sql, check.effects, &undone, &others);
        Ok(wrong.map(|it| it.description.clone()))
    }
}
