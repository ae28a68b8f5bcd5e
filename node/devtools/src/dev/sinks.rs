//! The sink of `dev`, and the destinations and secrets that its nodes allow.

use clap::Args;
use pgcapture_cli::{
    Failure,
    sink::options::{SinkOptions, invalid_option},
};
use pgcapture_engine::{
    cluster::SecretRef,
    codes::sink::SECOND_WRITER,
    sink::allow::{Allowed, parse_destination, redacted},
};
use pgcapture_harness::NodeSetup;
use pgcapture_proto::admin::v1::AddSinkRequest;
use serde_json::json;

use crate::admin_calls;

/// Name of the sink that `--sink` adds.
const SINK: &str = "demo";

const LOOPBACK_SCHEMES: [&str; 5] = ["kafka", "clickhouse", "clickhouses", "http", "https"];
const LOOPBACK_HOSTS: [&str; 3] = ["127.0.0.1", "localhost", "[::1]"];

/// The options whose value is a destination. A `file:` URL would also parse as a secret reference.
const URL_OPTIONS: [&str; 3] = ["to", "endpoint", "dead_letter"];

/// Options for sinks. They are validated by [`Sinks::new`], because clap's errors quote the value.
#[derive(Args, Debug)]
pub(super) struct SinksArgs {
    /// Write the sample shop's rows and changes to this destination, as with `sink add --dump`.
    #[arg(long, value_name = "URL")]
    sink: Option<String>,
    /// Set an option of that sink, such as format=debezium or password=env:NAME; may be repeated.
    #[arg(long, value_name = "NAME=VALUE", requires = "sink")]
    sink_option: Vec<String>,
    /// Also allow `sink add` to use destinations with this prefix, such as file:///tmp/lake; may be
    /// repeated.
    ///
    /// Kafka, ClickHouse and HTTP servers on 127.0.0.1, localhost and [::1] are always allowed.
    #[arg(long, value_name = "PREFIX")]
    allow_sink: Vec<String>,
    /// Allow commands such as `sink add` to use this secret: env:NAME or file:/path; may be repeated.
    ///
    /// A variable is read from the environment of `dev`.
    #[arg(long, value_name = "REF")]
    allow_secret: Vec<String>,
}

/// The validated options for sinks.
#[derive(Debug)]
pub(super) struct Sinks {
    /// The options of the sink to add, and its destination without user name and query.
    sink: Option<(SinkOptions, String)>,
    destinations: Vec<String>,
    secrets: Vec<String>,
}

impl Sinks {
    pub(super) fn new(args: &SinksArgs) -> Result<Self, Failure> {
        let loopback = LOOPBACK_SCHEMES
            .iter()
            .flat_map(|scheme| LOOPBACK_HOSTS.map(|host| format!("{scheme}://{host}:*")));
        let mut sinks = Self {
            sink: None,
            destinations: loopback.collect(),
            secrets: Vec::new(),
        };
        for prefix in &args.allow_sink {
            let allowed = sinks.allow_destination(prefix);
            allowed.map_err(|reason| Failure::usage(format!("--allow-sink: {reason}")))?;
        }
        for text in &args.allow_secret {
            let reference = text.parse::<SecretRef>().map_err(|it| it.to_string());
            let allowed = reference.and_then(|reference| sinks.allow_secret(&reference));
            allowed.map_err(|reason| Failure::usage(format!("--allow-secret: {reason}")))?;
        }
        if let Some(url) = &args.sink {
            let mut options = SinkOptions::default();
            options.set("to", url)?;
            options.assign(&args.sink_option)?;
            for (name, value) in options.clone().into_map() {
                let allowed = sinks.allow_option(&name, &value);
                allowed.map_err(|reason| invalid_option(&name, reason))?;
            }
            let url = parse_destination(url).map_err(|reason| invalid_option("to", reason))?;
            sinks.sink = Some((options, redacted(&url)));
        }
        Ok(sinks)
    }

    fn allow_destination(&mut self, prefix: &str) -> Result<(), String> {
        Allowed::parse(prefix)?;
        self.destinations.push(prefix.to_owned());
        Ok(())
    }

    fn allow_secret(&mut self, reference: &SecretRef) -> Result<(), String> {
        if matches!(reference, SecretRef::File(path) if !path.starts_with('/')) {
            return Err("the path of a secret must be absolute".to_owned());
        }
        self.secrets.push(reference.to_string());
        Ok(())
    }

    /// Allows the destination or the secret that an option names, if any.
    fn allow_option(&mut self, name: &str, value: &str) -> Result<(), String> {
        if URL_OPTIONS.contains(&name) {
            return self.allow_destination(&redacted(&parse_destination(value)?));
        }
        let reference = value.parse::<SecretRef>();
        reference.map_or(Ok(()), |reference| self.allow_secret(&reference))
    }

    /// Returns lines for a node's configuration file. They start in the `[node]` section.
    pub(super) fn config(&self) -> String {
        // A JSON array of strings is also a TOML array.
        let (secrets, allow) = (json!(self.secrets), json!(self.destinations));
        format!("secrets = {secrets}\n[sinks]\nallow = {allow}")
    }

    /// Configures a node process. Allowed `env:` secrets are passed explicitly, because the process does
    /// not inherit variables named `PGCAPTURE_*`.
    pub(super) fn configure(&self, setup: NodeSetup) -> NodeSetup {
        let names = self.secrets.iter().filter_map(|it| it.strip_prefix("env:"));
        let variables = names.filter_map(|name| Some((name, std::env::var(name).ok()?)));
        variables.fold(setup.config(&self.config()), |setup, (name, value)| {
            setup.environment(name, &value)
        })
    }

    /// Adds the sink, if there is one, through the node at `address`.
    pub(super) async fn add(&self, address: &str, source: &str) -> Result<(), Failure> {
        let Some((options, _)) = &self.sink else {
            return Ok(());
        };
        let request = AddSinkRequest {
            name: SINK.to_owned(),
            source: source.to_owned(),
            options: options.clone().into_map(),
            dump: true,
            ..AddSinkRequest::default()
        };
        let added = admin_calls::add_sink(address, request).await;
        added.map_err(|failure| match failure.code == SECOND_WRITER.code {
            true => failure.next(
                "choose an unused destination; or start dev with --allow-sink instead of --sink, and \
                 use `pgcapture sink add` with --take-over",
            ),
            false => failure,
        })
    }

    /// Formats the sink's part of the address block. `endpoint` is appended to suggested commands.
    pub(super) fn lines(&self, endpoint: &str) -> String {
        match &self.sink {
            Some((_, destination)) => format!(
                "  sink      {SINK} writes the shop's rows and changes to {destination}\n            \
                 pgcapture sink show {SINK} --watch{endpoint}\n"
            ),
            None => format!(
                "  sinks     pgcapture sink add NAME --to URL --dump{endpoint}    (to loopback \
                 servers; --allow-sink allows more)\n"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use pgcapture_config::config::Config;
    use pgcapture_engine::sink::allow::Destination;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: SinksArgs,
    }

    fn sinks(line: &str) -> Result<Sinks, Failure> {
        Sinks::new(&Line::parse_from(["dev"].into_iter().chain(line.split_whitespace())).args)
    }

    fn config(line: &str) -> Config {
        let text = format!("[node]\n{}", sinks(line).unwrap().config());
        Config::from_text("dev", &text).unwrap()
    }

    fn allows(config: &Config, url: &str) -> bool {
        let entries = config.sinks.allow.iter();
        let entries: Vec<_> = entries.map(|it| Allowed::parse(it).unwrap()).collect();
        let destination = Destination::Target(parse_destination(url).unwrap());
        destination.check(&entries).is_ok()
    }

    #[test]
    fn only_loopback_servers_are_allowed_by_default() {
        let config = config("");
        assert!(config.node.secrets.is_empty());
        for url in ["kafka://localhost:9092/shop", "http://[::1]:8000/in"] {
            assert!(allows(&config, url), "{url}");
        }
        for url in ["file:///tmp/lake", "s3://bucket/a", "https://app.test/in"] {
            assert!(!allows(&config, url), "{url}");
        }
    }

    #[test]
    fn the_sink_brings_exactly_its_destinations_and_secrets() {
        let line = "--sink s3://me@bucket/shop?hunter2 --sink-option endpoint=https://s3.test \
                    --sink-option dead_letter=file:///dead --sink-option password=env:KEY \
                    --allow-sink file:///lake --allow-secret file:/hook";
        let config = config(line);
        assert_eq!(config.node.secrets, ["file:/hook", "env:KEY"]);
        for (url, is_allowed) in [
            ("s3://bucket/shop", true),
            ("https://s3.test", true),
            ("file:///dead", true),
            ("file:///lake/a", true),
            ("s3://bucket/other", false),
            ("file:///other", false),
        ] {
            assert_eq!(allows(&config, url), is_allowed, "{url}");
        }
        assert!(!sinks(line).unwrap().lines("").contains("hunter2"));
    }

    #[test]
    fn invalid_arguments_are_rejected_without_being_quoted() {
        for line in [
            "--sink https://me:hunter2@app.test",
            "--sink file:///a --sink-option secret=hunter2",
            "--sink file:///a --sink-option secret=file:hunter2",
            "--allow-sink https://app.test?hunter2",
            "--allow-secret hunter2",
        ] {
            let failure = sinks(line).unwrap_err();
            assert_eq!(failure.exit, 2, "{line}");
            assert!(!failure.to_string().contains("hunter2"), "{failure}");
        }
    }
}
