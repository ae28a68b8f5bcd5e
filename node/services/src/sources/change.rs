//! What somebody wants changed of a source that is there.

use pgcapture_actors::postgres::Secret;
use pgcapture_engine::{
    cluster::{OnGap, SecretRef},
    log_place::LogPlace,
    reader_choice::ReaderWish,
    wal_guard::WalWish,
};

use super::{SourceError, redact::split_password, shell_word::shell_word};

/// What somebody wants changed of a source; what is not said stays. Its `Debug` shows no password.
#[derive(Clone, Debug, Default)]
pub struct Change {
    /// Which source.
    pub name: String,
    /// Where it is from now on; no password.
    pub url: Option<String>,
    /// The role that logs in.
    pub user: Option<String>,
    /// Where the password is.
    pub password: Option<SecretRef>,
    /// The password that stood in the url.
    pub(crate) inline: Option<Secret>,
    /// Patterns of captured tables.
    pub tables: Option<Vec<String>>,
    /// Patterns of tables left out.
    pub exclude: Option<Vec<String>>,
    /// The publication.
    pub publication: Option<String>,
    /// What is said about the WAL that may be kept.
    pub wal: WalWish,
    /// What happens when changes are lost.
    pub on_gap: Option<OnGap>,
    /// Who decodes it.
    pub reader: Option<ReaderWish>,
    /// Where the log is: the same topic at another address, or a place that it is moved to.
    pub log: Option<LogPlace>,
    /// The slot is ours from now on, whoever has read it.
    pub takes_slot: bool,
    /// The address may lead to another server.
    pub other_server: bool,
    /// The node's own configuration says so, which may name any password.
    pub(crate) is_configured: bool,
}

impl Change {
    /// Takes what a user wrote about the login: a password in the url is moved out of it.
    ///
    /// # Errors
    ///
    /// [`SourceError::Invalid`], never repeating a secret.
    pub fn with_login(
        mut self,
        url: &str,
        user: &str,
        password: &str,
    ) -> Result<Self, SourceError> {
        if !url.trim().is_empty() {
            let (url, inline) = split_password(url)?;
            (self.url, self.inline) = (Some(url), inline);
        }
        self.user = Some(user.to_owned()).filter(|user| !user.is_empty());
        if !password.trim().is_empty() {
            let reference = password.trim().parse::<SecretRef>();
            let text = |error: pgcapture_engine::cluster::NotAReference| error.to_string();
            let invalid = |text| SourceError::Invalid { text };
            self.password = Some(reference.map_err(text).map_err(invalid)?);
            self.inline = None;
        }
        Ok(self)
    }

    /// Returns the command that makes it, without a password.
    pub(super) fn command(&self) -> String {
        let mut command = format!("pgcapture source set {}", self.name);
        let mut add = |flag: &str, value: Option<String>| {
            if let Some(value) = value {
                command.push_str(&format!(" --{flag} {}", shell_word(&value)));
            }
        };
        add("url", self.url.clone());
        add("user", self.user.clone());
        add("password", self.password.as_ref().map(ToString::to_string));
        add(
            "tables",
            self.tables.as_ref().map(|tables| tables.join(",")),
        );
        add(
            "exclude",
            self.exclude.as_ref().map(|tables| tables.join(",")),
        );
        add("publication", self.publication.clone());
        add("log", self.log.as_ref().map(ToString::to_string));
        add("reader", self.reader.map(|it| it.to_string()));
        add("on-gap", self.on_gap.map(|it| it.as_str().to_owned()));
        command
    }
}
