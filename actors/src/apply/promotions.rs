//! Rejects DDL that would let an ordinary role of the source act as a superuser of the replica.

use pgcapture_engine::{
    apply::{
        conflict::ConflictKind,
        effects::Effects,
        superusers::{describe, promoted_owners},
    },
    checkpoint::Checkpoint,
};

use super::writer::{Abort, Writer};
use crate::postgres::superusers;

impl Writer<'_> {
    /// Reports a conflict, and returns true, if the author or one of the new `owners` is a superuser only on the replica.
    /// `author` is `None` for a superuser of the source. The session must have no pending results.
    pub(super) async fn rejects_roles(
        &mut self,
        at: Checkpoint,
        tag: &str,
        author: Option<&str>,
        owners: &[String],
        effects: Option<&Effects>,
    ) -> Result<bool, Abort> {
        if !self.options.has_owners || author.is_none() && owners.is_empty() {
            return Ok(false);
        }
        let mut untrusted = self.session.untrusted_superusers().await?;
        let what = if let Some(role) = untrusted.iter().find(|it| Some(it.name.as_str()) == author)
        {
            format!("{tag}: its author {}", describe(&[role], "the replica"))
        } else {
            untrusted.retain(|it| owners.contains(&it.name));
            let recorded = effects.and_then(|it| it.superusers.clone());
            let on_source = match (recorded, &self.options.upstream) {
                (Some(recorded), Some(_)) => recorded,
                // Earlier releases and the Go program's extension do not record the source's superusers.
                (None, Some(upstream)) if !untrusted.is_empty() => {
                    superusers::names(&mut upstream.connect().await?).await?
                }
                _ => return Ok(false),
            };
            let Some(promoted) = promoted_owners(&untrusted, &on_source) else {
                return Ok(false);
            };
            format!("{tag}: the new owner {promoted}")
        };
        self.handle_ddl_conflict(at, ConflictKind::Ddl { what })
            .await?;
        Ok(true)
    }
}
