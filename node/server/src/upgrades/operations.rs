//! Finds an upgrade, and begins or cancels a switchover.

use std::sync::Arc;

use pgcapture_actors::{clock, postgres::upgrade::PgBouncer};
use pgcapture_engine::{
    cluster::{OperatorMessage, Pooler, SecretRef, SwitchoverKind, SwitchoverStep, UpgradeCommand},
    codes::upgrade as codes,
};

use super::{
    Pair, Upgrades, failure,
    journal::{Journal, SwitchoverOptions},
    pool::REPAIR,
};
use crate::sources::{SourceError, connection, is_same_address, parse_optional, split_password};

impl Upgrades {
    /// Returns the upgrade of a source. `url` is the URL of the new database, or empty.
    ///
    /// # Errors
    ///
    /// Fails if the source has no upgrade, or if the upgrade targets another database.
    pub fn find(&self, name: &str, url: &str) -> Result<Pair, SourceError> {
        let pair = self.pair(name)?;
        let (_, new) = pair.urls();
        if url.is_empty() || is_same_address(new, &split_password(url)?.0) {
            return Ok(pair);
        }
        let text = format!("the upgrade of \"{name}\" targets {new} until it is finished");
        Err(failure(&codes::WRONG_STATE, text))
    }

    /// Begins a switchover. `pooler` is a PgBouncer's URL and password reference; an empty URL
    /// means no pooler.
    ///
    /// # Errors
    ///
    /// Fails if the upgrade's state does not allow a switchover, or if the PgBouncer login fails.
    pub async fn begin(
        &self,
        name: &str,
        kind: SwitchoverKind,
        options: SwitchoverOptions,
        pooler_url: &str,
        pooler_password: &str,
    ) -> Result<(), SourceError> {
        let _alone = self.beginning.lock().await;
        self.state().check_not_switching(name)?;
        let pooler = match pooler_url {
            "" => None,
            url => Some(self.pooler(name, url, pooler_password).await?),
        };
        let began_at = clock::now();
        let journal = Arc::new(Journal::new(began_at, Some(options)));
        self.journals().insert(name.to_owned(), journal);
        let begin = UpgradeCommand::Begin {
            began_at,
            kind,
            pooler,
        };
        self.commit(name, begin).await
    }

    /// Tests the connection to PgBouncer, and stores the credentials needed to resume it after a
    /// crash.
    async fn pooler(&self, name: &str, url: &str, password: &str) -> Result<Pooler, SourceError> {
        let (url, inline) = split_password(url)?;
        let mut password: Option<SecretRef> = parse_optional(password)?;
        let inline = inline.filter(|_| password.is_none());
        self.sources
            .check_credentials(&url, password.as_ref())
            .await?;
        let config = connection(&url, inline.as_ref(), password.as_ref())?;
        let mut console = PgBouncer::connect(&config).await?;
        let led_to = console.target().await?;
        // An earlier switchover may have left it paused on a third database, where an abort would resume it.
        if console.is_paused().await? {
            return Err(SourceError::Checks {
                error_code: &codes::POOLER,
                text: format!("the pool is already paused, and points to {led_to}"),
                next: REPAIR.to_owned(),
            });
        }
        // This changes nothing, but shows that the user may administer PgBouncer.
        console.resume().await?;
        if let Some(inline) = inline {
            self.sources.reject_inline_password()?;
            let stored = self.secrets.store(name, inline.expose());
            password = Some(stored.map_err(SourceError::of_secret)?);
        }
        Ok(Pooler {
            url,
            password,
            led_to,
        })
    }

    /// Aborts the switchover in progress, unless its outcome is already decided.
    ///
    /// # Errors
    ///
    /// Fails if the change cannot be committed to the cluster state.
    pub async fn cancel(&self, pair: &Pair) -> Result<(), SourceError> {
        let Some(switchover) = pair.upgrade.in_progress() else {
            return Ok(());
        };
        let why = OperatorMessage::new(&codes::ABORTED, "the switchover was cancelled");
        let stay = SwitchoverStep::Stay(Some(why));
        self.advance(&pair.source.name, switchover, stay).await
    }
}
