//! Finds an upgrade, and begins or cancels a switchover.

use std::sync::Arc;

use pgcapture_actors::{clock, postgres::upgrade::PgBouncer};
use pgcapture_engine::{
    cluster::{Pooler, Remark, SecretRef, SwitchoverKind, SwitchoverStep, UpgradeCommand},
    codes::upgrade as codes,
};

use super::{
    Pair, Upgrades, failure,
    journal::{Journal, SwitchoverOptions},
};
use crate::sources::{SourceError, connection, is_same_address, split_password, word};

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
}
