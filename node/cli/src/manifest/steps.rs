//! Checks or runs one step of a plan, with the calls of the add, set and rm commands.
//!
//! A step that needs several calls can be interrupted between them. The next plan then has an
//! update for the remaining settings.

use std::{str::FromStr, time::Duration};

use pgcapture_config::units::{Percent, Rate, Size, Span};
use pgcapture_engine::{
    codes::node,
    manifest::{
        object::{Kind, Manifest, Settings, Value, key},
        plan::{Action, Step},
    },
};
use pgcapture_proto::admin::v1::{
    AddReplicaRequest, AddSinkRequest, AddSourceRequest, ChangeReplicaRequest, ChangeSinkRequest,
    ChangeSourceRequest, Check, CreateConsumerRequest, InspectSourceRequest, Patterns,
    PlanSourceRequest, RemoveConsumerRequest, RemoveReplicaRequest, RemoveSinkRequest,
    RemoveSourceRequest, ReplicaDefinition, SeekConsumerRequest, SetDdlCaptureRequest,
    SourceDefinition, WalGuard, check::Severity,
};
use tonic::Code;

use super::{
    sink_options,
    snapshot::{Clients, Snapshot},
};
use crate::{Failure, Global, replica::FOLLOWER, source};

/// The node's response to a step or its dry run.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    pub(super) checks: Vec<Check>,
    /// The consequences of a removal, one line each.
    pub(super) effects: Vec<String>,
}

impl Outcome {
    const fn checked(checks: Vec<Check>) -> Self {
        let effects = Vec::new();
        Self { checks, effects }
    }

    pub(super) fn first_error(&self) -> Option<&Check> {
        let mut checks = self.checks.iter();
        checks.find(|check| check.severity() == Severity::Error)
    }
}

#[derive(Debug)]
pub(super) struct Runner<'a> {
    pub(super) global: &'a Global,
    pub(super) clients: Clients,
    pub(super) manifest: &'a Manifest,
    pub(super) snapshot: &'a Snapshot,
    pub(super) take_slot: bool,
    pub(super) take_over: bool,
}

impl Runner<'_> {
    /// Returns `None` if the step can be checked only after the earlier steps have run.
    pub(super) async fn check(&mut self, step: &Step) -> Result<Option<Outcome>, Failure> {
        if step.id.kind == Kind::Consumer && step.action == Action::Create {
            return self.check_consumer(step).await;
        }
        if step.depends_on_earlier {
            return Ok(None);
        }
        self.call(step, true).await.map(Some)
    }

    pub(super) async fn run(&mut self, step: &Step) -> Result<Outcome, Failure> {
        self.call(step, false).await
    }

    async fn call(&mut self, step: &Step, dry_run: bool) -> Result<Outcome, Failure> {
        let Some(settings) = self.manifest.get(&step.id) else {
            return self.remove(step, dry_run).await;
        };
        let name = step.id.name.clone();
        let checks = match (step.id.kind, step.action == Action::Create) {
            (Kind::Source, true) => self.add_source(name, settings, dry_run).await?,
            (Kind::Source, false) => self.change_source(step, settings, dry_run).await?,
            (Kind::Replica, true) => {
                let definition = replica_definition(name, settings);
                self.add_replica(definition, dry_run).await?
            }
            (Kind::Replica, false) => self.change_replica(name, settings, dry_run).await?,
            (Kind::Sink, true) => {
                let request = AddSinkRequest {
                    name,
                    source: settings.text(key::SOURCE).to_owned(),
                    options: sink_options::options(settings).into_iter().collect(),
                    dump: settings.is_on(key::DUMP),
                    dry_run,
                    take_over: self.take_over,
                    start: settings.text(key::START).to_owned(),
                };
                let response = self.clients.sinks.add_sink(request).await?;
                response.into_inner().checks
            }
            (Kind::Sink, false) => {
                let response = self.clients.sinks.change_sink(sink_change(step, dry_run));
                response.await?.into_inner().checks
            }
            (Kind::Consumer, _) => {
                let start = settings.text(key::START).to_owned();
                let request = CreateConsumerRequest { uri: name, start };
                self.clients.manifests.create_consumer(request).await?;
                Vec::new()
            }
        };
        Ok(Outcome::checked(checks))
    }

    /// Checks a consumer with a dry-run seek. The node validates the name before it looks up the stream, so
    /// this also works if an earlier step has yet to create the stream.
    async fn check_consumer(&mut self, step: &Step) -> Result<Option<Outcome>, Failure> {
        let request = SeekConsumerRequest {
            uri: step.id.name.clone(),
            to: "latest".to_owned(),
            dry_run: true,
        };
        match self.clients.admin.seek_consumer(request).await {
            Err(status) if status.code() == Code::NotFound && step.depends_on_earlier => Ok(None),
            Err(status) => Err(status.into()),
            Ok(_) => Ok(Some(Outcome::default())),
        }
    }

    async fn add_source(
        &mut self,
        name: String,
        settings: &Settings,
        dry_run: bool,
    ) -> Result<Vec<Check>, Failure> {
        let (definition, take_slot) = (Some(source_definition(&name, settings)), self.take_slot);
        // Use "auto" and enable DDL capture after adding the source. "require" would fail if the database
        // already records DDL for another source.
        let is_off = settings.get(key::DDL) == Some(&Value::Flag(false));
        let ddl = if is_off { "off" } else { "auto" }.to_owned();
        if dry_run {
            let request = PlanSourceRequest {
                definition,
                take_slot,
                ddl,
            };
            let plan = self.clients.admin.plan_source(request).await?;
            return Ok(plan.into_inner().checks);
        }
        let request = AddSourceRequest {
            definition,
            take_slot,
            ddl,
        };
        let added = source::add::add(
            self.global,
            self.clients.admin.clone(),
            request,
            Duration::ZERO,
        )
        .await?;
        let mut checks = Vec::new();
        if added.on_gap != settings.text(key::ON_GAP) {
            let request = ChangeSourceRequest {
                name: name.clone(),
                on_gap: settings.text(key::ON_GAP).to_owned(),
                ..ChangeSourceRequest::default()
            };
            let changed = self.clients.admin.change_source(request).await?;
            checks = changed.into_inner().checks;
        }
        if settings.is_on(key::DDL) {
            self.enable_ddl_capture(name).await?;
        } else if is_off && self.captures_ddl(&name).await? {
            checks.push(Check {
                severity: Severity::Warning.into(),
                code: node::CONFLICT.code.to_owned(),
                text: "the database already records DDL, so the source captures it".to_owned(),
                next: "remove ddl = false from the file".to_owned(),
            });
        }
        Ok(checks)
    }

    async fn change_source(
        &mut self,
        step: &Step,
        settings: &Settings,
        dry_run: bool,
    ) -> Result<Vec<Check>, Failure> {
        let request = source_change(step, settings, dry_run);
        let wanted = request.replace_wal_guard.then(|| wal_guard(settings));
        let response = self.clients.admin.change_source(request).await?;
        let response = response.into_inner();
        // There is no source after a dry run or a failed check.
        let Some(source) = response.source else {
            return Ok(response.checks);
        };
        let stored = source.definition.and_then(|it| it.wal_guard);
        if wanted.is_some_and(|wanted| wanted != stored.unwrap_or_default()) {
            let text = "the source's node runs an older version that cannot unset wal_guard keys";
            let next = "upgrade every node in the cluster";
            return Err(Failure::new(7, &node::CONFLICT, text).next(next));
        }
        if step.changes.iter().any(|change| change.key == key::DDL) {
            self.enable_ddl_capture(step.id.name.clone()).await?;
        }
        Ok(response.checks)
    }

    async fn captures_ddl(&mut self, source: &str) -> Result<bool, Failure> {
        let name = source.to_owned();
        let found = self
            .clients
            .manifests
            .inspect_source(InspectSourceRequest { name });
        Ok(found.await?.into_inner().captures_ddl)
    }

    async fn enable_ddl_capture(&mut self, name: String) -> Result<(), Failure> {
        if !self.captures_ddl(&name).await? {
            let request = SetDdlCaptureRequest {
                name,
                captured: true,
                dry_run: false,
            };
            self.clients.admin.set_ddl_capture(request).await?;
        }
        Ok(())
    }

    async fn add_replica(
        &mut self,
        definition: ReplicaDefinition,
        dry_run: bool,
    ) -> Result<Vec<Check>, Failure> {
        let request = AddReplicaRequest {
            definition: Some(definition),
            dry_run,
        };
        let response = self.clients.replicas.add_replica(request).await?;
        Ok(response.into_inner().checks)
    }

    /// Sets the mutable settings: a dump source's rate, or a logical replica's conflict rule and checks.
    async fn change_replica(
        &mut self,
        name: String,
        settings: &Settings,
        dry_run: bool,
    ) -> Result<Vec<Check>, Failure> {
        if !settings.is_on(key::FOLLOW) {
            let stored = self.snapshot.replicas.get(&name).cloned();
            let definition = ReplicaDefinition {
                bytes_per_second: Some(parsed(settings, key::RATE).map_or(0, |Rate(rate)| rate)),
                ..stored.unwrap_or_default()
            };
            return self.add_replica(definition, dry_run).await;
        }
        if !dry_run {
            let stored = self.snapshot.replicas.get(&name);
            // Send only what differs, because setting the rule also resumes a halted replica.
            let changed = |key, current: Option<&String>| {
                let wanted = settings.text(key).to_owned();
                Some(wanted).filter(|wanted| current != Some(wanted))
            };
            let on_conflict = changed(key::ON_CONFLICT, stored.map(|it| &it.on_conflict));
            let request = ChangeReplicaRequest {
                name,
                on_conflict: on_conflict.unwrap_or_default(),
                schema_check: changed(key::SCHEMA_CHECK, stored.map(|it| &it.schema_check)),
                row_check: changed(key::ROW_CHECK, stored.map(|it| &it.row_check)),
            };
            self.clients.replicas.change_replica(request).await?;
        }
        Ok(Vec::new())
    }

    async fn remove(&mut self, step: &Step, dry_run: bool) -> Result<Outcome, Failure> {
        let (name, clients) = (step.id.name.clone(), &mut self.clients);
        let effects = match step.id.kind {
            Kind::Source => {
                let request = RemoveSourceRequest {
                    name,
                    dry_run,
                    keep_slot: false,
                };
                let response = clients.admin.remove_source(request).await?;
                response.into_inner().actions
            }
            Kind::Replica => {
                let request = RemoveReplicaRequest { name, dry_run };
                let response = clients.replicas.remove_replica(request).await?;
                response.into_inner().actions
            }
            Kind::Sink => {
                if !dry_run {
                    clients
                        .sinks
                        .remove_sink(RemoveSinkRequest { name })
                        .await?;
                }
                vec![
                    "leave the data in its target; unwritten changes will not be written"
                        .to_owned(),
                ]
            }
            Kind::Consumer => {
                let request = RemoveConsumerRequest { uri: name, dry_run };
                clients.admin.remove_consumer(request).await?;
                vec!["forget its committed position".to_owned()]
            }
        };
        let checks = Vec::new();
        Ok(Outcome { checks, effects })
    }
}

/// Returns `None` if the key is not set. The values of a manifest have been validated.
fn parsed<T: FromStr>(settings: &Settings, key: &str) -> Option<T> {
    settings.text(key).parse().ok()
}

fn wal_guard(settings: &Settings) -> WalGuard {
    WalGuard {
        limit_bytes: parsed(settings, key::WAL_LIMIT).map(|Size(bytes)| bytes),
        alert_percent: parsed(settings, key::WAL_ALERT).map(|Percent(it)| u32::from(it)),
        policy: settings.text(key::WAL_POLICY).to_owned(),
    }
}

/// Returns the source option that a key sets, if any.
fn source_option(name: &str) -> Option<&str> {
    let reader = (name == key::READER).then_some(name);
    name.strip_prefix(key::OPTION_PREFIX).or(reader)
}

fn source_definition(name: &str, settings: &Settings) -> SourceDefinition {
    let text = |key: &str| settings.text(key).to_owned();
    let option = |key: &String| Some((source_option(key)?.to_owned(), text(key)));
    SourceDefinition {
        name: name.to_owned(),
        stream: text(key::STREAM),
        url: text(key::URL),
        password: text(key::PASSWORD),
        slot: text(key::SLOT),
        publication: text(key::PUBLICATION),
        tables: settings.list(key::TABLES).to_vec(),
        exclude: settings.list(key::EXCLUDE).to_vec(),
        wal_guard: Some(wal_guard(settings)),
        log: text(key::LOG),
        plugin: text(key::PLUGIN),
        reader: text(key::READER),
        options: settings.0.keys().filter_map(option).collect(),
    }
}

/// Builds a request with only the changed settings. It never permits switching to a different server or
/// taking a slot back from another installation, because both can lose changes.
fn source_change(step: &Step, settings: &Settings, dry_run: bool) -> ChangeSourceRequest {
    let mut request = ChangeSourceRequest {
        name: step.id.name.clone(),
        dry_run,
        ..ChangeSourceRequest::default()
    };
    for change in &step.changes {
        let name = change.key.as_str();
        let text = settings.text(name).to_owned();
        let patterns = settings.list(name).to_vec();
        match name {
            key::URL => request.url = text,
            key::PASSWORD => request.password = text,
            key::PUBLICATION => request.publication = text,
            key::LOG => request.log = text,
            key::ON_GAP => request.on_gap = text,
            key::TABLES => request.tables = Some(Patterns { patterns }),
            key::EXCLUDE => request.exclude = Some(Patterns { patterns }),
            key::WAL_LIMIT | key::WAL_ALERT | key::WAL_POLICY => {
                request.wal_guard = Some(wal_guard(settings));
                request.replace_wal_guard = true;
            }
            _ => match (source_option(name).map(str::to_owned), &change.to) {
                (Some(option), Some(_)) => drop(request.options.insert(option, text)),
                (Some(option), None) => request.unset_options.push(option),
                // DDL capture is changed by a separate RPC.
                (None, _) => {}
            },
        }
    }
    request
}

fn replica_definition(name: String, settings: &Settings) -> ReplicaDefinition {
    let text = |key: &str| settings.text(key).to_owned();
    let lag = parsed(settings, key::MAX_LAG).map_or(0, |Span(lag)| lag.as_micros());
    ReplicaDefinition {
        name,
        source: text(key::SOURCE),
        url: text(key::URL),
        password: text(key::PASSWORD),
        kind: match settings.is_on(key::FOLLOW) {
            true => FOLLOWER.to_owned(),
            false => text(key::KIND),
        },
        max_ranges: match settings.get(key::MAX_RANGES) {
            Some(Value::Number(ranges)) => *ranges,
            _ => 0,
        },
        max_lag_micros: i64::try_from(lag).unwrap_or(i64::MAX),
        bytes_per_second: parsed(settings, key::RATE).map(|Rate(rate)| rate),
        tables: settings.list(key::TABLES).to_vec(),
        on_conflict: text(key::ON_CONFLICT),
        schema_check: text(key::SCHEMA_CHECK),
        row_check: text(key::ROW_CHECK),
        whole_schema: settings.is_on(key::WHOLE_SCHEMA),
    }
}

fn sink_change(step: &Step, dry_run: bool) -> ChangeSinkRequest {
    let mut request = ChangeSinkRequest {
        name: step.id.name.clone(),
        dry_run,
        ..ChangeSinkRequest::default()
    };
    for change in &step.changes {
        let name = change.key.clone();
        match &change.to {
            Some(Value::Text(text)) => drop(request.options.insert(name, text.clone())),
            _ => request.unset.push(name),
        }
    }
    request
}
