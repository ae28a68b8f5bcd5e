//! Ends an upgrade and removes pgcapture's objects from its databases, for `upgrade finish` and
//! `source rm`.
//!
//! An unreachable database does not block the operation. The objects left there are reported.

use std::time::Duration;

use pgcapture_actors::postgres::{Config, PgError, upgrade::Database};
use pgcapture_engine::{
    apply::upgrade::listed,
    cluster::{OperatorMessage, Source, UpgradeCommand},
    codes::upgrade::{LEFT_OVER, NOT_FENCED},
    sink::settings::CONSUMER_PREFIX,
};

use super::{
    Pair, Upgrades, failure,
    opening::{try_cleanup, within},
    outdated::Inspected,
    wrong_state,
};
use crate::{
    followers::Followers,
    sources::{SourceError, is_same_address},
};

const LOCK_CHECK_TIMEOUT: Duration = Duration::from_secs(10);

fn lines(left: &[OperatorMessage]) -> impl Iterator<Item = String> {
    left.iter().map(|it| format!("{} {}", it.code, it.text))
}

fn check_restored(unrestored: &[String]) -> Result<(), SourceError> {
    if unrestored.is_empty() {
        return Ok(());
    }
    let text = format!(
        "a publication still needs REPLICA IDENTITY FULL on {}",
        listed(unrestored)
    );
    Err(failure(&LEFT_OVER, text))
}

/// Warns of writers that bypass the other database's read-only setting. They can write to it again once the fence
/// triggers are removed.
fn bypass_warning(url: &str, other: &Inspected) -> Option<String> {
    let text = match other {
        Ok((_, state)) if state.bypasses.is_empty() => return None,
        Ok((_, state)) => format!("will accept writes: {}", listed(&state.bypasses)),
        Err(error) => format!("cannot be checked for writers that ignore its fence: {error}"),
    };
    Some(format!("{} {url} {text}", NOT_FENCED.code))
}

/// Fails if a long transaction would interrupt the cleanup of a database, which cannot be
/// repeated once the upgrade has ended.
async fn check_unlocked(
    url: &str,
    holder: impl Future<Output = Result<Option<String>, PgError>>,
) -> Result<(), SourceError> {
    let holder = async { Ok(holder.await?) };
    let Some(holder) = within(LOCK_CHECK_TIMEOUT, holder).await? else {
        return Ok(());
    };
    let text = format!("the upgrade was not finished: in {url}, {holder}");
    let next = "end that transaction or wait for it, then run the command again";
    Err(wrong_state(text, next))
}

impl Upgrades {
    /// Ends an upgrade, keeping the current source. Returns the actions taken.
    ///
    /// # Errors
    ///
    /// Fails during a switchover, while a database is locked, or if the change cannot be committed.
    pub async fn finish(&self, pair: &Pair, dry_run: bool) -> Result<Vec<String>, SourceError> {
        let Pair {
            source, replica, ..
        } = pair;
        self.state().check_not_switching(&source.name)?;
        let mut actions = vec![
            format!("keep {} as source {}", source.url, source.name),
            format!("stop replicating to {} permanently", replica.url),
            "leave that database read-only until you run ALTER DATABASE … RESET default_transaction_read_only"
                .to_owned(),
            "remove the objects of the upgrade from both databases, and restore the replica identities that it changed"
                .to_owned(),
        ];
        let other = Box::pin(self.check_direction(pair)).await?;
        actions.extend(bypass_warning(&replica.url, &other));
        actions.extend(self.lagging_sinks_warning(source));
        if !dry_run {
            // The cleanup itself reports a database that it cannot connect to.
            if let Ok((mut other, _)) = other {
                Box::pin(check_unlocked(&replica.url, other.fence_lock_holder())).await?;
            }
            let connect =
                async { Ok(Database::connect(&self.sources.connection_of(source)?).await?) };
            if let Ok(mut database) = Box::pin(within(LOCK_CHECK_TIMEOUT, connect)).await {
                Box::pin(check_unlocked(&source.url, database.cleanup_lock_holder())).await?;
            }
            actions.extend(lines(&Box::pin(self.end(pair)).await?));
        }
        Ok(actions)
    }

    /// Warns of sinks that have not reached the switchover. Their pending changes need the type definitions of the
    /// former source, which are unavailable once the upgrade is finished.
    fn lagging_sinks_warning(&self, source: &Source) -> Option<String> {
        let (state, positions) = (self.state(), self.followers.cursors().local_positions());
        let lagging = positions.iter().filter(|(id, position)| {
            id.stream == source.stream && state.is_before_switchover(&source.name, position.lsn)
        });
        let sinks = lagging.filter_map(|(id, _)| id.consumer.strip_prefix(CONSUMER_PREFIX));
        let sinks: Vec<_> = sinks.map(str::to_owned).collect();
        (!sinks.is_empty()).then(|| {
            format!(
                "risk a resync or a halt of the sinks that have not caught up with the switchover, because they lose the \
                 user-defined types of their pending changes: {}",
                listed(&sinks)
            )
        })
    }

    async fn end(&self, pair: &Pair) -> Result<Vec<OperatorMessage>, SourceError> {
        // Resolve the connection first, because removing the replica deletes its password.
        let other = self.followers.connection_of(&pair.replica);
        self.commit(&pair.source.name, UpgradeCommand::Finish)
            .await?;
        let mut left = self.clean_up_switchover(pair).await;
        left.extend(self.followers.remove(&pair.replica).await?);
        let retire = Box::pin(async { self.retire(pair, &other?).await });
        let what = format!("pgcapture's objects from {}", pair.replica.url);
        left.extend(try_cleanup(&what, retire).await);
        let log = pair.replica.log_id();
        left.extend(self.clean_source(&pair.source, Some(&log)).await);
        Ok(left)
    }

    /// Removes everything except the read-only setting from the database that is not the source.
    async fn retire(&self, pair: &Pair, config: &Config) -> Result<(), SourceError> {
        let publication = &pair.source.publication;
        let mut other = Database::connect_exclusive(config).await?;
        // pgcapture always owns the publication in the new database.
        if pair.source.owns_publication || !pair.upgrade.is_cut_over {
            other.unpublish(publication).await?;
        }
        let is_removed = other.remove_ddl_capture(publication).await?;
        other.remove_fence_triggers().await?;
        let listed = async {
            let mut source = Database::connect(&self.sources.connection_of(&pair.source)?).await?;
            Ok::<_, SourceError>(source.former_identities().await?)
        };
        // If the source is unreachable, use the list that the last switchover stored in this
        // database.
        let listed = listed.await;
        other
            .remember_identities(listed.as_deref().unwrap_or_default())
            .await?;
        let unrestored = other.restore_identities(publication).await?;
        other.remove_unused().await?;
        check_restored(&unrestored)?;
        if !is_removed {
            let name = &pair.source.name;
            let text = format!(
                "an administrator has installed DDL capture, and can remove it there with the SQL of \
                 `pgcapture source ddl remove {name} --print`"
            );
            return Err(failure(&LEFT_OVER, text));
        }
        Ok(())
    }

    /// Removes the objects that an upgrade created in a source. `log` is the ID of the upgrade's
    /// change log, if the source has applied one.
    pub(super) async fn clean_source(
        &self,
        source: &Source,
        log: Option<&str>,
    ) -> Option<OperatorMessage> {
        let state = self.state();
        let names = state.upgrades().map(|(name, _)| name);
        let mut others = names.filter_map(|name| self.pair(name).ok());
        // Another source may read the same database, and the objects then belong to its upgrade.
        if others.any(|it| {
            is_same_address(&it.source.url, &source.url)
                || is_same_address(&it.replica.url, &source.url)
        }) {
            return None;
        }
        let clean = async {
            let mut database = Database::connect(&self.sources.connection_of(source)?).await?;
            database.remove_fence_triggers().await?;
            let unrestored = database.restore_identities(&source.publication).await;
            match log {
                Some(log) => database.remove_replica(log).await?,
                None => database.remove_unused().await?,
            }
            check_restored(&unrestored?)
        };
        let what = format!("pgcapture's objects from {}", source.url);
        try_cleanup(&what, Box::pin(clean)).await
    }

    /// Describes what [`Self::release`] will do.
    #[must_use]
    pub fn release_plan(&self, name: &str) -> Vec<String> {
        let followers = self.followers.list(name);
        followers.iter().flat_map(Followers::removal_plan).collect()
    }

    /// Ends the upgrade and the replicas of a source that is being removed. Returns the objects
    /// left in their databases.
    ///
    /// With `keeps_database`, the source's database and those of its upgrade are left unchanged.
    ///
    /// # Errors
    ///
    /// Fails if a change cannot be committed.
    pub async fn release(
        &self,
        source: &Source,
        keeps_database: bool,
    ) -> Result<Vec<String>, SourceError> {
        let pair = self.pair(&source.name).ok();
        let mut left = Vec::new();
        for follower in self.followers.list(&source.name) {
            if pair
                .as_ref()
                .is_none_or(|it| it.replica.name != follower.name)
            {
                left.extend(self.followers.remove(&follower).await?);
            }
        }
        if !keeps_database && source.has_database() {
            match &pair {
                Some(pair) => left.extend(Box::pin(self.end(pair)).await?),
                None => left.extend(self.clean_source(source, None).await),
            }
        }
        Ok(lines(&left).collect())
    }
}
