//! A validated source definition, with defaults filled in and the password split out of its URL.

use std::{ops::Deref, str::FromStr};

use pgcapture_actors::postgres;
use pgcapture_config::config::{SourceSection, default_publication, default_slot};
use pgcapture_engine::{
    checkpoint::Epoch,
    cluster::{OptionChanges, Options, Origin, READER_OPTION, Source, SourceRecord, check_name},
    decode::plugin::Plugin,
    log::backend::LogBackend,
    lsn::PgTime,
};

use super::{
    SourceError,
    error::parse_optional,
    login::{connection, split_password},
};

/// PostgreSQL's length limit for slot and publication names.
const NAME_BYTES_MAX: usize = 63;

/// A validated definition: the source as stored in the cluster state, plus the values needed only
/// for setup.
///
/// Its `Debug` output contains no password: the URL has none, and `inline` is a `Secret`.
#[derive(Clone, Debug)]
pub struct Definition {
    pub(super) record: SourceRecord,
    /// The password that was in the URL.
    pub(super) inline: Option<postgres::Secret>,
    /// The fields that were given explicitly. For an existing source, all other fields keep their
    /// value.
    pub(super) explicit: ExplicitFields,
    /// Whether to take over a slot that another installation has read.
    pub(super) takes_slot: bool,
    /// The slot's output plugin, if specified.
    pub(super) plugin: Option<Plugin>,
    /// The source options that were specified.
    pub(crate) options: Options,
    /// Whether to set up DDL capture.
    pub(super) ddl: DdlMode,
    /// Whether to set up the database as the Go version's `pg2pulsar` does.
    pub(super) has_go_defaults: bool,
}

impl Deref for Definition {
    type Target = SourceRecord;

    fn deref(&self) -> &SourceRecord {
        &self.record
    }
}

/// Which fields of a definition were given explicitly. In a configuration file, omitting the
/// stream, slot, publication or exclusions also counts as explicit.
#[derive(Clone, Copy, Debug)]
pub(super) struct ExplicitFields {
    pub(super) stream: bool,
    pub(super) slot: bool,
    pub(super) publication: bool,
    pub(super) tables: bool,
    pub(super) exclude: bool,
    pub(super) on_gap: bool,
    pub(super) log: bool,
}

impl ExplicitFields {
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

/// Returns the options of a section, including `reader`, which has its own configuration key.
fn options_of(section: &SourceSection) -> Result<Options, SourceError> {
    let mut options = section.options.clone();
    if let Some(reader) = section.reader.map(|it| it.to_string())
        && let Some(other) = options.insert(READER_OPTION.to_owned(), reader.clone())
        && other != reader
    {
        return Err(SourceError::invalid(
            "the reader is set twice, with different values",
        ));
    }
    Ok(options)
}

impl Definition {
    /// Fills in defaults and validates names. `password` is a secret reference or empty.
    ///
    /// # Errors
    ///
    /// Returns [`SourceError::Invalid`], whose text says what to correct and never includes a
    /// secret.
    pub fn new(
        name: &str,
        section: SourceSection,
        password: &str,
        origin: Origin,
    ) -> Result<Self, SourceError> {
        let explicit = ExplicitFields::of(&section, origin);
        let options = options_of(&section)?;
        check_name("source", name).map_err(SourceError::invalid)?;
        let or = |text: String, default: String| if text.is_empty() { default } else { text };
        let stream = or(section.stream, name.to_owned());
        check_name("stream", &stream).map_err(SourceError::invalid)?;
        let is_followed = section.log.as_ref().is_some_and(LogBackend::is_followed);
        let (url, inline) = match (section.url.trim(), is_followed) {
            ("", true) => (String::new(), None),
            ("", false) => return Err(SourceError::invalid("a source needs a url")),
            (_, true) => {
                let text = "a change log that another program writes has no database in this cluster: remove \
                            either the url or \"follow:\"";
                return Err(SourceError::invalid(text));
            }
            (url, false) => split_password(url)?,
        };
        let own = |name: String| if is_followed { String::new() } else { name };
        let reference = parse_optional(password.trim())?.or(section.password);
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
                wal: section.wal_guard.spec(),
                log: section.log.unwrap_or_default(),
            },
            explicit,
            takes_slot: false,
            plugin: None,
            options,
            ddl: DdlMode::Off,
            has_go_defaults: false,
        };
        definition.check_postgres_names()?;
        Ok(definition)
    }

    fn check_postgres_names(&self) -> Result<(), SourceError> {
        let is_slot = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
        if !self.slot.chars().all(is_slot) || self.slot.len() > NAME_BYTES_MAX {
            return Err(SourceError::invalid(format!(
                "\"{}\" is not a valid slot name: use up to {NAME_BYTES_MAX} characters from a-z, 0-9 and \"_\"",
                self.slot
            )));
        }
        if self.publication.len() > NAME_BYTES_MAX {
            return Err(SourceError::invalid(format!(
                "\"{}\" is too long for a publication name",
                self.publication
            )));
        }
        Ok(())
    }

    pub(super) fn option_changes(&self) -> OptionChanges {
        let options = self.options.clone().into_iter();
        options.map(|(name, value)| (name, Some(value))).collect()
    }

    /// Sets whether to take over a slot that another installation has read.
    #[must_use]
    pub fn taking_slot(self, takes_slot: bool) -> Self {
        Self { takes_slot, ..self }
    }

    /// Sets the slot's output plugin. An empty name leaves it unspecified.
    ///
    /// # Errors
    ///
    /// Returns [`SourceError::Invalid`] for an unsupported plugin.
    pub fn with_plugin(self, name: &str) -> Result<Self, SourceError> {
        let plugin = parse_optional(name)?;
        Ok(Self { plugin, ..self })
    }

    /// Returns the plugin name, or an empty string if it is unspecified.
    #[must_use]
    pub fn plugin(&self) -> &'static str {
        self.plugin.map_or("", Plugin::as_str)
    }

    #[must_use]
    pub fn with_ddl(self, ddl: DdlMode) -> Self {
        Self { ddl, ..self }
    }

    #[must_use]
    pub const fn ddl(&self) -> DdlMode {
        self.ddl
    }

    /// Uses the Go version's defaults: all schemas unless tables are named, tables without a key,
    /// and DDL.
    #[must_use]
    pub fn with_go_defaults(self) -> Self {
        Self {
            has_go_defaults: true,
            ddl: DdlMode::Auto,
            ..self
        }
    }

    /// Returns the connection settings, including the password. They target the primary, where
    /// slots are created.
    pub(super) fn connection(&self) -> Result<postgres::Config, SourceError> {
        let (inline, password) = (self.inline.as_ref(), self.password.as_ref());
        Ok(connection(&self.url, inline, password)?.on_primary())
    }

    /// Converts the definition to the form stored in the cluster state.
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

/// Whether to set up DDL capture for a source.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum DdlMode {
    /// Install nothing. DDL that the database already records is still published.
    #[default]
    Off,
    /// Capture DDL if possible.
    Auto,
    /// Capture DDL, and do not add the source if that is impossible.
    Require,
}

impl DdlMode {
    /// Returns the value used in the API.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Off => "off",
            Self::Auto => "auto",
            Self::Require => "require",
        }
    }
}

impl FromStr for DdlMode {
    type Err = SourceError;

    /// An empty string means `Off`. Older clients send it, and they would not show the setup
    /// statements to their users.
    fn from_str(text: &str) -> Result<Self, SourceError> {
        match text {
            "" | "off" => Ok(Self::Off),
            "auto" => Ok(Self::Auto),
            "require" => Ok(Self::Require),
            other => Err(SourceError::invalid(format!(
                "ddl must be auto, off or require, not \"{other}\""
            ))),
        }
    }
}
