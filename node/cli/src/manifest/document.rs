//! Parses and validates the text of a manifest, and remembers where each key is.
//!
//! All problems are collected, so that one run reports them together.

use std::collections::BTreeMap;

use pgcapture_config::config::{ConfigError, Origin, Problem, SourceText};
use pgcapture_engine::{
    codes::manifest::INVALID,
    manifest::object::{Kind, Manifest, ObjectId, Settings, key, nearest},
};
use toml::{
    Spanned,
    de::{DeString, DeTable, DeValue},
};

use super::{keys, literal, source_text};

/// The version of the file format.
pub(super) const VERSION: &str = "1";

const VERSION_KEY: &str = "version";

/// The TOML sub-tables that a source's section can have.
const SOURCE_TABLES: [&str; 2] = ["options", "wal_guard"];

type Key<'i> = Spanned<DeString<'i>>;
type Item<'i> = Spanned<DeValue<'i>>;

#[derive(Debug)]
pub(super) struct Document {
    pub(super) manifest: Manifest,
    /// The location in the file of each object's keys. The empty key maps to the location of the object's name.
    origins: BTreeMap<ObjectId, BTreeMap<String, Origin>>,
    file: SourceText,
}

fn origin(key: &Key<'_>, item: &Item<'_>) -> Origin {
    Origin::File {
        file: 0,
        key: key.span(),
        value: item.span(),
    }
}

/// Builds the error for an unknown key. It suggests the most similar `known` key, or else lists them all.
pub(super) fn unknown_key(name: &str, place: &str, known: &[&str], origin: Origin) -> Problem {
    let help = match nearest(name, known.iter().copied()) {
        Some(near) => format!("did you mean \"{near}\"?"),
        None => format!("the known keys are {}", known.join(", ")),
    };
    Problem::new(&INVALID, format!("unknown key \"{name}\" {place}"))
        .label("this key is not recognized")
        .help(help)
        .at_key(origin)
}

impl Document {
    pub(super) fn parse(name: &str, text: &str) -> Result<Self, ConfigError> {
        let mut parser = Parser {
            document: Self {
                manifest: Manifest::new(),
                origins: BTreeMap::new(),
                file: source_text::masked(name, text),
            },
            problems: Vec::new(),
        };
        match DeTable::parse(text) {
            Ok(root) => parser.root(root.get_ref()),
            Err(error) => {
                let at = error.span().unwrap_or(0..0);
                let origin = Origin::File {
                    file: 0,
                    key: at.clone(),
                    value: at,
                };
                let problem = Problem::new(&INVALID, "not valid TOML");
                let problem = problem.label(error.message()).at(origin);
                parser.problems.push(problem);
            }
        }
        let Parser { document, problems } = parser;
        document.fail_on(problems)?;
        Ok(document)
    }

    /// Fails unless `problems` is empty. They are reported in the order of the file.
    pub(super) fn fail_on(&self, mut problems: Vec<Problem>) -> Result<(), ConfigError> {
        if problems.is_empty() {
            return Ok(());
        }
        problems.sort_by_key(|problem| offset(&problem.origin).unwrap_or(usize::MAX));
        let files = vec![self.file.clone()];
        Err(ConfigError { problems, files })
    }

    /// Returns the location of a key, or of its object if the key is omitted.
    pub(super) fn origin(&self, id: &ObjectId, key: &str) -> Origin {
        let keys = self.origins.get(id);
        let found = keys.and_then(|keys| keys.get(key).or_else(|| keys.get("")));
        found.cloned().unwrap_or(Origin::Default)
    }

    pub(super) fn line(&self, id: &ObjectId, key: &str) -> Option<usize> {
        let before = self.file.text.as_bytes();
        let before = before.get(..offset(&self.origin(id, key))?)?;
        Some(before.split(|byte| *byte == b'\n').count())
    }

    pub(super) fn invalid(&self, id: &ObjectId, key: &str, reason: impl Into<String>) -> Problem {
        let is_set = self.origins.get(id).is_some_and(|it| it.contains_key(key));
        let title = if is_set { "invalid" } else { "missing" };
        let problem = Problem::new(&INVALID, format!("{title} key \"{key}\" in {id}"));
        match is_set {
            true => problem.label(reason).at(self.origin(id, key)),
            false => problem.label(reason).at_key(self.origin(id, key)),
        }
    }
}

fn offset(origin: &Origin) -> Option<usize> {
    match origin {
        Origin::File { key, .. } => Some(key.start),
        Origin::Env(_) | Origin::Flag(_) | Origin::Default => None,
    }
}

struct Parser {
    document: Document,
    problems: Vec<Problem>,
}

impl Parser {
    fn root(&mut self, root: &DeTable<'_>) {
        // An empty file usually comes from a failed command, and --prune would remove everything.
        if root.is_empty() {
            let title = format!("{} is empty", self.document.file.name);
            let help = format!("to declare no objects, write {VERSION_KEY} = {VERSION}");
            self.problems.push(Problem::new(&INVALID, title).help(help));
        }
        for (key, item) in root {
            let name: &str = key.get_ref();
            if let Some(kind) = Kind::ALL.into_iter().find(|kind| kind.as_str() == name) {
                for (key, item) in self.table(kind, key, item).into_iter().flatten() {
                    self.object(kind, key, item);
                }
            } else if name != VERSION_KEY {
                let mut known = Kind::ALL.map(Kind::as_str).to_vec();
                known.push(VERSION_KEY);
                let problem = unknown_key(name, "at the top level", &known, origin(key, item));
                self.problems.push(problem);
            } else if item.get_ref().as_integer().map(|it| it.as_str()) != Some(VERSION) {
                let problem = Problem::new(&INVALID, "unsupported version of the manifest")
                    .label(format!("expected {VERSION}"))
                    .help("use the release of pgcapture that wrote the file");
                self.problems.push(problem.at(origin(key, item)));
            }
        }
    }

    fn table<'a, 'i>(
        &mut self,
        kind: Kind,
        key: &Key<'_>,
        item: &'a Item<'i>,
    ) -> Option<&'a DeTable<'i>> {
        let table = item.get_ref().as_table();
        if table.is_none() {
            let kind = kind.as_str();
            let problem = Problem::new(&INVALID, format!("a {kind} needs a table with its name"))
                .label("expected a table")
                .help(format!(
                    "begin each {kind} with a line such as [{kind}.NAME]"
                ));
            self.problems.push(problem.at_key(origin(key, item)));
        }
        table
    }

    fn object(&mut self, kind: Kind, key: &Key<'_>, item: &Item<'_>) {
        let Some(table) = self.table(kind, key, item) else {
            return;
        };
        let id = object_id(kind, key.get_ref()).and_then(|id| {
            match self.document.origins.contains_key(&id) {
                true => Err(format!("{id} is declared twice")),
                false => Ok(id),
            }
        });
        let id = match id {
            Ok(id) => id,
            Err(reason) => {
                let problem = Problem::new(&INVALID, format!("invalid {} name", kind.as_str()));
                let problem = problem.label(reason).at_key(origin(key, item));
                return self.problems.push(problem);
            }
        };
        let origins = [(String::new(), origin(key, item))].into();
        self.document.origins.insert(id.clone(), origins);
        let (mut settings, problem_count) = (Settings::default(), self.problems.len());
        for (key, item) in table {
            let name: &str = key.get_ref();
            match item.get_ref().as_table() {
                None => self.setting(&id, name, (key, item), &mut settings),
                Some(inner) if kind == Kind::Source && SOURCE_TABLES.contains(&name) => {
                    for (key, item) in inner {
                        let path = format!("{name}.{}", key.get_ref());
                        self.setting(&id, &path, (key, item), &mut settings);
                    }
                }
                Some(_) => self.unknown_table(&id, name, origin(key, item)),
            }
        }
        // Stop here, or a misspelled or invalid key would be reported a second time as missing.
        if self.problems.len() > problem_count {
            return;
        }
        match keys::complete(&id, &mut settings) {
            Ok(()) => drop(self.document.manifest.insert(id, settings)),
            Err((key, reason)) => self.problems.push(self.document.invalid(&id, key, reason)),
        }
    }

    fn unknown_table(&mut self, id: &ObjectId, name: &str, origin: Origin) {
        let problem = unknown_key(name, &format!("in {id}"), &SOURCE_TABLES, origin);
        if id.kind == Kind::Source && nearest(name, SOURCE_TABLES).is_some() {
            return self.problems.push(problem);
        }
        let quoted = literal::key(&format!("{}.{name}", id.name));
        let kind = id.kind.as_str();
        let help = format!("a name with a dot needs quotes: [{kind}.{quoted}]");
        self.problems
            .push(problem.label("unexpected table").help(help));
    }

    fn setting(
        &mut self,
        id: &ObjectId,
        path: &str,
        (key, item): (&Key<'_>, &Item<'_>),
        settings: &mut Settings,
    ) {
        let Some(converted) = keys::convert(id.kind, path, item.get_ref()) else {
            let known: Vec<_> = keys::names(id.kind).collect();
            let problem = unknown_key(path, &format!("in {id}"), &known, origin(key, item));
            return self.problems.push(problem);
        };
        // The source option `reader` is also a top-level key, so treat both spellings as the same key.
        let path = match path.strip_prefix(key::OPTION_PREFIX) {
            Some(key::READER) if id.kind == Kind::Source => key::READER,
            _ => path,
        };
        let origins = self.document.origins.entry(id.clone()).or_default();
        let converted = match origins.insert(path.to_owned(), origin(key, item)) {
            Some(_) => Err("it is set twice".to_owned()),
            None => converted,
        };
        match converted {
            Ok(Some(value)) => settings.set(path, value),
            Ok(None) => {}
            Err(reason) => self.problems.push(self.document.invalid(id, path, reason)),
        }
    }
}

/// Validates a name. The consumer names `STREAM/` and `STREAM/STREAM` become `STREAM`, as a node lists them.
fn object_id(kind: Kind, name: &str) -> Result<ObjectId, String> {
    let (first, canonical) = match name.split_once('/').filter(|_| kind == Kind::Consumer) {
        Some((stream, consumer)) if consumer.is_empty() || consumer == stream => (stream, stream),
        Some((stream, _)) => (stream, name),
        None => (name, name),
    };
    keys::valid_name(first)?;
    if keys::is_replica_subscription(canonical) {
        return Err("names that begin with replica: belong to logical replicas".to_owned());
    }
    Ok(ObjectId::new(kind, canonical))
}
