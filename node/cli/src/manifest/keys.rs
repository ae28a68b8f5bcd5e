//! The keys of each kind of object, their canonical values and their defaults.

use std::{fmt::Display, str::FromStr, time::Duration};

use pgcapture_actors::postgres;
use pgcapture_config::{
    check_interval::{CheckInterval, RowCheck},
    config::{default_publication, default_slot},
    source_options::check_option,
    units::{Percent, Rate, Size, Span},
};
use pgcapture_engine::{
    cluster::{
        ConflictRule, DEFAULT_LAG_MAX, DEFAULT_RANGES_MAX, OPTION_VALUE_BYTES_MAX, OnGap,
        RANGES_MAX_LIMIT, ReplicaKind, SecretRef, check_name,
    },
    delivery::capture_options,
    log::backend::LogBackend,
    manifest::object::{Kind, ObjectId, Settings, Value, key, nearest},
    sink::settings::RULE_OPTIONS,
    tables::pattern::TablePattern,
};
use toml::de::DeValue;

/// PostgreSQL's length limit for the name of a slot or publication.
const POSTGRES_NAME_BYTES_MAX: usize = 63;

/// Converts a value to its canonical form. `None` means the same as omitting the key. An error
/// never quotes a value that may be a secret.
type Convert = fn(&DeValue<'_>) -> Converted;

pub(super) type Converted = Result<Option<Value>, String>;

const SOURCE: &[(&str, Convert)] = &[
    (key::URL, url),
    (key::PASSWORD, parsed::<SecretRef>),
    (key::STREAM, name),
    (key::SLOT, slot),
    (key::PLUGIN, |it| {
        choice(it, &["pgoutput", "pglogical_output"])
    }),
    (key::PUBLICATION, postgres_name),
    (key::TABLES, tables),
    (key::EXCLUDE, patterns),
    (key::DDL, |it| Ok(Some(Value::Flag(boolean(it)?)))),
    (key::LOG, log),
    (key::ON_GAP, |it| choice(it, &["halt", "continue"])),
    (key::READER, |it| choice(it, &["auto", "log", "slot"])),
    (key::WAL_LIMIT, parsed::<Size>),
    (key::WAL_ALERT, parsed::<Percent>),
    (key::WAL_POLICY, |it| {
        choice(it, &["alert", "spill", "drop_with_gap"])
    }),
];

const REPLICA: &[(&str, Convert)] = &[
    (key::SOURCE, name),
    (key::URL, url),
    (key::PASSWORD, parsed::<SecretRef>),
    (key::FOLLOW, flag),
    (key::TABLES, tables),
    (key::WHOLE_SCHEMA, flag),
    (key::ON_CONFLICT, |it| {
        choice(it, &ConflictRule::ALL.map(ConflictRule::as_str))
    }),
    (key::SCHEMA_CHECK, parsed::<CheckInterval>),
    (key::ROW_CHECK, parsed::<RowCheck>),
    (key::KIND, |it| {
        choice(it, &["standby", "source", "logical"])
    }),
    (key::MAX_RANGES, max_ranges),
    (key::MAX_LAG, max_lag),
    (key::RATE, rate),
];

/// The fixed keys of a sink. Any key that is not listed here is a sink option.
const SINK: &[(&str, Convert)] = &[
    (key::SOURCE, name),
    (key::TO, |it| sink_option(key::TO, it)),
    (key::START, start),
    (key::DUMP, flag),
];

const CONSUMER: &[(&str, Convert)] = &[(key::START, start)];

/// The keys, besides the URL, that apply only to a source with a database.
const DATABASE_KEYS: [&str; 7] = [
    key::PASSWORD,
    key::SLOT,
    key::PLUGIN,
    key::PUBLICATION,
    key::TABLES,
    key::EXCLUDE,
    key::DDL,
];

const fn table(kind: Kind) -> &'static [(&'static str, Convert)] {
    match kind {
        Kind::Source => SOURCE,
        Kind::Replica => REPLICA,
        Kind::Sink => SINK,
        Kind::Consumer => CONSUMER,
    }
}

/// Returns the keys of a kind, in the order in which they are printed.
pub(super) fn names(kind: Kind) -> impl Iterator<Item = &'static str> {
    table(kind).iter().map(|(name, _)| *name)
}

/// Returns the position of a key in an export or a plan. Options come last.
pub(super) fn rank(kind: Kind, key: &str) -> usize {
    names(kind).take_while(|name| *name != key).count()
}

/// Returns whether a consumer is the subscription of a logical replica. Its position retains the
/// change log for that replica, so a manifest must neither create nor remove it.
pub(super) fn is_replica_subscription(uri: &str) -> bool {
    let name = uri.split_once('/').map(|(_, name)| name);
    name.is_some_and(|name| name.starts_with("replica:"))
}

/// Returns `None` for an unknown key.
pub(super) fn convert(kind: Kind, key: &str, value: &DeValue<'_>) -> Option<Converted> {
    if let Some((_, convert)) = table(kind).iter().find(|(name, _)| *name == key) {
        return Some(convert(value));
    }
    match kind {
        Kind::Source => {
            let option = key.strip_prefix(key::OPTION_PREFIX)?;
            Some(source_option(option, value))
        }
        Kind::Sink => Some(sink_option(key, value)),
        Kind::Replica | Kind::Consumer => None,
    }
}

/// Checks the keys of an object against each other, and fills in the defaults. An error has the
/// key and the reason.
pub(super) fn complete(
    id: &ObjectId,
    settings: &mut Settings,
) -> Result<(), (&'static str, &'static str)> {
    const REQUIRED: &str = "this key is required";
    let require = |keys: &[&'static str]| {
        let missing = keys.iter().find(|key| settings.get(key).is_none());
        missing.map_or(Ok(()), |key| Err((*key, REQUIRED)))
    };
    let forbid = |keys: &[&'static str], reason: &'static str| {
        let present = keys.iter().find(|key| settings.get(key).is_some());
        present.map_or(Ok(()), |key| Err((*key, reason)))
    };
    let word = |text: &str| Value::Text(text.to_owned());
    let mut defaults = Vec::new();
    match id.kind {
        Kind::Source => {
            let log = settings.text(key::LOG).parse::<LogBackend>();
            if log.is_ok_and(|log| log.is_followed()) {
                let reason = "a source whose log starts with follow: has no database";
                forbid(&[key::URL], reason)?;
                forbid(&DATABASE_KEYS, reason)?;
            } else {
                require(&[key::URL])?;
                defaults.push((key::SLOT, word(&default_slot(&id.name))));
                defaults.push((key::PUBLICATION, word(&default_publication(&id.name))));
            }
            defaults.push((key::STREAM, word(&id.name)));
            defaults.push((key::LOG, word(&LogBackend::default().to_string())));
            defaults.push((key::ON_GAP, word(OnGap::default().as_str())));
        }
        Kind::Replica if settings.is_on(key::FOLLOW) => {
            require(&[key::SOURCE, key::URL])?;
            let of_dump_source = [key::KIND, key::MAX_RANGES, key::MAX_LAG, key::RATE];
            forbid(&of_dump_source, "it cannot be used with follow = true")?;
            if settings.is_on(key::WHOLE_SCHEMA) {
                forbid(&[key::TABLES], "it cannot be used with whole_schema = true")?;
            }
            defaults.push((key::ON_CONFLICT, word(ConflictRule::default().as_str())));
        }
        Kind::Replica => {
            require(&[key::SOURCE, key::URL])?;
            let of_logical_replica = [
                key::TABLES,
                key::WHOLE_SCHEMA,
                key::ON_CONFLICT,
                key::SCHEMA_CHECK,
                key::ROW_CHECK,
            ];
            forbid(&of_logical_replica, "it needs follow = true")?;
            defaults.push((key::KIND, word(ReplicaKind::Standby.as_str())));
            defaults.push((key::MAX_RANGES, Value::Number(DEFAULT_RANGES_MAX)));
            defaults.push((key::MAX_LAG, word(&Span(DEFAULT_LAG_MAX).to_string())));
        }
        Kind::Sink => require(&[key::SOURCE, key::TO])?,
        Kind::Consumer => defaults.push((key::START, word("latest"))),
    }
    for (key, value) in defaults {
        settings.0.entry(key.to_owned()).or_insert(value);
    }
    Ok(())
}

fn string<'a>(value: &'a DeValue<'_>) -> Result<&'a str, String> {
    match value.as_str() {
        Some("") => Err("it is empty; omit the key to use its default".to_owned()),
        Some(text) => Ok(text),
        None => Err(format!("expected a string, not {}", value.type_str())),
    }
}

fn boolean(value: &DeValue<'_>) -> Result<bool, String> {
    let expected = || "expected true or false, without quotes".to_owned();
    value.as_bool().ok_or_else(expected)
}

fn integer(value: &DeValue<'_>) -> Option<i64> {
    let number = value.as_integer()?;
    i64::from_str_radix(number.as_str(), number.radix()).ok()
}

/// Returns a string, a boolean or an integer as the text of an option.
fn scalar(value: &DeValue<'_>) -> Result<String, String> {
    let text = value.as_str().map(str::to_owned);
    text.or_else(|| value.as_bool().map(|flag| flag.to_string()))
        .or_else(|| integer(value).map(|number| number.to_string()))
        .ok_or_else(|| "expected a string, an integer, true or false".to_owned())
}

fn strings(value: &DeValue<'_>) -> Result<Vec<String>, String> {
    let items = value.as_array();
    let items = items.ok_or("expected a list, such as [\"public.*\"]")?;
    let item = |item: &DeValue<'_>| match item.as_str() {
        Some(text) if !text.trim().is_empty() => Ok(text.to_owned()),
        _ => Err("expected a list of strings that are not empty".to_owned()),
    };
    items.iter().map(|it| item(it.get_ref())).collect()
}

fn text(value: impl Display) -> Converted {
    Ok(Some(Value::Text(value.to_string())))
}

fn parse<T: FromStr<Err: Display>>(value: &DeValue<'_>) -> Result<T, String> {
    let parsed = string(value)?.parse();
    parsed.map_err(|error: T::Err| error.to_string())
}

fn parsed<T: FromStr<Err: Display> + Display>(value: &DeValue<'_>) -> Converted {
    text(parse::<T>(value)?)
}

fn flag(value: &DeValue<'_>) -> Converted {
    Ok(boolean(value)?.then_some(Value::Flag(true)))
}

fn choice(value: &DeValue<'_>, words: &[&str]) -> Converted {
    let given = string(value)?;
    if words.contains(&given) {
        return text(given);
    }
    let near = nearest(given, words.iter().copied());
    let near = near.map(|word| format!("; did you mean \"{word}\"?"));
    let (words, near) = (words.join(", "), near.unwrap_or_default());
    Err(format!("expected one of {words}{near}"))
}

/// Validates the name of an object. The error does not quote it, because it may be a misplaced URL.
pub(super) fn valid_name(name: &str) -> Result<(), String> {
    check_name("object", name).map_err(|_| {
        "a name has up to 63 letters, digits, \"-\", \"_\" and \".\", and begins with a letter or a digit"
            .to_owned()
    })
}

fn name(value: &DeValue<'_>) -> Converted {
    let name = string(value)?;
    valid_name(name)?;
    text(name)
}

fn postgres_name(value: &DeValue<'_>) -> Converted {
    match string(value)? {
        name if name.len() <= POSTGRES_NAME_BYTES_MAX => text(name),
        _ => Err(format!("it is longer than {POSTGRES_NAME_BYTES_MAX} bytes")),
    }
}

fn slot(value: &DeValue<'_>) -> Converted {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
    match string(value)?.bytes().all(is_allowed) {
        true => postgres_name(value),
        false => Err("a slot's name has only a-z, 0-9 and \"_\"".to_owned()),
    }
}

/// Returns the canonical form of a connection string. Fails if the string contains a password.
pub(super) fn canonical_url(address: &str) -> Result<String, String> {
    let split = postgres::Config::split_password(address.trim());
    let (url, password) = split.map_err(|error| error.to_string())?;
    if password.is_some() {
        let reason =
            "it contains a password; set password = \"env:NAME\" or \"file:/path\" instead";
        return Err(reason.to_owned());
    }
    let config = postgres::Config::parse(&url).map_err(|error| error.to_string())?;
    Ok(config.redacted())
}

/// Converts a `url` value. Missing parameters are not taken from the `PG*` variables, so that a manifest
/// means the same for every user.
fn url(value: &DeValue<'_>) -> Converted {
    text(canonical_url(string(value)?)?)
}

fn log(value: &DeValue<'_>) -> Converted {
    let backend = string(value)?.parse::<LogBackend>();
    text(backend.map_err(|error| {
        let example = "pulsar://BROKER:6650/TENANT/NAMESPACE/TOPIC";
        format!("{}; use embedded or {example}", error.reason)
    })?)
}

fn patterns(value: &DeValue<'_>) -> Converted {
    let patterns = strings(value)?;
    for pattern in &patterns {
        TablePattern::parse(pattern).map_err(|error| error.to_string())?;
    }
    Ok((!patterns.is_empty()).then_some(Value::List(patterns)))
}

/// An empty list is rejected, because it would select the default tables instead of none.
fn tables(value: &DeValue<'_>) -> Converted {
    let empty = || "the list is empty; name at least one table, or omit the key".to_owned();
    patterns(value)?.ok_or_else(empty).map(Some)
}

fn max_ranges(value: &DeValue<'_>) -> Converted {
    let number = integer(value).and_then(|number| u32::try_from(number).ok());
    match number.filter(|number| (1..=RANGES_MAX_LIMIT).contains(number)) {
        Some(number) => Ok(Some(Value::Number(number))),
        None => Err(format!("expected a number from 1 to {RANGES_MAX_LIMIT}")),
    }
}

fn max_lag(value: &DeValue<'_>) -> Converted {
    // The API takes microseconds and treats zero as "use the default", so reject zero.
    match u64::try_from(parse::<Span>(value)?.0.as_micros()) {
        Ok(micros) if micros > 0 => text(Span(Duration::from_micros(micros))),
        _ => Err("it must be greater than 0".to_owned()),
    }
}

fn rate(value: &DeValue<'_>) -> Converted {
    match string(value)? {
        "none" => Ok(None),
        _ => parsed::<Rate>(value),
    }
}

fn start(value: &DeValue<'_>) -> Converted {
    let start = match value.as_datetime() {
        Some(moment) => moment.to_string(),
        None => string(value)?.to_owned(),
    };
    capture_options::start(&start)?;
    text(start)
}

fn source_option(name: &str, value: &DeValue<'_>) -> Converted {
    let value = scalar(value)?;
    check_option(name, &value).map_err(|error| error.to_string())?;
    text(value)
}

/// Converts a sink option to text. A list is joined with the same separator that `sink add` uses.
fn sink_option(name: &str, value: &DeValue<'_>) -> Converted {
    let joined = match value.is_array() {
        true => strings(value)?.join(if name == "filter" { ";" } else { "," }),
        false => scalar(value)?,
    };
    // Reject an empty rule. An unset variable in a generated manifest would otherwise disable a mask or a filter.
    if joined.is_empty() && RULE_OPTIONS.contains(&name) {
        return Err("it is empty; omit the key to have no such rule".to_owned());
    }
    if joined.len() > OPTION_VALUE_BYTES_MAX {
        return Err(format!("it is longer than {OPTION_VALUE_BYTES_MAX} bytes"));
    }
    text(joined)
}
