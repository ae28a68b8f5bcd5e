//! A requested change to an existing source, either given explicitly or derived by comparing a
//! definition with the source.
//!
//! This module does no I/O. It computes the change and the equivalent `source set` command.

use pgcapture_actors::postgres::Secret;
use pgcapture_engine::{
    cluster::{OnGap, OptionChanges, READER_OPTION, SecretRef, SourceRecord},
    codes,
    excerpt::shell_word,
    log::backend::LogBackend,
    slot::wal_guard::WalGuardOptions,
};

use super::{
    Definition, SourceError,
    error::parse_optional,
    login::{is_same_address, split_password},
};

/// A requested change to a source. Unset fields keep their value. Its `Debug` output contains no
/// password.
#[derive(Clone, Debug, Default)]
pub struct Change {
    /// Name of the source.
    pub name: String,
    /// New connection string, without a password.
    pub url: Option<String>,
    /// Role to log in as.
    pub user: Option<String>,
    pub password: Option<SecretRef>,
    /// The password that was in the URL.
    pub(crate) inline: Option<Secret>,
    /// Table patterns to capture.
    pub tables: Option<Vec<String>>,
    /// Table patterns to exclude.
    pub exclude: Option<Vec<String>>,
    pub publication: Option<String>,
    /// Retained WAL limits.
    pub wal: WalGuardOptions,
    /// Whether the limits that `wal` does not set return to the node's, instead of being kept.
    pub replaces_wal: bool,
    /// Action to take when changes are lost.
    pub on_gap: Option<OnGap>,
    /// Source options to set or unset.
    pub options: OptionChanges,
    /// New change log backend: either the same topic at a new broker address, or a backend to move
    /// the change log to.
    pub log: Option<LogBackend>,
    /// Take over the slot, even if another installation has read it.
    pub takes_slot: bool,
    /// The new address may point to a different server.
    pub other_server: bool,
    /// The change comes from the node's configuration file, which may reference any secret.
    pub(crate) is_configured: bool,
}

impl Change {
    /// Sets the login from user input, and moves any password out of the URL.
    ///
    /// # Errors
    ///
    /// Returns [`SourceError::Invalid`], whose text never includes a secret.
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
        if let Some(reference) = parse_optional(password.trim())? {
            self.password = Some(reference);
            self.inline = None;
        }
        Ok(self)
    }

    /// Returns the equivalent `source set` command, without any password.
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
        for (name, value) in &self.options {
            match value {
                // Print `--reader`, because the CLI of an earlier release has no `--option`.
                Some(value) if name == READER_OPTION => add("reader", Some(value.clone())),
                Some(value) => add("option", Some(format!("{name}={value}"))),
                None => add("unset-option", Some(name.clone())),
            }
        }
        add("on-gap", self.on_gap.map(|it| it.as_str().to_owned()));
        command
    }
}

/// The difference between a requested definition and the existing source.
#[derive(Clone, Debug, Default)]
pub(super) struct Difference {
    /// The differences that can be applied. Always includes the retained WAL limits.
    pub(super) change: Change,
    /// One reason for each difference that cannot be applied. The slot and the stream are part of a
    /// source's identity.
    pub(super) immutable: Vec<String>,
}

impl Difference {
    /// Compares a definition with the existing source. Fields that the definition does not specify
    /// are left unchanged.
    pub(super) fn between(wanted: &Definition, source: &SourceRecord) -> Self {
        let explicit = wanted.explicit;
        let mut change = Change {
            name: source.name.clone(),
            url: (!is_same_address(&wanted.url, &source.url)).then(|| wanted.url.clone()),
            inline: wanted.inline.clone(),
            password: wanted.password.clone(),
            wal: wanted.wal,
            options: wanted.option_changes(),
            on_gap: (explicit.on_gap && wanted.on_gap != source.on_gap).then_some(wanted.on_gap),
            ..Change::default()
        };
        if explicit.tables && wanted.tables != source.tables {
            change.tables = Some(wanted.tables.clone());
        }
        if explicit.exclude && wanted.exclude != source.exclude {
            change.exclude = Some(wanted.exclude.clone());
        }
        if explicit.publication && wanted.publication != source.publication {
            change.publication = Some(wanted.publication.clone());
        }
        let mut immutable = Vec::new();
        if explicit.slot && wanted.slot != source.slot {
            immutable.push(format!("it reads slot \"{}\"", source.slot));
        }
        if explicit.stream && wanted.stream != source.stream {
            immutable.push(format!("it feeds stream \"{}\"", source.stream));
        }
        if explicit.log && source.log.has_moved_to(&wanted.log) {
            change.log = Some(wanted.log.clone());
        } else if explicit.log && wanted.log != source.log {
            immutable.push(format!(
                "its change log is {}, which you can move with `pgcapture source set {} --log PLACE`",
                source.log, source.name
            ));
        }
        Self { change, immutable }
    }

    /// Returns whether only the login, options and retained WAL limits differ. `source add` applies
    /// those automatically.
    pub(super) const fn is_login_only(&self) -> bool {
        let change = &self.change;
        self.immutable.is_empty()
            && change.tables.is_none()
            && change.exclude.is_none()
            && change.publication.is_none()
    }

    /// Fails if any difference cannot be applied.
    pub(super) fn reject_immutable(&self) -> Result<(), SourceError> {
        if self.immutable.is_empty() {
            return Ok(());
        }
        Err(self.rejection())
    }

    /// Builds an error that describes the difference and names the command that resolves it.
    pub(super) fn rejection(&self) -> SourceError {
        let name = &self.change.name;
        let (text, next) = if self.immutable.is_empty() {
            let text = format!("source \"{name}\" already exists with a different definition");
            (
                text,
                format!("to change it, run: `{}`", self.change.command()),
            )
        } else {
            let text = format!(
                "source \"{name}\" already exists: {}",
                self.immutable.join(", ")
            );
            let next = format!(
                "give the new source another name, or remove the existing source first: `pgcapture source rm \
                 {name} --yes`"
            );
            (text, next)
        };
        SourceError::Checks {
            error_code: &codes::node::CONFLICT,
            text,
            next,
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::cluster::{OnGap, Origin};

    use super::*;
    use pgcapture_config::config::SourceSection;

    fn wanted(set: impl FnOnce(&mut SourceSection)) -> Definition {
        let mut section = SourceSection {
            url: "postgres://me@db/shop".to_owned(),
            ..SourceSection::default()
        };
        set(&mut section);
        Definition::new("shop", section, "", Origin::Command).unwrap()
    }

    fn there() -> SourceRecord {
        let tables =
            |section: &mut SourceSection| section.tables = vec!["public.orders".to_owned()];
        wanted(tables).into_record(pgcapture_engine::lsn::PgTime(0), true)
    }

    #[test]
    fn unspecified_settings_are_unchanged() {
        let difference = Difference::between(&wanted(|_| ()), &there());
        assert!(difference.is_login_only());
        assert_eq!(difference.change.command(), "pgcapture source set shop");
        let moved = wanted(|section| section.url = "postgres://me@db2/shop".to_owned());
        let difference = Difference::between(&moved, &there());
        assert!(difference.is_login_only());
        assert_eq!(
            difference.change.url.as_deref(),
            Some("postgres://me@db2/shop")
        );
    }

    #[test]
    fn the_gap_policy_changes_only_when_specified() {
        let difference = |on_gap| Difference::between(&wanted(|it| it.on_gap = on_gap), &there());
        for (on_gap, changed) in [
            (None, None),
            (Some(OnGap::Halt), None),
            (Some(OnGap::Continue), Some(OnGap::Continue)),
        ] {
            assert_eq!(difference(on_gap).change.on_gap, changed, "{on_gap:?}");
        }
    }

    #[test]
    fn the_suggested_command_for_a_change_is_shell_quoted() {
        let other = wanted(|section| {
            section.url = "host=/run/pg dbname=shop user=me".to_owned();
            section.tables = vec!["public.*".to_owned(), "sales.*".to_owned()];
            section.publication = "it's".to_owned();
        });
        let difference = Difference::between(&other, &there());
        assert!(!difference.is_login_only() && difference.immutable.is_empty());
        assert_eq!(
            difference.change.command(),
            "pgcapture source set shop --url postgres://me@%2Frun%2Fpg:5432/shop \
             --tables 'public.*,sales.*' --publication 'it'\\''s'"
        );
        let slot = wanted(|section| section.slot = "other".to_owned());
        let difference = Difference::between(&slot, &there());
        assert_eq!(difference.immutable, ["it reads slot \"shop_pgcapture\""]);
        let log = |text: &str| wanted(|section| section.log = text.parse().ok());
        let fixed = |text| Difference::between(&log(text), &there()).immutable;
        let moves = "its change log is embedded, which you can move with `pgcapture source set shop --log \
                     PLACE`";
        assert_eq!(fixed("pulsar://broker/shop"), [moves]);
        assert!(fixed("embedded").is_empty());
        let mut there = there();
        there.log = "pulsar://broker/shop".parse().unwrap();
        let difference = Difference::between(&log("pulsar://other/shop"), &there);
        assert!(difference.is_login_only());
        assert_eq!(
            difference.change.command(),
            "pgcapture source set shop --log pulsar://other:6650/public/default/shop"
        );
    }
}
