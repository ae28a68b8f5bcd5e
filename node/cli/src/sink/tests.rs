//! Tests of the arguments of the `sink` commands.

use clap::Parser;
use pgcapture_engine::sink::settings::Settings;

use super::*;

#[derive(Debug, Parser)]
struct Line {
    #[command(subcommand)]
    command: SinkCommand,
}

fn parse(line: &str) -> Result<SinkCommand, clap::Error> {
    Line::try_parse_from(["sink"].into_iter().chain(line.split(' '))).map(|line| line.command)
}

fn rejection(line: &str) -> Failure {
    let command = parse(line).unwrap();
    if let SinkCommand::Add(args) = command {
        args.into_request().unwrap_err()
    } else if let SinkCommand::Set(args) = command {
        args.into_request().unwrap_err()
    } else if let SinkCommand::Resync(args) = command {
        args.into_request().unwrap_err()
    } else {
        panic!("{line} builds no request")
    }
}

#[test]
fn flags_become_options_that_the_node_accepts() {
    let line = "add olap --to kafka://b:9092/shop --format debezium --tables s.a --tables s.b,s.c \
                --exclude-tables s.d --columns s.a.id --exclude-columns s.b.x --mask s.c.m=hash \
                --mask s.c.n='a,b' --mask-key env:KEY --filter s.a:id>1 --filter s.b:id=2 \
                --dead-letter file:///dead --password file:/p --option retry_for=1h --option x=a=b \
                --start -10m --dump --take-over";
    let Ok(SinkCommand::Add(args)) = parse(line) else {
        panic!("{:?}", parse(line))
    };
    let request = args.into_request().unwrap();
    assert!(request.dump && request.take_over && !request.dry_run);
    assert_eq!((&*request.source, &*request.start), ("", "-10m"));
    assert_eq!(request.options.len(), 13);
    for (name, value) in [
        ("tables", "s.a,s.b,s.c"),
        ("mask", "s.c.m=hash,s.c.n='a,b'"),
        ("filter", "s.a:id>1;s.b:id=2"),
        ("x", "a=b"),
    ] {
        assert_eq!(request.options[name], value);
    }
    Settings::parse(&request.options.into_iter().collect()).unwrap();
}

#[test]
fn an_option_cannot_be_given_twice() {
    for line in [
        "add a --to file:///a --option x=1 --option x=1",
        "add a --to file:///a --option to=file:///b",
        "add a --to file:///a --tables s.a --option tables=s.b",
        "set a x=1 x=2",
        "set a x=1 --unset x",
    ] {
        let failure = rejection(line);
        assert_eq!((failure.exit, &*failure.code), (2, "PGC-K01"), "{line}");
    }
}

#[test]
fn a_misplaced_secret_is_rejected_without_being_quoted() {
    for line in [
        "add a --to clickhouse://me:hunter2@host/db",
        "add a --to host/db?token=hunter2",
        "add a --to file:///a --dead-letter https://me:hunter2@host",
        "add a --to file:///a --password hunter2",
        "add a --to file:///a --secret --hunter2",
        "add a --to file:///a --mask-key hunter2",
        "add a --to file:///a --option password=hunter2",
        "add a --to file:///a --option hunter2",
        "add a --to file:///a --option https://host?hunter2=1",
        "add a --to file:///a --source postgres://me:hunter2@host",
        "add https://host?token=hunter2 --to file:///a",
        "set a password hunter2",
        "set password=hunter2 x=1",
        "set a --unset password=hunter2",
    ] {
        let failure = rejection(line);
        assert_eq!(failure.exit, 2, "{line}");
        assert!(!failure.to_string().contains("hunter2"), "{failure}");
    }
}

#[test]
fn incomplete_and_contradictory_commands_are_rejected() {
    for line in [
        "add a",
        "add a --to file:///a --mask=",
        "add a --to file:///a --format avro",
        "set a",
        "resync a --stale --dismiss",
        "resync a --dismiss --cancel",
        "resync a --tables s.a --dismiss",
    ] {
        assert!(parse(line).is_err(), "{line}");
    }
    assert!(parse("set a --unset x").is_ok());
    assert_eq!(rejection("resync a --tables=").exit, 2);
}

#[test]
fn resync_splits_tables_outside_of_quotes() {
    let Ok(SinkCommand::Resync(args)) = parse("resync a --tables s.a,\"x,y\".* --tables s.b")
    else {
        panic!("the command does not parse")
    };
    let tables = args.into_request().unwrap().tables;
    assert_eq!(tables, ["s.a", "\"x,y\".*", "s.b"]);
}

#[test]
fn the_source_may_be_omitted_only_if_there_is_exactly_one() {
    let names = ["shop", "crm"].map(str::to_owned);
    let chosen = |count| add::only_source(&names[..count]).map_err(|failure| failure.exit);
    assert_eq!(
        [0, 1, 2].map(chosen),
        [Err(4), Ok("shop".to_owned()), Err(2)]
    );
}
