//! Compatibility of the static interfaces: commands, configuration, error codes and gRPC.

use std::{iter, process::Command};

use clap::{Arg, Command as Noun, CommandFactory as _};
use pgcapture_node::cli::Cli;
use prost::Message as _;
use prost_types::{
    DescriptorProto, EnumDescriptorProto, FieldDescriptorProto, FileDescriptorSet,
    ServiceDescriptorProto, field_descriptor_proto::Label,
};
use serde_json::Value;

use super::{
    lists::{List, assert_compatible, list},
    releases::RELEASES,
};
use crate::PROGRAM;

/// Finds the subcommand named by the words after `pgcapture`. Also returns the remaining words.
fn find<'a, 'b>(mut noun: &'a Noun, words: &'b [&'b str]) -> (&'a Noun, &'b [&'b str]) {
    let mut rest = words;
    while let [word, more @ ..] = rest
        && let Some(found) = noun.find_subcommand(word)
    {
        (noun, rest) = (found, more);
    }
    (noun, rest)
}

/// Finds a flag by its long name, or a positional argument by its value name.
fn argument<'a>(noun: &'a Noun, name: &str) -> Option<&'a Arg> {
    let is_it = |arg: &&Arg| {
        let long = arg.get_long_and_visible_aliases().unwrap_or_default();
        let value_names = arg.get_value_names().unwrap_or_default();
        match name.strip_prefix("--") {
            Some(name) => long.contains(&name),
            None => {
                arg.is_positional()
                    && value_names
                        .iter()
                        .any(|value_name| name.contains(value_name.as_str()))
            }
        }
    };
    noun.get_arguments().find(is_it)
}

/// Returns the released properties that a flag no longer has.
fn missing(arg: &Arg, how: &str) -> Vec<String> {
    let words: Vec<&str> = how.split_whitespace().collect();
    let values = arg.get_possible_values();
    let has_value = |word: &str| values.iter().any(|value| value.matches(word, false));
    let defaults = arg
        .get_default_values()
        .iter()
        .map(|it| it.to_string_lossy());
    let defaults = defaults.collect::<Vec<_>>().join(" ");
    let reads = |word: &str| {
        let variable = arg.get_env().and_then(|variable| variable.to_str());
        variable == Some(word.trim_end_matches('='))
    };
    let mut missing = Vec::new();
    let mut words = words.into_iter().peekable();
    while let Some(word) = words.next() {
        let is_there = match word {
            "value" => words.next().is_some_and(has_value),
            // The rest of the line: `possible values slot, log, auto`.
            "possible" => {
                let mut values = words.by_ref().skip(1);
                values.all(|value| has_value(value.trim_end_matches(',')))
            }
            "default" => {
                let is_part = |word: &&str| !["value", "possible"].contains(word);
                // The list for 0.1 repeats `default` before each of several values.
                let parts = iter::from_fn(|| words.next_if(is_part));
                let parts: Vec<&str> = parts.filter(|word| *word != "default").collect();
                parts.join(" ").trim_matches('"') == defaults
            }
            "env" => words.next().is_some_and(reads),
            word if word.starts_with('<') || word.starts_with('[') => {
                arg.get_action().takes_values()
            }
            word => arg.get_short() == word.chars().nth(1),
        };
        if !is_there {
            missing.push(word.to_owned());
        }
    }
    missing
}

#[test]
fn every_released_command_and_flag_still_exists() {
    let mut root = Cli::command();
    root.build();
    let mut removed = Vec::new();
    let lists = RELEASES.map(|release| list(&release.surface("cli.txt")));
    for (thing, how) in lists.into_iter().flatten() {
        let words: Vec<&str> = thing.split(' ').skip(1).collect();
        let (noun, rest) = find(&root, &words);
        match rest {
            [] => {}
            [name] => match argument(noun, name) {
                Some(arg) if missing(arg, &how).is_empty() => {}
                Some(arg) => removed.push(format!("{thing}: {:?}", missing(arg, &how))),
                None => removed.push(thing),
            },
            _ => removed.push(thing),
        }
    }
    assert!(removed.is_empty(), "scripts rely on it: {removed:#?}");
}

fn json(args: &[&str]) -> Value {
    let output = Command::new(PROGRAM).args(args).output();
    let output = output.expect("the binary is built");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[test]
fn every_released_error_code_is_still_explained() {
    let codes = json(&["explain", "-o", "json"]);
    let codes = codes.as_array().into_iter().flatten();
    let codes = codes.filter_map(|row| row["code"].as_str());
    let now: List = codes.map(|code| (code.to_owned(), String::new())).collect();
    for release in RELEASES {
        assert_compatible(&release.surface("codes.txt"), &now);
    }
}

/// Collects the keys of a JSON Schema with their types.
fn keys(schema: &Value, path: &str, node: &Value, now: &mut List) {
    if let Some(name) = node["$ref"].as_str() {
        let target = schema.pointer(name.trim_start_matches('#'));
        return keys(schema, path, target.unwrap_or(&Value::Null), now);
    }
    let one_of = node["anyOf"].as_array().into_iter().flatten();
    if let Some(one) = one_of.into_iter().find(|one| one["type"] != "null") {
        return keys(schema, path, one, now);
    }
    let below = |key: &str| format!("{path}.{key}").trim_start_matches('.').to_owned();
    if let Some(properties) = node["properties"].as_object() {
        for (key, it) in properties {
            keys(schema, &below(key), it, now);
        }
    } else if node["additionalProperties"].is_object() {
        keys(schema, &below("NAME"), &node["additionalProperties"], now);
    } else {
        let types = node["type"].as_array().into_iter().flatten();
        let kind = types.into_iter().find(|kind| *kind != "null");
        let kind = kind.unwrap_or(&node["type"]).as_str().unwrap_or_default();
        now.insert(path.to_owned(), kind.to_owned());
    }
}

#[test]
fn every_released_configuration_key_still_exists() {
    let schema = json(&["config", "schema"]);
    let mut now = List::new();
    keys(&schema, "", &schema, &mut now);
    for release in RELEASES {
        assert_compatible(&release.surface("config.txt"), &now);
    }
}

fn field(scope: &str, oneofs: &[&str], field: &FieldDescriptorProto) -> (String, String) {
    let kind = match field.type_name() {
        "" => field
            .r#type()
            .as_str_name()
            .trim_start_matches("TYPE_")
            .to_lowercase(),
        name => name.trim_start_matches('.').to_owned(),
    };
    let label = match (field.label(), field.proto3_optional()) {
        (Label::Repeated, _) => "repeated ",
        (_, true) => "optional ",
        _ => "",
    };
    let oneof = field.oneof_index.filter(|_| !field.proto3_optional());
    let oneof = oneof.and_then(|index| oneofs.get(usize::try_from(index).ok()?));
    let oneof = oneof.map_or_else(String::new, |name| format!(" in oneof {name}"));
    let name = format!("field {scope}.{}", field.name());
    (name, format!("{label}{kind} = {}{oneof}", field.number()))
}

fn message(scope: &str, message: &DescriptorProto, now: &mut List) {
    let name = format!("{scope}.{}", message.name());
    now.insert(format!("message {name}"), String::new());
    let oneofs: Vec<&str> = message.oneof_decl.iter().map(|it| it.name()).collect();
    now.extend(message.field.iter().map(|it| field(&name, &oneofs, it)));
    for nested in &message.nested_type {
        self::message(&name, nested, now);
    }
    for nested in &message.enum_type {
        values(&name, nested, now);
    }
}

fn values(scope: &str, names: &EnumDescriptorProto, now: &mut List) {
    let scope = format!("{scope}.{}", names.name());
    for value in &names.value {
        let name = format!("enum {scope}.{}", value.name());
        now.insert(name, format!("= {}", value.number()));
    }
}

fn service(package: &str, service: &ServiceDescriptorProto, now: &mut List) {
    let output = |name: &str, is_stream: bool| {
        let stream = if is_stream { "stream " } else { "" };
        format!("({stream}{})", name.trim_start_matches('.'))
    };
    for method in &service.method {
        let request = output(method.input_type(), method.client_streaming());
        let response = output(method.output_type(), method.server_streaming());
        let name = format!("rpc {package}.{}/{}", service.name(), method.name());
        now.insert(name, format!("{request} returns {response}"));
    }
}

#[test]
fn every_released_grpc_method_and_field_still_exists() {
    let files = FileDescriptorSet::decode(pgcapture_proto::FILE_DESCRIPTOR_SET);
    let mut now = List::new();
    for file in files.expect("descriptors").file {
        let package = file.package();
        for it in &file.message_type {
            message(package, it, &mut now);
        }
        for it in &file.enum_type {
            values(package, it, &mut now);
        }
        for it in &file.service {
            service(package, it, &mut now);
        }
    }
    for release in RELEASES {
        assert_compatible(&release.surface("grpc.txt"), &now);
    }
}
