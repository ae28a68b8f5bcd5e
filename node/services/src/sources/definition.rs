//! What a user asked to capture, with everything filled in and the password taken out.

use std::{ops::Deref, str::FromStr};

use pgcapture_actors::postgres;
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{Origin, Source, SourceRecord, check_name},
    log_place::LogPlace,
    lsn::PgTime,
    plugin::Plugin,
    reader_choice::ReaderWish,
};
use pgcapture_settings::config::{SourceSection, default_publication, default_slot};

use super::{
    SourceError,
    error::word,
    login::{connection, split_password},
};

/// Names of slots and publications end here in PostgreSQL.
const NAME_BYTES_MAX: usize = 63;

/// A checked wish: the source as the state would keep it, and what only the making of it needs. Its `Debug` shows no
/// password: the url has none, the inline one is a `Secret`.
#[derive(Clone, Debug)]
pub struct Definition {
    pub(super) record: SourceRecord,
    /// The password that stood in the url.
    pub(super) inline: Option<postgres::Secret>,
    /// What was said and not filled in: of a source that is there, the rest stays.
    pub(super) said: Said,
    /// Whether a slot is taken over that another installation has read.
    pub(super) takes_slot: bool,
    /// The plugin of the slot, where one was named.
    pub(super) plugin: Option<Plugin>,
    /// Who decodes it, where that was said.
    pub(crate) reader: Option<ReaderWish>,
    /// What is made so that DDL comes as well.
    pub(super) ddl: DdlWish,
    /// Whether the database is set up as the Go program's `pg2pulsar` would.
    pub(super) has_go_defaults: bool,
}

impl Deref for Definition {
    type Target = SourceRecord;

    fn deref(&self) -> &SourceRecord {
        &self.record
    }
}

/// Which parts of a definition were said. A configuration says everything, also by leaving it out.
#[derive(Clone, Copy, Debug)]
pub(super) struct Said {
    pub(super) stream: bool,
    pub(super) slot: bool,
    pub(super) publication: bool,
    pub(super) tables: bool,
    pub(super) exclude: bool,
    pub(super) on_gap: bool,
    pub(super) log: bool,
}

impl Said {
    fn of(section: &SourceSection, origin: Origin) -> Self {
        let is_config = origin == Origin::Config;
        Self {
            stream: is_config || !section.stream.is_empty(),
            slot: is_config || !section.slot.is_empty(),
            publication: is_config || !section.publication.is_empty(),
            tables: !section.tables.is_empty(),
            exclude: is_config || !section.exclude.is_empty(),
            on_gap: section.on_gap.is_some(),
            log: section.log.is_some(),
        }
    }
}

impl Definition {
    /// Fills in defaults and checks names; `password` is a reference or empty.
    ///
    /// # Errors
    ///
    /// [`SourceError::Invalid`] says what to correct, never repeating a secret.
    pub fn new(
        name: &str,
        section: SourceSection,
        password: &str,
        origin: Origin,
    ) -> Result<Self, SourceError> {
        let said = Said::of(&section, origin);
        check_name("source", name).map_err(SourceError::invalid)?;
        let or = |text: String, default: String| if text.is_empty() { default } else { text };
        let stream = or(section.stream, name.to_owned());
        check_name("stream", &stream).map_err(SourceError::invalid)?;
        let is_followed = section.log.as_ref().is_some_and(LogPlace::is_followed);
        let (url, inline) = match (section.url.trim(), is_followed) {
            ("", true) => (String::new(), None),
            ("", false) => return Err(SourceError::invalid("a source needs a url")),
            (_, true) => {
                let text = "a log that somebody else writes has no database here: leave the url out, or \"follow:\"";
                return Err(SourceError::invalid(text));
            }
            (url, false) => split_password(url)?,
        };
        let own = |name: String| if is_followed { String::new() } else { name };
        let reference = word(password.trim())?.or(section.password);
        let source = Source {
            name: name.to_owned(),
            stream,
            url,
            slot: own(or(section.slot, default_slot(name))),
            publication: own(or(section.publication, default_publication(name))),
            tables: if is_followed {
                Vec::new()
            } else {
                section.tables
            },
            exclude: if is_followed {
                Vec::new()
            } else {
                section.exclude
            },
            paused: false,
            epoch: Epoch(0),
            created_at: PgTime(0),
            on_gap: section.on_gap.unwrap_or_default(),
            origin,
            owns_publication: false,
            password: reference,
        };
        let definition = Self {
            inline: inline.filter(|_| source.password.is_none()),
            record: SourceRecord {
                source,
                wal: section.wal_guard.wish(),
                log: section.log.unwrap_or_default(),
            },
            said,
            takes_slot: false,
            plugin: None,
            reader: section.reader,
            ddl: DdlWish::Off,
            has_go_defaults: false,
        };
        definition.check_postgres_names()?;
        Ok(definition)
    }

    fn check_postgres_names(&self) -> Result<(), SourceError> {
        let is_slot = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
        if !self.slot.chars().all(is_slot) || self.slot.len() > NAME_BYTES_MAX {
            return Err(SourceError::invalid(format!(
                "\"{}\" cannot name a slot: use up to {NAME_BYTES_MAX} of a-z, 0-9 and \"_\"",
                self.slot
            )));
        }
        if self.publication.len() > NAME_BYTES_MAX {
            return Err(SourceError::invalid(format!(
                "\"{}\" is too long for a publication",
                self.publication
            )));
        }
        Ok(())
    }

    /// Says whether a slot is taken over that another installation has read.
    #[must_use]
    pub fn taking_slot(self, takes_slot: bool) -> Self {
        Self { takes_slot, ..self }
    }

    /// Names the plugin of the slot; an empty text names none.
    ///
    /// # Errors
    ///
    /// [`SourceError::Invalid`] for one that is not read.
    pub fn with_plugin(self, name: &str) -> Result<Self, SourceError> {
        let plugin = word(name)?;
        Ok(Self { plugin, ..self })
    }

    /// Returns the name of the plugin, empty when none was named.
    #[must_use]
    pub fn plugin(&self) -> &'static str {
        self.plugin.map_or("", Plugin::as_str)
    }

    /// Says what is made so that DDL comes as well.
    #[must_use]
    pub fn with_ddl(self, ddl: DdlWish) -> Self {
        Self { ddl, ..self }
    }

    /// Returns what is made so that DDL comes as well.
    #[must_use]
    pub const fn ddl(&self) -> DdlWish {
        self.ddl
    }

    /// Captures what the Go program captures: all schemas unless tables are named, tables without a key, and DDL.
    #[must_use]
    pub fn with_go_defaults(self) -> Self {
        Self {
            has_go_defaults: true,
            ddl: DdlWish::Auto,
            ..self
        }
    }

    /// Returns where to connect to, with the password: to the server where slots are made.
    pub(super) fn connection(&self) -> Result<postgres::Config, SourceError> {
        let (inline, password) = (self.inline.as_ref(), self.password.as_ref());
        Ok(connection(&self.url, inline, password)?.on_primary())
    }

    /// Returns the source as the state keeps it.
    pub(super) fn into_record(
        mut self,
        created_at: PgTime,
        owns_publication: bool,
    ) -> SourceRecord {
        self.record.source.created_at = created_at;
        self.record.source.owns_publication = owns_publication;
        self.record
    }
}

/// What is wanted of a source's DDL.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DdlWish {
    /// Nothing is made for it. What records it already is published all the same.
    #[default]
    Off,
    /// It is captured where that is possible.
    Auto,
    /// Without it there is no source.
    Require,
}

impl DdlWish {
    /// Returns the word for it.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Auto => "auto",
            Self::Require => "require",
        }
    }
}

impl FromStr for DdlWish {
    type Err = SourceError;

    /// Nothing said is what older clients say, who show their users no such statements.
    fn from_str(text: &str) -> Result<Self, SourceError> {
        match text {
            "" | "off" => Ok(Self::Off),
            "auto" => Ok(Self::Auto),
            "require" => Ok(Self::Require),
            other => Err(SourceError::invalid(format!(
                "ddl is auto, off or require, not \"{other}\""
            ))),
        }
    }
}
