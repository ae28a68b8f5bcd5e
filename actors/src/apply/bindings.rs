//! Checks that a replayed statement uses no object that a concurrent transaction has created since it ran on the source.
//!
//! [`pgcapture_engine::apply::bindings`] explains how that can happen.

use pgcapture_engine::apply::{
    bindings::{first_wrong, uses_to_compare},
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
    /// Call this before the statement runs. Returns `None` if it needs no check.
    pub(super) async fn prepare_binding_check<'s>(
        &mut self,
        statement: &'s Statement<'s>,
    ) -> Result<Option<BindingCheck<'s>>, Abort> {
        // Without an initial copy the objects were created manually and may differ on purpose.
        let Some(effects) = statement
            .effects
            .filter(|_| self.options.upstream.is_some())
        else {
            return Ok(None);
        };
        let Some(uses) = uses_to_compare(statement.tag, effects, self.ddl_committed_at) else {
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
        let renames = Vec::from_iter(
            self.concurrent_renames(check.statement)
                .skip(undone.count()),
        );
        let wrong = first_wrong(&found, check.statement.sql, check.effects, &renames);
        Ok(wrong.map(|it| it.description.clone()))
    }
}
