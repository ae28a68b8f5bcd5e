//! Validates the options of a manifest's sinks, without their source or target.
//!
//! The node lists the options of each kind of target, so the CLI also works with those of a newer
//! release.

use pgcapture_config::config::Problem;
use pgcapture_engine::{
    cluster::Options,
    manifest::object::{Kind, ObjectId, Settings, Value, key},
    sink::{
        allow::parse_destination,
        settings::{self, OPTION_NAMES, secret_ref},
    },
};
use pgcapture_proto::admin::v1::SinkKind;

use super::{
    document::{Document, unknown_key},
    keys,
};

/// Returns a sink's options for the API: all of its text settings except the source and the start position.
pub(super) fn options(settings: &Settings) -> Options {
    let option = |(name, value): (&String, &Value)| match value {
        Value::Text(text) if name != key::SOURCE && name != key::START => {
            Some((name.clone(), text.clone()))
        }
        Value::Text(_) | Value::List(_) | Value::Flag(_) | Value::Number(_) => None,
    };
    settings.0.iter().filter_map(option).collect()
}

pub(super) fn problems(document: &Document, kinds: &[SinkKind]) -> Vec<Problem> {
    let sinks = document.manifest.iter();
    let sinks = sinks.filter(|(id, _)| id.kind == Kind::Sink);
    sinks
        .flat_map(|(id, settings)| check(document, id, &options(settings), kinds))
        .collect()
}

fn check(
    document: &Document,
    id: &ObjectId,
    options: &Options,
    kinds: &[SinkKind],
) -> Vec<Problem> {
    let to = options.get(key::TO).map_or("", String::as_str);
    let kind = match kind_of(to, kinds) {
        Ok(kind) => kind,
        Err(reason) => return vec![document.invalid(id, key::TO, reason)],
    };
    let own = kind.options.iter().map(String::as_str);
    let shared = OPTION_NAMES.iter().copied();
    let mut known: Vec<&str> = own.chain(shared).collect();
    for name in keys::names(Kind::Sink) {
        known.push(name);
    }
    known.sort_unstable();
    known.dedup();
    let mut problems = Vec::new();
    for (name, value) in options {
        if !known.contains(&name.as_str()) {
            let origin = document.origin(id, name);
            problems.push(unknown_key(name, &format!("in {id}"), &known, origin));
        } else if kind.secret_options.contains(name)
            && let Err(reason) = secret_ref(value)
        {
            problems.push(document.invalid(id, name, reason));
        }
    }
    if let Err(error) = settings::Settings::parse(options) {
        // The message begins with the option's name in quotes.
        let (subject, reason) = error
            .message
            .split_once("\": ")
            .unwrap_or(("", &error.message));
        let name = subject.rsplit('"').next().unwrap_or_default();
        problems.push(document.invalid(id, name, reason));
    }
    problems
}

fn kind_of<'a>(to: &str, kinds: &'a [SinkKind]) -> Result<&'a SinkKind, String> {
    let scheme = parse_destination(to)?.scheme().to_owned();
    let found = kinds.iter().find(|kind| kind.schemes.contains(&scheme));
    found.ok_or_else(|| {
        let schemes: Vec<_> = kinds.iter().flat_map(|kind| kind.schemes.clone()).collect();
        format!("its scheme is not one of {}", schemes.join(", "))
    })
}
