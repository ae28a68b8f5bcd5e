//! What somebody wants changed of a source that is there: as it is said, or as a wish differs from the source that
//! has its name.
//!
//! Pure: a definition and a source in, the change out, with the command that makes it.

use pgcapture_actors::postgres::Secret;
use pgcapture_engine::{
    cluster::{OnGap, SecretRef, SourceRecord},
    codes,
    log_place::LogPlace,
    reader_choice::ReaderWish,
    wal_guard::WalWish,
};

use super::{
    Definition, SourceError,
    error::{shell_word, word},
    login::{is_same_address, split_password},
};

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
        if let Some(reference) = word(password.trim())? {
            self.password = Some(reference);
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

/// What stands between a wish and the source that is there.
#[derive(Clone, Debug, Default)]
pub(super) struct Difference {
    /// What can be changed; the limit of kept WAL is always in it.
    pub(super) change: Change,
    /// What cannot, one reason each: a slot and a stream are what the source is.
    pub(super) fixed: Vec<String>,
}

impl Difference {
    /// Compares a wish with what is there. What the wish does not say stays.
    pub(super) fn between(wanted: &Definition, source: &SourceRecord) -> Self {
        let said = wanted.said;
        let mut change = Change {
            name: source.name.clone(),
            url: (!is_same_address(&wanted.url, &source.url)).then(|| wanted.url.clone()),
            inline: wanted.inline.clone(),
            password: wanted.password.clone(),
            wal: wanted.wal,
            reader: wanted.reader,
            on_gap: (said.on_gap && wanted.on_gap != source.on_gap).then_some(wanted.on_gap),
            ..Change::default()
        };
        if said.tables && wanted.tables != source.tables {
            change.tables = Some(wanted.tables.clone());
        }
        if said.exclude && wanted.exclude != source.exclude {
            change.exclude = Some(wanted.exclude.clone());
        }
        if said.publication && wanted.publication != source.publication {
            change.publication = Some(wanted.publication.clone());
        }
        let mut fixed = Vec::new();
        if said.slot && wanted.slot != source.slot {
            fixed.push(format!("it reads slot \"{}\"", source.slot));
        }
        if said.stream && wanted.stream != source.stream {
            fixed.push(format!("it feeds stream \"{}\"", source.stream));
        }
        if said.log && source.log.has_moved_to(&wanted.log) {
            change.log = Some(wanted.log.clone());
        } else if said.log && wanted.log != source.log {
            fixed.push(format!(
                "its log is {}, which `pgcapture source set {} --log PLACE` moves",
                source.log, source.name
            ));
        }
        Self { change, fixed }
    }

    /// Tells whether nothing differs but how to get in, and the limit of kept WAL: what `source add` does
    /// by itself.
    pub(super) const fn is_login_only(&self) -> bool {
        let change = &self.change;
        self.fixed.is_empty()
            && change.tables.is_none()
            && change.exclude.is_none()
            && change.publication.is_none()
    }

    /// Refuses what a source cannot become.
    pub(super) fn refuse_fixed(&self) -> Result<(), SourceError> {
        if self.fixed.is_empty() {
            return Ok(());
        }
        Err(self.refusal())
    }

    /// Says how a source that is there differs from the wish, and which command makes it so.
    pub(super) fn refusal(&self) -> SourceError {
        let name = &self.change.name;
        let (text, next) = if self.fixed.is_empty() {
            let text = format!("source \"{name}\" is captured already, with another definition");
            (text, format!("change it: `{}`", self.change.command()))
        } else {
            let text = format!(
                "source \"{name}\" is captured already: {}",
                self.fixed.join(", ")
            );
            let next = format!(
                "give the new source another name; or remove this one first: `pgcapture source rm {name} \
                 --yes`"
            );
            (text, next)
        };
        SourceError::Checks {
            explanation: &codes::node::CONFLICT,
            text,
            next,
        }
    }
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::cluster::{OnGap, Origin};

    use super::*;
    use pgcapture_settings::config::SourceSection;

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
    fn what_is_not_said_stays() {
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
    fn what_happens_at_a_gap_changes_where_it_is_said() {
        let said = |on_gap| Difference::between(&wanted(|it| it.on_gap = on_gap), &there());
        for (on_gap, changed) in [
            (None, None),
            (Some(OnGap::Halt), None),
            (Some(OnGap::Continue), Some(OnGap::Continue)),
        ] {
            assert_eq!(said(on_gap).change.on_gap, changed, "{on_gap:?}");
        }
    }

    #[test]
    fn the_command_that_makes_a_change_can_be_typed() {
        let other = wanted(|section| {
            section.url = "host=/run/pg dbname=shop user=me".to_owned();
            section.tables = vec!["public.*".to_owned(), "sales.*".to_owned()];
            section.publication = "it's".to_owned();
        });
        let difference = Difference::between(&other, &there());
        assert!(!difference.is_login_only() && difference.fixed.is_empty());
        assert_eq!(
            difference.change.command(),
            "pgcapture source set shop --url postgres://me@%2Frun%2Fpg:5432/shop \
             --tables 'public.*,sales.*' --publication 'it'\\''s'"
        );
        let slot = wanted(|section| section.slot = "other".to_owned());
        let difference = Difference::between(&slot, &there());
        assert_eq!(difference.fixed, ["it reads slot \"shop_pgcapture\""]);
        let log = |text: &str| wanted(|section| section.log = text.parse().ok());
        let fixed = |text| Difference::between(&log(text), &there()).fixed;
        let moves = "its log is embedded, which `pgcapture source set shop --log PLACE` moves";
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
