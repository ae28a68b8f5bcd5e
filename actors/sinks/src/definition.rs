//! A sink's options, validated for its kind of target.

use std::sync::Arc;

use pgcapture_engine::{
    cluster::Options,
    sink::{
        allow::{Destination, parse_destination},
        collector::{Collecting, Collector},
        error::SinkError,
        event::Batching,
        settings::{Format, OPTION_NAMES, Settings, option, secret_ref},
        stamp::Writer,
        table::Table,
    },
};
use pgcapture_proto::{admin::v1::TypeLayout, pgcapture::TableSchema};
use url::Url;

use crate::{
    host::Access,
    sink::{Connector, Kind, Names, OptionKind, Secrets, Target},
    verify::Inspector,
};

/// The kinds of target in this build.
pub const KINDS: &[&Kind] = &[
    #[cfg(feature = "clickhouse")]
    &crate::clickhouse::KIND,
    #[cfg(feature = "files")]
    &crate::files::KIND,
    #[cfg(feature = "kafka")]
    &crate::kafka::KIND,
    #[cfg(feature = "webhook")]
    &crate::webhook::KIND,
];

/// A reader of the target could find a shorter mask key by brute force.
const MASK_KEY_BYTES_MIN: usize = 16;

/// Maximum characters of an unknown option name that an error repeats.
const QUOTED_CHARS_MAX: usize = 63;

/// A valid definition of a sink.
#[derive(Clone, Debug)]
pub struct Definition {
    pub kind: &'static Kind,
    pub settings: Settings,
    format: Format,
    /// The options of `kind`.
    options: Options,
    names: Names,
    writer: Writer,
}

/// Returns the kind of target that has this URL's scheme.
#[must_use]
pub fn kind_of(url: &Url) -> Option<&'static Kind> {
    let mut kinds = KINDS.iter().copied();
    kinds.find(|kind| kind.schemes.contains(&url.scheme()))
}

fn require_kind(name: &str, url: &Url) -> Result<&'static Kind, SinkError> {
    kind_of(url).ok_or_else(|| {
        let schemes: Vec<_> = KINDS
            .iter()
            .flat_map(|kind| kind.schemes)
            .copied()
            .collect();
        SinkError::option(
            name,
            format!("its scheme is not one of {}", schemes.join(", ")),
        )
    })
}

fn servers(text: &str) -> Result<Vec<Url>, String> {
    text.split(',')
        .map(|it| parse_destination(it.trim()))
        .collect()
}

impl Definition {
    /// Parses the options that users set. The values of a kind's own options are validated by
    /// [`Self::check`] and when the sink starts.
    ///
    /// # Errors
    ///
    /// Fails if an option is unknown or invalid.
    pub fn parse(options: &Options, names: Names, writer: Writer) -> Result<Self, SinkError> {
        let settings = Settings::parse(options)?;
        let kind = require_kind("to", &settings.to)?;
        Self::of_kind(kind, settings, options, names, writer)
    }

    pub(crate) fn of_kind(
        kind: &'static Kind,
        settings: Settings,
        options: &Options,
        names: Names,
        writer: Writer,
    ) -> Result<Self, SinkError> {
        let mut own = options.clone();
        own.retain(|name, _| !OPTION_NAMES.contains(&name.as_str()));
        for name in own.keys() {
            match kind.options.iter().find(|(known, _)| known == name) {
                Some((_, OptionKind::Plain)) => {}
                Some((_, OptionKind::Secret)) => drop(option(options, name, secret_ref)?),
                Some((_, OptionKind::Servers)) => drop(option(options, name, servers)?),
                None => return Err(unknown_option(name, kind)),
            }
        }
        if settings
            .format
            .is_some_and(|format| !kind.formats.contains(&format))
        {
            let reason = format!("a {} sink does not support this format", kind.name);
            return Err(SinkError::option("format", reason));
        }
        let format = settings
            .format
            .or(kind.formats.first().copied())
            .unwrap_or(Format::Json);
        if settings.has_debezium_schema.is_some() && format != Format::Debezium {
            return Err(SinkError::option(
                "debezium_schema",
                "it needs the format debezium",
            ));
        }
        let to_webhook = |url: &Url| matches!(url.scheme(), "http" | "https");
        if settings.dead_letter_secret.is_some()
            && !settings.dead_letter.as_ref().is_some_and(to_webhook)
        {
            let reason = "it applies only if dead_letter is a webhook";
            return Err(SinkError::option("dead_letter_secret", reason));
        }
        if let Some(url) = &settings.dead_letter {
            check_dead_letter(url, &settings.to)?;
        }
        Ok(Self {
            kind,
            settings,
            format,
            options: own,
            names,
            writer,
        })
    }

    pub(crate) const fn names(&self) -> &Names {
        &self.names
    }

    pub(crate) fn needs_transaction_ids(&self) -> bool {
        self.format == Format::Debezium
    }

    /// Returns whether the format takes twice the usual memory to encode a large row.
    pub(crate) fn is_heavy(&self) -> bool {
        self.format == Format::Parquet
    }

    /// Stops replacing another sink's position. A takeover counts only for the first start.
    pub(crate) const fn end_takeover(&mut self) {
        self.writer.takes_over = false;
    }

    /// Checks the rules against the source's tables, and then the targets. Returns warnings.
    ///
    /// # Errors
    ///
    /// Returns the first problem that would stop the sink.
    pub async fn check(
        &self,
        access: &dyn Access,
        schemas: &[TableSchema],
        types: Vec<TypeLayout>,
    ) -> Result<Vec<String>, SinkError> {
        let connector = self.connector(access).await?;
        let dead_letters = self.dead_letter_connector(access).await?;
        let mut collector = self.previewer(access).await?;
        collector.add_types(types);
        let tables = schemas.iter().map(|schema| collector.check(schema));
        let tables: Vec<Arc<Table>> = tables.collect::<Result<_, _>>()?;
        let mut warnings = connector.check(&tables).await?;
        let unmatched = self.settings.rules.unmatched_columns(schemas).into_iter();
        warnings.extend(unmatched.map(|rule| format!("the rule for {rule} matches no column now")));
        if let Some(dead_letters) = dead_letters {
            let checked = dead_letters.check(&[]).await.map_err(|error| {
                SinkError::new(error.code, format!("the dead_letter destination: {error}"))
            });
            warnings.extend(checked?);
        }
        Ok(warnings)
    }

    /// Returns a collector that applies the sink's rules outside of its session.
    ///
    /// # Errors
    ///
    /// Fails if the mask key cannot be read.
    pub async fn previewer(&self, access: &dyn Access) -> Result<Collector, SinkError> {
        Ok(Collector::new(self.collecting(access).await?, None))
    }

    /// Returns `None` if the target cannot be compared with the source.
    ///
    /// # Errors
    ///
    /// Fails if the destination or a secret is not allowed.
    pub async fn inspector(
        &self,
        access: &dyn Access,
    ) -> Result<Option<Box<dyn Inspector>>, SinkError> {
        Ok(self.connector(access).await?.inspector())
    }

    pub(crate) async fn collecting(&self, access: &dyn Access) -> Result<Collecting, SinkError> {
        let mask_key = match &self.settings.mask_key {
            Some(reference) => Some(access.secret(reference).await?.into_bytes()),
            None => None,
        };
        if mask_key
            .as_ref()
            .is_some_and(|key| key.len() < MASK_KEY_BYTES_MIN)
        {
            let reason = format!("the key must have at least {MASK_KEY_BYTES_MIN} bytes");
            return Err(SinkError::option("mask_key", reason));
        }
        let defaults = self.kind.batching;
        Ok(Collecting {
            settings: self.settings.clone(),
            batching: Batching {
                rows: self.settings.batch_rows.unwrap_or(defaults.rows),
                flush_interval: self
                    .settings
                    .flush_interval
                    .unwrap_or(defaults.flush_interval),
                ..defaults
            },
            follows_schemas: self.kind.follows_schemas,
            fills_unchanged: self.kind.fills_unchanged,
            mask_key,
        })
    }

    /// Configures the target, with the current contents of its secrets.
    pub(crate) async fn connector(
        &self,
        access: &dyn Access,
    ) -> Result<Box<dyn Connector>, SinkError> {
        let target = self.target(&self.settings.to, self.format, self.options.clone());
        configure(self.kind, target, access).await
    }

    /// Returns the names of the secret options that are set.
    pub(crate) fn secret_options(&self) -> impl Iterator<Item = &str> {
        let options = self.kind.options.iter();
        options.filter_map(|(name, kind)| {
            (*kind == OptionKind::Secret && self.options.contains_key(*name)).then_some(*name)
        })
    }

    /// Configures the destination of dead letters. It gets the sink's credentials and other options
    /// only if it is on the same server.
    pub(crate) async fn dead_letter_connector(
        &self,
        access: &dyn Access,
    ) -> Result<Option<Box<dyn Connector>>, SinkError> {
        let Some(url) = &self.settings.dead_letter else {
            return Ok(None);
        };
        let mut options = match is_same_server(url, &self.settings.to) {
            true => self.options.clone(),
            false => Options::new(),
        };
        if let Some(secret) = &self.settings.dead_letter_secret {
            options.insert("secret".to_owned(), secret.to_string());
        }
        let mut target = self.target(url, Format::Json, options);
        target.writer.id.push_str("/dead-letters");
        let kind = require_kind("dead_letter", url)?;
        configure(kind, target, access).await.map(Some)
    }

    fn target(&self, url: &Url, format: Format, options: Options) -> Target {
        let has_schema = self.settings.has_debezium_schema;
        Target {
            url: url.clone(),
            format,
            has_debezium_schema: has_schema.unwrap_or(self.kind.has_debezium_schema),
            options,
            secrets: Secrets::default(),
            names: self.names.clone(),
            writer: self.writer.clone(),
        }
    }
}

fn is_same_server(one: &Url, other: &Url) -> bool {
    (one.scheme(), one.host(), one.port()) == (other.scheme(), other.host(), other.port())
}

/// `to` is the sink's own destination.
fn check_dead_letter(url: &Url, to: &Url) -> Result<(), SinkError> {
    let is_own = url.as_str().trim_end_matches('/') == to.as_str().trim_end_matches('/');
    let reason = if is_own
        || !require_kind("dead_letter", url)?
            .formats
            .contains(&Format::Json)
    {
        "it must be a file:, s3:, kafka: or https: URL other than the sink's destination"
    } else if url.scheme() == "s3" && !is_same_server(url, to) {
        "only a sink that writes to the same bucket has credentials for it; use a file: URL instead"
    } else {
        return Ok(());
    };
    Err(SinkError::option("dead_letter", reason))
}

async fn configure(
    kind: &Kind,
    mut target: Target,
    access: &dyn Access,
) -> Result<Box<dyn Connector>, SinkError> {
    access
        .allow(&Destination::Target(target.url.clone()))
        .await?;
    for (name, option_kind) in kind.options {
        match option_kind {
            OptionKind::Plain => {}
            OptionKind::Servers => {
                for url in option(&target.options, name, servers)?.unwrap_or_default() {
                    access.allow(&Destination::Server(url)).await?;
                }
            }
            OptionKind::Secret => {
                if let Some(reference) = option(&target.options, name, secret_ref)? {
                    let secret = access.secret(&reference).await?;
                    target.secrets.0.insert((*name).to_owned(), secret);
                }
            }
        }
    }
    (kind.configure)(target)
}

fn unknown_option(name: &str, kind: &Kind) -> SinkError {
    let own = kind.options.iter().map(|(name, _)| *name);
    let mut known: Vec<_> = OPTION_NAMES.iter().copied().chain(own).collect();
    known.sort_unstable();
    let name: String = name.chars().take(QUOTED_CHARS_MAX).collect();
    SinkError::option(
        &name,
        format!("a {} sink has the options {}", kind.name, known.join(", ")),
    )
}
