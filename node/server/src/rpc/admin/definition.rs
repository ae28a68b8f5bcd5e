//! Converts source definitions between the admin API and the node's internal types.

use pgcapture_config::config::SourceSection;
use pgcapture_engine::cluster::{
    OptionChanges, Options, Origin, READER_OPTION, SecretRef, SourceRecord,
};
use pgcapture_proto::admin::v1::{ChangeSourceRequest, SourceDefinition};

use super::wal;
use crate::sources::{Change, Definition, SourceError, parse_optional};

/// Parses the source definition of a request.
pub(super) fn read(
    wanted: Option<SourceDefinition>,
    takes_slot: bool,
    ddl: &str,
) -> Result<Definition, SourceError> {
    let wanted = wanted.unwrap_or_default();
    let section = SourceSection {
        url: wanted.url,
        password: None,
        stream: wanted.stream,
        slot: wanted.slot,
        publication: wanted.publication,
        tables: wanted.tables,
        exclude: wanted.exclude,
        log: parse_optional(&wanted.log)?,
        on_gap: None,
        reader: parse_optional(&wanted.reader)?,
        options: wanted.options.into_iter().collect(),
        wal_guard: wal::section(wanted.wal_guard.unwrap_or_default())?,
    };
    let definition = Definition::new(&wanted.name, section, &wanted.password, Origin::Command)?;
    let definition = definition.with_plugin(&wanted.plugin)?;
    Ok(definition.taking_slot(takes_slot).with_ddl(ddl.parse()?))
}

/// Parses a request to change a source.
pub(super) fn read_change(request: ChangeSourceRequest) -> Result<Change, SourceError> {
    let text = |text: String| Some(text).filter(|text| !text.is_empty());
    let change = Change {
        options: option_changes(&request)?,
        name: request.name,
        tables: request.tables.map(|tables| tables.patterns),
        exclude: request.exclude.map(|exclude| exclude.patterns),
        publication: text(request.publication),
        wal: wal::section(request.wal_guard.unwrap_or_default())?.spec(),
        replaces_wal: request.replace_wal_guard,
        on_gap: parse_optional(&request.on_gap)?,
        log: parse_optional(&request.log)?,
        takes_slot: request.take_slot,
        other_server: request.other_server,
        ..Change::default()
    };
    change.with_login(&request.url, &request.user, &request.password)
}

/// Collects the options that a request sets or unsets, including `reader`, which has its own request field.
fn option_changes(request: &ChangeSourceRequest) -> Result<OptionChanges, SourceError> {
    let set = request
        .options
        .iter()
        .map(|(name, value)| (name.as_str(), Some(value)));
    let unset = request
        .unset_options
        .iter()
        .map(|name| (name.as_str(), None));
    let reader = (!request.reader.is_empty()).then_some((READER_OPTION, Some(&request.reader)));
    let mut changes = OptionChanges::new();
    for (name, value) in set.chain(unset).chain(reader) {
        let other = changes.insert(name.to_owned(), value.cloned());
        if other.is_some_and(|other| other.as_ref() != value) {
            return Err(SourceError::invalid(format!(
                "the option {name:.64} is given twice, with different values"
            )));
        }
    }
    Ok(changes)
}

/// Converts a stored source definition to its API form.
pub(super) fn to_proto(record: &SourceRecord, options: Options) -> SourceDefinition {
    SourceDefinition {
        name: record.name.clone(),
        stream: record.stream.clone(),
        url: record.url.clone(),
        password: reference(record.password.as_ref()),
        slot: record.slot.clone(),
        publication: record.publication.clone(),
        tables: record.tables.clone(),
        exclude: record.exclude.clone(),
        wal_guard: wal::guard(&record.wal),
        log: record.log.to_string(),
        plugin: String::new(),
        reader: options.get(READER_OPTION).cloned().unwrap_or_default(),
        options: options.into_iter().collect(),
    }
}

/// Formats a password reference as the user gave it.
pub(in crate::rpc) fn reference(password: Option<&SecretRef>) -> String {
    password.map(ToString::to_string).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use pgcapture_engine::lsn::PgTime;

    use super::*;

    fn wanted(log: &str) -> SourceDefinition {
        SourceDefinition {
            name: "shop".to_owned(),
            stream: "orders".to_owned(),
            url: "postgres://me@db:5432/shop".to_owned(),
            password: "env:PASSWORD".to_owned(),
            slot: "slot".to_owned(),
            publication: "publication".to_owned(),
            tables: vec!["public.*".to_owned()],
            exclude: vec!["public.tmp".to_owned()],
            wal_guard: None,
            log: log.to_owned(),
            ..SourceDefinition::default()
        }
    }

    #[test]
    fn a_source_definition_round_trips_through_protobuf() {
        for log in ["embedded", "pulsar://broker:6650/public/default/shop"] {
            let definition = read(Some(wanted(log)), false, "auto").unwrap();
            assert_eq!(to_proto(&definition, Options::new()), wanted(log));
        }
        // An older client leaves the log backend empty.
        let definition = read(Some(wanted("")), false, "").unwrap();
        assert_eq!(to_proto(&definition, Options::new()).log, "embedded");
        assert_eq!(definition.created_at, PgTime(0));
    }

    #[test]
    fn an_invalid_log_backend_is_rejected_without_leaking_its_password() {
        let rejected = read(Some(wanted("pulsar://me:canary@broker/shop")), false, "").unwrap_err();
        assert_eq!(rejected.error_code().code, "PGC-N12");
        assert!(!rejected.to_string().contains("canary"), "{rejected}");
    }
}
