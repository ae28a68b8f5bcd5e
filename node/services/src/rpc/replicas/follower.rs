//! Replicas that follow, as the API has them.

use std::sync::Arc;

use pgcapture_engine::cluster::{Follower, FollowerAction};
use pgcapture_proto::admin::v1::{
    AddReplicaRequest, AddReplicaResponse, CopyProgress, FollowerProgress, RemoveReplicaResponse,
    Replica, ReplicaDefinition, Trouble,
};
use tonic::{Response, Status};

use super::service::{FOLLOWER, ReplicasService};
use crate::{
    followers::{FollowerWish, Followers},
    rpc::{
        admin::{answer, definition::reference, source_status},
        order,
    },
    sources::SourceError,
};

impl ReplicasService {
    pub(super) async fn add_follower(
        &self,
        request: AddReplicaRequest,
    ) -> Result<Response<AddReplicaResponse>, Status> {
        let wanted = request.definition.unwrap_or_default();
        let wish = FollowerWish::new(
            (&wanted.name, &wanted.source),
            (&wanted.url, &wanted.password),
            &wanted.tables,
            &wanted.on_conflict,
        );
        let mut wish = wish.map_err(|error| source_status(&error))?;
        wish.is_whole = wanted.whole_schema;
        let followers = Arc::clone(&self.followers);
        let added = order(&self.orders, async move {
            followers.add(wish, request.dry_run).await
        });
        let added = added.await?;
        Ok(Response::new(AddReplicaResponse {
            checks: added.checks.into_iter().map(answer::check).collect(),
            replica: added.follower.map(|it| self.fill_follower(&it)),
        }))
    }

    /// That a standby does not follow says more than that it is unknown.
    pub(super) fn check_follows(&self, name: &str) -> Result<(), Status> {
        if self.followers.find(name).is_some() {
            return Ok(());
        }
        let replica = self.replicas.get(name);
        replica.map_err(|error| source_status(&error))?;
        let text = format!("replica \"{name}\" does not follow: rows are only read from it");
        Err(source_status(&SourceError::Invalid { text }))
    }

    pub(super) async fn act_on_follower(
        &self,
        name: String,
        action: FollowerAction,
    ) -> Result<Response<Replica>, Status> {
        self.check_follows(&name)?;
        let followers = Arc::clone(&self.followers);
        let done = order(
            &self.orders,
            async move { followers.act(&name, action).await },
        );
        Ok(Response::new(self.fill_follower(&done.await?)))
    }

    pub(super) async fn remove_follower(
        &self,
        follower: Follower,
        dry_run: bool,
    ) -> Result<Response<RemoveReplicaResponse>, Status> {
        let actions = Followers::removal_plan(&follower);
        if !dry_run {
            let followers = Arc::clone(&self.followers);
            order(
                &self.orders,
                async move { followers.remove(&follower).await },
            )
            .await?;
        }
        Ok(Response::new(RemoveReplicaResponse { actions }))
    }

    pub(in crate::rpc) fn fill_follower(&self, follower: &Follower) -> Replica {
        let status = self.followers.status(follower);
        let copy = status.copy.map(|copy| CopyProgress {
            step: copy.step.as_str().to_owned(),
            tables: copy.tables,
            tables_done: copy.tables_done,
            bytes: copy.bytes,
            bytes_done: copy.bytes_done,
            eta_micros: copy
                .remaining
                .map_or(0, |it| i64::try_from(it.as_micros()).unwrap_or(i64::MAX)),
        });
        Replica {
            definition: Some(ReplicaDefinition {
                name: follower.name.clone(),
                source: follower.source.clone(),
                url: follower.url.clone(),
                password: reference(follower.password.as_ref()),
                kind: FOLLOWER.to_owned(),
                tables: follower.tables.clone(),
                on_conflict: follower.on_conflict.as_str().to_owned(),
                whole_schema: follower.is_whole,
                ..ReplicaDefinition::default()
            }),
            created_at: answer::unix_micros(follower.created_at),
            state: status.state.as_str().to_owned(),
            lag_micros: i64::try_from(status.lag.as_micros()).unwrap_or(i64::MAX),
            running_ranges: 0,
            trouble: status.trouble.map(|trouble| Trouble {
                code: trouble.code.to_owned(),
                text: trouble.text,
                next: trouble.next,
            }),
            follower: Some(FollowerProgress {
                copy,
                applied: status.applied.map(answer::position),
                transactions: status.transaction_count,
                changes: status.change_count,
                conflicts: status.conflict_count,
            }),
        }
    }
}
