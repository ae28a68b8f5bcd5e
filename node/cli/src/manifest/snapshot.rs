//! Reads the objects of a cluster, and converts them to the form of a manifest.

use std::{collections::BTreeMap, time::Duration};

use futures_util::{StreamExt as _, stream};
use pgcapture_config::units::{Rate, Size, Span};
use pgcapture_engine::{
    codes::node,
    manifest::{
        object::{Cluster, Existing, Kind, Manifest, ObjectId, Owner, Settings, Value, key},
        query::{PLACEHOLDER, digest},
    },
    sink::settings::RULE_OPTIONS,
};
use pgcapture_proto::admin::v1::{
    GetManifestContextRequest, GetManifestContextResponse, InspectSourceRequest,
    ListConsumersRequest, ListReplicasRequest, ListSinksRequest, ListSourcesRequest,
    ReplicaDefinition, Sink, SinkDetails, Source, admin_client::AdminClient,
    manifest_service_client::ManifestServiceClient, replicas_client::ReplicasClient,
    sink_service_client::SinkServiceClient,
};
use tonic::Code;

use super::keys::{canonical_url, is_replica_subscription};
use crate::{
    Failure, Global,
    connect::{self, Authorised},
    replica::FOLLOWER,
    show::output,
};

/// Maximum number of source databases that are queried concurrently.
const INSPECTIONS_MAX: usize = 8;

/// The clients of all services that a manifest needs. Cheap to clone.
#[derive(Clone, Debug)]
pub(super) struct Clients {
    pub(super) admin: AdminClient<Authorised>,
    pub(super) replicas: ReplicasClient<Authorised>,
    pub(super) sinks: SinkServiceClient<Authorised>,
    pub(super) manifests: ManifestServiceClient<Authorised>,
}

impl Clients {
    pub(super) async fn connect(global: &Global) -> Result<Self, Failure> {
        Ok(Self {
            admin: connect::admin(global).await?,
            replicas: connect::replicas(global).await?,
            sinks: connect::sinks(global).await?,
            manifests: connect::manifests(global).await?,
        })
    }

    pub(super) async fn context(&mut self) -> Result<GetManifestContextResponse, Failure> {
        let request = GetManifestContextRequest {};
        match self.manifests.get_manifest_context(request).await {
            Ok(response) => Ok(response.into_inner()),
            Err(status) if status.code() == Code::Unimplemented => {
                let text = "the node runs an older version that cannot report all of its settings; \
                            nothing was changed";
                Err(Failure::new(7, &node::CONFLICT, text)
                    .next("upgrade every node in the cluster"))
            }
            Err(status) => Err(status.into()),
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Snapshot {
    pub(super) cluster: Cluster,
    /// Each replica's definition, exactly as stored. A request that changes a dump source's rate must
    /// resend the whole definition.
    pub(super) replicas: BTreeMap<String, ReplicaDefinition>,
    /// The error message for each source whose database could not be read.
    pub(super) uninspected: BTreeMap<String, String>,
}

impl Snapshot {
    /// Reads the cluster for a comparison with `manifest`, or for an export if there is none.
    pub(super) async fn read(
        global: &Global,
        clients: &mut Clients,
        context: &GetManifestContextResponse,
        manifest: Option<&Manifest>,
    ) -> Result<Self, Failure> {
        let (sources, consumers) = (ListSourcesRequest {}, ListConsumersRequest::default());
        let sources = clients.admin.list_sources(sources).await?.into_inner();
        let replicas = clients
            .replicas
            .list_replicas(ListReplicasRequest::default());
        let replicas = replicas.await?.into_inner().replicas;
        let sinks = clients.sinks.list_sinks(ListSinksRequest {}).await?;
        let consumers = clients.admin.list_consumers(consumers).await?.into_inner();
        let out_of_date = "their consumers may be out of date";
        output::report_unreachable(global, &consumers.unreachable, out_of_date);

        let mut snapshot = Self::default();
        for source in sources.sources {
            let (name, settings) = source_settings(source);
            let is_automatic = context.automatic_sources.contains(&name);
            snapshot.add(Kind::Source, &name, settings).is_automatic = is_automatic;
        }
        for replica in replicas.into_iter().filter_map(|it| it.definition) {
            snapshot.add(Kind::Replica, &replica.name, replica_settings(&replica));
            snapshot.replicas.insert(replica.name.clone(), replica);
        }
        for sink in sinks.into_inner().sinks {
            let details = context.sinks.get(&sink.name).cloned().unwrap_or_default();
            let id = ObjectId::new(Kind::Sink, &sink.name);
            let declared = manifest.and_then(|manifest| manifest.get(&id));
            let settings = sink_settings(&sink, &details, declared);
            snapshot.add(Kind::Sink, &sink.name, settings).is_incomplete = details.incomplete;
        }
        let consumers = consumers.consumers.into_iter();
        for consumer in consumers.filter(|it| !is_replica_subscription(&it.uri)) {
            let existing = snapshot.add(Kind::Consumer, &consumer.uri, Settings::default());
            existing.sessions = consumer.session_count;
        }
        snapshot.cluster.owners = owners(&snapshot.cluster, context);
        snapshot.inspect(clients, manifest).await;
        Ok(snapshot)
    }

    fn add(&mut self, kind: Kind, name: &str, settings: Settings) -> &mut Existing {
        let entry = self.cluster.objects.entry(ObjectId::new(kind, name));
        entry.or_insert(Existing {
            settings,
            ..Existing::default()
        })
    }

    /// Adds the settings that must be read from each source's database: DDL capture and the output plugin.
    /// Skips a source for which `manifest` sets neither.
    async fn inspect(&mut self, clients: &Clients, manifest: Option<&Manifest>) {
        let is_needed = |id: &ObjectId| {
            let has_key = |it: &Settings| it.get(key::DDL).or(it.get(key::PLUGIN)).is_some();
            manifest.is_none_or(|manifest| manifest.get(id).is_some_and(has_key))
        };
        let sources = self.cluster.declarable().filter(|(id, existing)| {
            id.kind == Kind::Source && existing.settings.get(key::URL).is_some() && is_needed(id)
        });
        let ids: Vec<_> = sources.map(|(id, _)| id.clone()).collect();
        let calls = stream::iter(ids).map(|id| {
            let (mut client, name) = (clients.manifests.clone(), id.name.clone());
            async move {
                (
                    id,
                    client.inspect_source(InspectSourceRequest { name }).await,
                )
            }
        });
        let mut responses = calls.buffer_unordered(INSPECTIONS_MAX);
        while let Some((id, response)) = responses.next().await {
            let found = match response {
                Ok(response) => response.into_inner(),
                Err(status) => {
                    self.uninspected.insert(id.name, Failure::from(status).text);
                    continue;
                }
            };
            if found.plugin.is_empty() {
                let reason = "its slot does not exist".to_owned();
                self.uninspected.insert(id.name.clone(), reason);
            }
            let settings = &mut self.cluster.objects.entry(id).or_default().settings;
            set_text(settings, key::PLUGIN, &found.plugin);
            settings.set(key::DDL, Value::Flag(found.captures_ddl));
        }
    }
}

fn owners(cluster: &Cluster, context: &GetManifestContextResponse) -> BTreeMap<ObjectId, Owner> {
    let mut owners = BTreeMap::new();
    for name in &context.configured_sources {
        owners.insert(ObjectId::new(Kind::Source, name), Owner::NodeConfig);
    }
    for name in &context.configured_replicas {
        owners.insert(ObjectId::new(Kind::Replica, name), Owner::NodeConfig);
    }
    for (source, replica) in &context.upgrade_replicas {
        let owner = Owner::Upgrade(source.clone());
        owners.insert(ObjectId::new(Kind::Replica, replica), owner);
    }
    for (id, sink) in cluster.objects.iter().filter(|it| it.0.kind == Kind::Sink) {
        let source = ObjectId::new(Kind::Source, sink.settings.text(key::SOURCE));
        if let Some(source) = cluster.objects.get(&source) {
            let uri = format!("{}/sink.{}", source.settings.text(key::STREAM), id.name);
            let owner = Owner::Sink(id.name.clone());
            owners.insert(ObjectId::new(Kind::Consumer, uri), owner);
        }
    }
    owners
}

fn set_text(settings: &mut Settings, key: &str, text: &str) {
    if !text.is_empty() {
        settings.set(key, Value::Text(text.to_owned()));
    }
}

fn set_list(settings: &mut Settings, key: &str, items: &[String]) {
    if !items.is_empty() {
        settings.set(key, Value::List(items.to_vec()));
    }
}

fn set_login(settings: &mut Settings, url: &str, password: &str) {
    // Keep a URL that fails to parse as it is. Only a newer release can have stored such a URL.
    let canonical = canonical_url(url).ok().filter(|_| !url.is_empty());
    set_text(settings, key::URL, canonical.as_deref().unwrap_or(url));
    set_text(settings, key::PASSWORD, password);
}

fn source_settings(source: Source) -> (String, Settings) {
    let (definition, mut settings) = (source.definition.unwrap_or_default(), Settings::default());
    set_login(&mut settings, &definition.url, &definition.password);
    set_list(&mut settings, key::TABLES, &definition.tables);
    set_list(&mut settings, key::EXCLUDE, &definition.exclude);
    let guard = definition.wal_guard.unwrap_or_default();
    let limit = guard.limit_bytes.map(|bytes| Size(bytes).to_string());
    let alert = guard.alert_percent.map(|percent| format!("{percent}%"));
    for (key, text) in [
        (key::STREAM, definition.stream),
        (key::SLOT, definition.slot),
        (key::PUBLICATION, definition.publication),
        (key::LOG, definition.log),
        (key::ON_GAP, source.on_gap),
        (key::READER, definition.reader),
        (key::WAL_LIMIT, limit.unwrap_or_default()),
        (key::WAL_ALERT, alert.unwrap_or_default()),
        (key::WAL_POLICY, guard.policy),
    ] {
        set_text(&mut settings, key, &text);
    }
    for (name, value) in definition.options {
        if name != key::READER {
            settings.set(&format!("{}{name}", key::OPTION_PREFIX), Value::Text(value));
        }
    }
    (definition.name, settings)
}

fn replica_settings(replica: &ReplicaDefinition) -> Settings {
    let mut settings = Settings::default();
    set_text(&mut settings, key::SOURCE, &replica.source);
    set_login(&mut settings, &replica.url, &replica.password);
    if replica.kind == FOLLOWER {
        settings.set(key::FOLLOW, Value::Flag(true));
        set_list(&mut settings, key::TABLES, &replica.tables);
        set_text(&mut settings, key::ON_CONFLICT, &replica.on_conflict);
        set_text(&mut settings, key::SCHEMA_CHECK, &replica.schema_check);
        set_text(&mut settings, key::ROW_CHECK, &replica.row_check);
        if replica.whole_schema {
            settings.set(key::WHOLE_SCHEMA, Value::Flag(true));
        }
        return settings;
    }
    let lag = Span(Duration::from_micros(replica.max_lag_micros.unsigned_abs()));
    set_text(&mut settings, key::KIND, &replica.kind);
    set_text(&mut settings, key::MAX_LAG, &lag.to_string());
    settings.set(key::MAX_RANGES, Value::Number(replica.max_ranges));
    if let Some(rate) = replica.bytes_per_second.filter(|rate| *rate > 0) {
        set_text(&mut settings, key::RATE, &Rate(rate).to_string());
    }
    settings
}

/// Converts a sink to manifest settings. The node returns only a digest for a URL's hidden query string. If
/// the digest matches the `declared` URL, that URL is used; otherwise a placeholder is appended.
fn sink_settings(sink: &Sink, details: &SinkDetails, declared: Option<&Settings>) -> Settings {
    let mut settings = Settings::default();
    set_text(&mut settings, key::SOURCE, &sink.source);
    for (name, value) in &sink.options {
        let declared = declared.map_or("", |it| it.text(name));
        let value = match details.option_digests.get(name) {
            Some(stored) if *stored == digest(sink.created_at, declared) => declared.to_owned(),
            Some(_) => format!("{value}{PLACEHOLDER}"),
            None if value.is_empty() && RULE_OPTIONS.contains(&name.as_str()) => continue,
            None => value.clone(),
        };
        settings.set(name, Value::Text(value));
    }
    settings
}
