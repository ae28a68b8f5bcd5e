//! What an operator asks of an upgrade.

use std::sync::Arc;

use pgcapture_actors::{
    clock,
    postgres::upgrade::{Database, PgBouncer},
};
use pgcapture_engine::{
    cluster::{Pooler, Remark, SecretRef, SwitchoverKind, SwitchoverStep, UpgradeCommand},
    codes::upgrade as codes,
};

use super::{
    Pair, Upgrades, failure,
    journal::{Journal, SwitchoverOptions},
    opening::tidily,
};
use crate::{
    followers::FollowerWish,
    sources::{SourceError, SourcePlan, connection, is_same_address, split_password, word},
};

/// So much of a source's name leaves room for the rest of its replica's.
const NAME_CHARS_MAX: usize = 55;

impl Upgrades {
    /// Returns the upgrade of a source; `url` is its new database, or empty.
    ///
    /// # Errors
    ///
    /// When there is none, or it leads to another database.
    pub fn find(&self, name: &str, url: &str) -> Result<Pair, SourceError> {
        let pair = self.pair(name)?;
        let (_, new) = pair.urls();
        if url.is_empty() || is_same_address(new, &split_password(url)?.0) {
            return Ok(pair);
        }
        let text = format!("the upgrade of \"{name}\" leads to {new}, until it is finished");
        Err(failure(&codes::NOT_NOW, text))
    }

    /// Checks both databases, and has the new one follow unless a check failed or `dry_run`.
    ///
    /// # Errors
    ///
    /// When a database cannot be asked or the nodes do not agree; what would not work is part of the answer.
    pub async fn start(
        &self,
        name: &str,
        (url, password): (&str, &str),
        is_partial: bool,
        dry_run: bool,
    ) -> Result<SourcePlan, SourceError> {
        let source = self.sources.get(name)?;
        let start = |replica| UpgradeCommand::Start {
            replica,
            is_partial,
        };
        if self.state().upgrade(name).is_ok() {
            let replica = self.find(name, url)?.replica;
            let other = self.followers.connection_of(&replica)?;
            let plan = self.check(&source, (&other, false), is_partial).await?;
            if !dry_run && !plan.has_errors() {
                self.agree(name, start(replica.name)).await?;
            }
            return Ok(plan);
        }
        let replica = format!("{name:.NAME_CHARS_MAX$}-upgrade");
        let mut wish = FollowerWish::new((&replica, name), (url, password), &[], "")?;
        wish.is_whole = true;
        if password.is_empty() && split_password(url)?.1.is_some() {
            self.sources.refuse_own_secret()?;
        }
        // First: it refuses a secret that a command may not name.
        let copy = self.followers.add(wish.clone(), true).await?;
        let other = wish.connection()?;
        let is_new = copy.follower.is_none();
        let mut plan = self.check(&source, (&other, is_new), is_partial).await?;
        plan.checks.extend(copy.checks);
        if dry_run || plan.has_errors() {
            return Ok(plan);
        }
        Database::take(&other).await?.fence().await?;
        let added = self.followers.add(wish, false).await;
        // Without an upgrade nobody would lift the fence; the next start sets it again.
        if !added.as_ref().is_ok_and(|added| added.follower.is_some()) {
            Database::take(&other).await?.unfence().await?;
        }
        let added = added?;
        match added.follower {
            Some(_) => self.agree(name, start(replica)).await?,
            None => plan.checks = added.checks,
        }
        Ok(plan)
    }

    /// Begins a switchover; `pooler` is the address of a PgBouncer and where its password is, or empty.
    ///
    /// # Errors
    ///
    /// When it cannot be now, or PgBouncer does not let us in.
    pub async fn begin(
        &self,
        name: &str,
        kind: SwitchoverKind,
        options: SwitchoverOptions,
        pooler: (&str, &str),
    ) -> Result<(), SourceError> {
        let _alone = self.beginning.lock().await;
        self.state().check_not_switching(name)?;
        let pooler = match pooler {
            ("", _) => None,
            (url, password) => Some(self.pooler(name, url, password).await?),
        };
        let began_at = clock::now();
        let journal = Arc::new(Journal::new(began_at, Some(options)));
        self.journals().insert(name.to_owned(), journal);
        let begin = UpgradeCommand::Begin {
            began_at,
            kind,
            pooler,
        };
        self.agree(name, begin).await
    }

    /// Tries a PgBouncer, and keeps what it takes to let its queries go on after a crash.
    async fn pooler(&self, name: &str, url: &str, password: &str) -> Result<Pooler, SourceError> {
        let (url, inline) = split_password(url)?;
        let mut password: Option<SecretRef> = word(password)?;
        let inline = inline.filter(|_| password.is_none());
        self.sources.check_named(&url, password.as_ref()).await?;
        let config = connection(&url, inline.as_ref(), password.as_ref())?;
        let led_to = PgBouncer::connect(&config).await?.leads_to().await?;
        if let Some(inline) = inline {
            self.sources.refuse_own_secret()?;
            let kept = self.secrets.keep(name, inline.expose());
            password = Some(kept.map_err(SourceError::of_secret)?);
        }
        Ok(Pooler {
            url,
            password,
            led_to,
        })
    }

    /// Gives up the switchover that is under way, unless it is decided already.
    ///
    /// # Errors
    ///
    /// When the nodes do not agree.
    pub async fn cancel(&self, pair: &Pair) -> Result<(), SourceError> {
        let Some(switchover) = pair.upgrade.under_way() else {
            return Ok(());
        };
        let why = Remark::new(&codes::GIVEN_UP, "the switchover was cancelled");
        let stay = SwitchoverStep::Stay(Some(why));
        self.advance(&pair.source.name, switchover, stay).await
    }

    /// Ends an upgrade where it is, and says what was done. A database that is gone does not hold that up.
    ///
    /// # Errors
    ///
    /// During a switchover, or when the nodes do not agree.
    pub async fn finish(&self, pair: &Pair, dry_run: bool) -> Result<Vec<String>, SourceError> {
        let Pair {
            source, replica, ..
        } = pair;
        self.state().check_not_switching(&source.name)?;
        let mut actions = vec![
            format!("keep {} as source {}", source.url, source.name),
            format!("write no more changes to {}, for good", replica.url),
            "leave that database read only, until ALTER DATABASE … RESET default_transaction_read_only"
                .to_owned(),
        ];
        if dry_run {
            return Ok(actions);
        }
        self.agree(&source.name, UpgradeCommand::Finish).await?;
        let mut left = self.tidy(pair).await;
        if source.owns_publication {
            let unpublish = async {
                let mut other = Database::take(&self.configs(pair)?.1).await?;
                Ok(other.unpublish(&source.publication).await?)
            };
            left.extend(tidily("the publication of the other database", unpublish).await);
        }
        self.followers.remove(replica).await?;
        actions.extend(left.iter().map(|it| format!("{} {}", it.code, it.text)));
        Ok(actions)
    }
}
