//! A temporary Apache Pulsar cluster: ZooKeeper, a bookie and brokers, each a separate process that
//! a test can kill.
//!
//! Pulsar's standalone mode is not used, because after a `kill -9` it may never recover its
//! metadata while still reporting healthy. A broker counts as ready once it has stored a message
//! and read it back, because its port opens much earlier.

mod admin;
mod component;
mod distribution;
mod issuer;
mod scan;
mod settings;
mod tls;
mod token;
mod topic;

use std::{
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    sync::OnceCell,
    time::timeout,
};

use self::{
    component::Component,
    distribution::{Distribution, Memory},
    settings::{BrokerPorts, Common},
    token::{PASSWORD, SUPERUSER, Secret},
};
pub use self::{
    issuer::OAuth2Issuer,
    topic::{EntryId, TopicMessage, check_topic},
};
use crate::{archive::unpack, folder::Folder, port::Port, process};

/// The default maximum message size, which is the same as Pulsar's.
const MESSAGE_BYTES_MAX: u32 = 5 * 1024 * 1024;

/// The health check endpoint. The broker publishes a message to itself, and responds `ok` after
/// reading it back.
const HEALTH: &str = "/admin/v2/brokers/health";

/// Timeout of a four-letter command. While ZooKeeper starts, it may accept a connection and never
/// respond.
const ZOOKEEPER_PROBE_TIMEOUT: Duration = Duration::from_secs(1);

// Java main classes with their arguments. File paths are relative to the cluster's directory.
const ZOOKEEPER: &str = "org.apache.zookeeper.server.quorum.QuorumPeerMain zookeeper.cfg";
const METADATA: &str = "org.apache.pulsar.PulsarClusterMetadataSetup --cluster test \
                        --default-namespace-bundle-number 4";
const BOOKIE: &str = "org.apache.bookkeeper.server.Main --conf bookie.conf";
const BROKER: &str =
    "-Dpulsar.allocator.exit_on_oom=true org.apache.pulsar.PulsarBrokerStarter --broker-conf";
const PROXY: &str = "org.apache.pulsar.proxy.server.ProxyServiceStarter --config proxy.conf";

const PERF: &str = "org.apache.pulsar.testclient.PulsarPerfTestTool /dev/null produce --rate 100000000 \
                    --compression ZSTD --batch-max-messages 1000 --batch-time-window 10 --max-outstanding 16000";

/// Broker settings that disable or slow two timers, which by default wake an idle broker every 5
/// and 10 ms. Benchmarks keep the defaults.
const SLOW_TIMERS: &str =
    "metadataStoreBatchingEnabled=false\nmanagedLedgerCacheEvictionIntervalMs=500\n";

// Lower limits save little memory and make the processes crash under load.
const ZOOKEEPER_MEMORY: Memory = Memory::of(64, 32);
const BOOKIE_MEMORY: Memory = Memory::of(96, 128);
const BROKER_MEMORY: Memory = Memory::of(192, 192);
const PROXY_MEMORY: Memory = Memory::of(96, 96);
/// The histograms of `pulsar-perf` alone take hundreds of MiB.
const PERF_MEMORY: Memory = Memory::of(1_536, 512);

/// Builder for a `Pulsar` cluster.
#[derive(Clone, Debug)]
pub struct PulsarSetup {
    brokers: usize,
    has_tokens: bool,
    has_tls: bool,
    has_proxy: bool,
    has_listeners: bool,
    is_optimized: bool,
    message_bytes_max: u32,
    bookie_session: Duration,
    broker_session: Duration,
    within: Option<PathBuf>,
    ledgers: Option<PathBuf>,
}

impl PulsarSetup {
    /// Sets the number of brokers. The default is one.
    #[must_use]
    pub const fn brokers(mut self, count: usize) -> Self {
        self.brokers = count;
        self
    }

    /// Requires authentication with a token ([`Pulsar::token`]), a password ([`Pulsar::user`]) or,
    /// over TLS, a client certificate ([`Pulsar::client_certificate`]).
    #[must_use]
    pub const fn token_auth(mut self) -> Self {
        self.has_tokens = true;
        self
    }

    /// Also serves TLS. See [`Pulsar::tls_url`].
    #[must_use]
    pub const fn tls(mut self) -> Self {
        self.has_tls = true;
        self
    }

    /// Starts a proxy in front of the brokers: see [`Pulsar::proxy_url`].
    #[must_use]
    pub const fn proxy(mut self) -> Self {
        self.has_proxy = true;
        self
    }

    /// Advertises two more listeners: `external`, which works, and `closed`, at [`Pulsar::closed_listener`].
    #[must_use]
    pub const fn listeners(mut self) -> Self {
        self.has_listeners = true;
        self
    }

    /// Enables full JIT optimization, which starts slower but runs faster. For benchmarks and
    /// interactive use.
    #[must_use]
    pub const fn optimized(mut self) -> Self {
        self.is_optimized = true;
        self
    }

    /// Sets the maximum message size that the cluster accepts.
    #[must_use]
    pub const fn message_bytes_max(mut self, bytes: u32) -> Self {
        self.message_bytes_max = bytes;
        self
    }

    /// Sets the bookie's ZooKeeper session timeout. Brokers stop using a bookie that is frozen for
    /// longer, and a killed bookie cannot start again sooner.
    #[must_use]
    pub const fn bookie_session(mut self, timeout: Duration) -> Self {
        self.bookie_session = timeout;
        self
    }

    /// Sets the brokers' ZooKeeper session timeout. A broker that gets no CPU time for longer fails its requests,
    /// and the topics of a killed broker are not taken over sooner.
    #[must_use]
    pub const fn broker_session(mut self, timeout: Duration) -> Self {
        self.broker_session = timeout;
        self
    }

    /// Creates the cluster's directory inside `folder`, and keeps it after the cluster is dropped.
    #[must_use]
    pub fn within(mut self, folder: &Path) -> Self {
        self.within = Some(folder.to_owned());
        self
    }

    /// Stores the bookie's ledgers in `folder`, for example on a [`crate::Disk`].
    #[must_use]
    pub fn ledgers_in(mut self, folder: &Path) -> Self {
        self.ledgers = Some(folder.to_owned());
        self
    }

    /// Starts the cluster. If Pulsar is not installed, reports the test as skipped and returns
    /// `None`.
    ///
    /// # Errors
    ///
    /// Fails if the cluster does not start, or if Pulsar is not installed and
    /// `PGCAPTURE_PULSAR_REQUIRED` is 1.
    pub async fn start(self) -> Result<Option<Pulsar>> {
        let Some(install_dir) = distribution::find_or_skip()? else {
            return Ok(None);
        };
        self.start_from(install_dir).await.map(Some)
    }

    /// Starts a cluster from the `zookeeper`, `journal` and `ledgers` directories of an archive, on
    /// the ports that the archived broker and bookie used. Returns `None` like [`Self::start`].
    ///
    /// # Errors
    ///
    /// Fails like [`Self::start`], or if a port is in use.
    pub async fn start_from_archive(
        self,
        archive: &Path,
        broker: u16,
        bookie: u16,
    ) -> Result<Option<Pulsar>> {
        let Some(install_dir) = distribution::find_or_skip()? else {
            return Ok(None);
        };
        let mut pulsar = self.build(Distribution::open(&install_dir, self.is_optimized)?)?;
        broker_at(&mut pulsar.brokers, 0)?.port = Port::take(broker)?;
        pulsar.bookie_port = Port::take(bookie)?;
        let mut tar = Command::new("tar");
        tar.current_dir(pulsar.folder.path());
        unpack(tar, archive, &["zookeeper", "journal", "ledgers"]).await?;
        self.write_settings(&pulsar)?;
        pulsar.start_zookeeper().await?;
        pulsar.start_brokers_and_bookie().await?;
        Ok(Some(pulsar))
    }

    async fn start_from(self, install_dir: PathBuf) -> Result<Pulsar> {
        let mut pulsar = self.build(Distribution::open(&install_dir, self.is_optimized)?)?;
        self.write_settings(&pulsar)?;
        pulsar.start_zookeeper().await?;
        pulsar.init_metadata().await?;
        pulsar.start_brokers_and_bookie().await?;
        Ok(pulsar)
    }

    /// Starts the cluster on the first call. A failed start is not retried.
    async fn start_once(
        self,
        cell: &'static OnceCell<Result<Pulsar, String>>,
    ) -> Result<Option<&'static Pulsar>> {
        let Some(install_dir) = distribution::find_or_skip()? else {
            return Ok(None);
        };
        let start = async || {
            // No test kills these processes, so a short session could only expire because the machine is busy.
            let setup = self.bookie_session(Pulsar::START_TIMEOUT);
            let setup = setup.broker_session(Pulsar::START_TIMEOUT);
            let started = setup.start_from(install_dir).await;
            started.map_err(|error| format!("{error:#}"))
        };
        let shared = cell.get_or_init(start).await.as_ref();
        shared.map(Some).map_err(|error| anyhow!("{error}"))
    }

    fn build(&self, distribution: Distribution) -> Result<Pulsar> {
        let server = |part| {
            Ok(Broker {
                part,
                port: Port::reserve()?,
                web: Port::reserve()?,
                tls: self.has_tls.then(Port::reserve).transpose()?,
                web_tls: self.has_tls.then(Port::reserve).transpose()?,
            })
        };
        let broker = |index| {
            let name = format!("broker-{index}");
            let program = format!("{BROKER} {name}.conf");
            server(Component::new(&name, BROKER_MEMORY, &program))
        };
        let proxy = || server(Component::new("proxy", PROXY_MEMORY, PROXY));
        Ok(Pulsar {
            proxy: self.has_proxy.then(proxy).transpose()?,
            closed_listener: Port::reserve()?,
            brokers: (0..self.brokers).map(broker).collect::<Result<_>>()?,
            bookie: Component::new("bookie", BOOKIE_MEMORY, BOOKIE),
            zookeeper: Component::new("zookeeper", ZOOKEEPER_MEMORY, ZOOKEEPER),
            bookie_port: Port::reserve()?,
            zookeeper_port: Port::reserve()?,
            secret: Secret::new(),
            distribution,
            folder: Folder::within(self.within.as_deref())?,
        })
    }

    fn write_settings(&self, pulsar: &Pulsar) -> Result<()> {
        let folder = pulsar.folder.path();
        let common = Common {
            folder,
            zookeeper: pulsar.zookeeper_port.number(),
            bookie: pulsar.bookie_port.number(),
            message_bytes_max: self.message_bytes_max,
            bookie_session: self.bookie_session,
            broker_session: self.broker_session,
        };
        common.write()?;
        if let Some(ledgers) = &self.ledgers {
            std::os::unix::fs::symlink(ledgers, folder.join("ledgers"))
                .context("create a symlink to the ledgers directory")?;
        }
        let (mut more, mut proxy_more) = (String::new(), String::new());
        if !self.is_optimized {
            more += SLOW_TIMERS;
        }
        if self.has_tokens {
            more += &pulsar.secret.settings(folder)?;
            proxy_more += &pulsar.secret.proxy_settings();
        }
        if self.has_tls {
            let certificates = tls::generate_certificates(folder)?;
            more += &certificates;
            proxy_more += &certificates;
        }
        for broker in &pulsar.brokers {
            let mut more = more.clone();
            if self.has_listeners {
                more += &broker.ports().listeners(&pulsar.closed_listener());
            }
            let file = format!("{}.conf", broker.part.name);
            common.write_broker(&file, broker.ports(), &more)?;
        }
        if let Some(proxy) = &pulsar.proxy {
            let brokers: Vec<_> = pulsar.brokers.iter().map(Broker::ports).collect();
            common.write_proxy(proxy.ports(), &brokers, &proxy_more)?;
        }
        Ok(())
    }
}

/// A broker or the proxy, with the ports that it keeps for the lifetime of the cluster.
#[derive(Debug)]
struct Broker {
    part: Component,
    port: Port,
    web: Port,
    tls: Option<Port>,
    web_tls: Option<Port>,
}

impl Broker {
    fn ports(&self) -> BrokerPorts {
        BrokerPorts {
            service: self.port.number(),
            web: self.web.number(),
            tls: self.tls.as_ref().map(Port::number),
            web_tls: self.web_tls.as_ref().map(Port::number),
        }
    }

    fn url(&self, scheme: &str) -> Option<String> {
        let port = match scheme {
            "pulsar" => &self.port,
            "pulsar+ssl" => self.tls.as_ref()?,
            "http" => &self.web,
            "https" => self.web_tls.as_ref()?,
            _ => return None,
        };
        Some(format!("{scheme}://{}", port.address()))
    }

    const fn is_running(&self) -> bool {
        self.part.process.is_some()
    }

    /// Waits until the health check passes: the broker has stored a message and read it back.
    async fn wait_healthy(&mut self, folder: &Folder, secret: Secret) -> Result<()> {
        let (address, token) = (self.web.address(), secret.token(SUPERUSER));
        let is_healthy = async || {
            let output = admin::request(&address, &token, "GET", HEALTH, None).await?;
            ensure!(output == "ok", "the health check returned {output}");
            Ok(())
        };
        self.part.ready(folder, is_healthy).await
    }
}

/// A running Pulsar cluster. Dropping it kills the processes and removes the data. Broker indexes
/// start at 0.
#[derive(Debug)]
pub struct Pulsar {
    // The processes are declared first, so that they are dropped before the directory.
    proxy: Option<Broker>,
    brokers: Vec<Broker>,
    bookie: Component,
    zookeeper: Component,
    closed_listener: Port,
    bookie_port: Port,
    zookeeper_port: Port,
    secret: Secret,
    distribution: Distribution,
    folder: Folder,
}

impl Pulsar {
    /// How long a Pulsar process may take to start.
    pub const START_TIMEOUT: Duration = component::START_TIMEOUT;

    /// Returns the path of the unpacked distribution: `PGCAPTURE_PULSAR_HOME` if set, otherwise the
    /// newest version that `deploy/quickstart install --test` has downloaded.
    #[must_use]
    pub fn find() -> Option<PathBuf> {
        distribution::find()
    }

    /// Returns whether Pulsar is installed. If it is not, reports the test as skipped.
    ///
    /// # Errors
    ///
    /// Fails if Pulsar is not installed and `PGCAPTURE_PULSAR_REQUIRED` is 1.
    pub fn is_installed() -> Result<bool> {
        Ok(distribution::find_or_skip()?.is_some())
    }

    /// Returns a builder for a cluster, by default with one broker and no authentication or TLS.
    #[must_use]
    pub const fn setup() -> PulsarSetup {
        PulsarSetup {
            brokers: 1,
            has_tokens: false,
            has_tls: false,
            has_proxy: false,
            has_listeners: false,
            is_optimized: false,
            message_bytes_max: MESSAGE_BYTES_MAX,
            bookie_session: Duration::from_secs(5),
            broker_session: Duration::from_secs(5),
            within: None,
            ledgers: None,
        }
    }

    /// Starts a cluster with one broker. See [`PulsarSetup::start`].
    pub async fn start() -> Result<Option<Self>> {
        Self::setup().start().await
    }

    /// Returns the cluster shared by all tests of a test binary. The first caller starts it, and it
    /// runs until the binary exits. The shared reference keeps a test from breaking it for the
    /// others; fault injection needs a separate cluster.
    ///
    /// # Errors
    ///
    /// Fails like [`PulsarSetup::start`]. A failed start is not retried.
    pub async fn shared() -> Result<Option<&'static Self>> {
        // A static is never dropped, so the directory's watchdog terminates the processes.
        static SHARED: OnceCell<Result<Pulsar, String>> = OnceCell::const_new();
        Self::setup().start_once(&SHARED).await
    }

    /// Like [`Self::shared`], with two brokers, a proxy, TLS, authentication and advertised
    /// listeners.
    pub async fn shared_secured() -> Result<Option<&'static Self>> {
        static SHARED: OnceCell<Result<Pulsar, String>> = OnceCell::const_new();
        let setup = Self::setup().brokers(2).token_auth().tls();
        setup.proxy().listeners().start_once(&SHARED).await
    }

    /// Returns the service URL, listing all brokers.
    #[must_use]
    pub fn url(&self) -> String {
        let addresses = self.brokers.iter().map(|broker| broker.port.address());
        format!("pulsar://{}", addresses.collect::<Vec<_>>().join(","))
    }

    /// Returns the TLS service URL, or `None` if TLS is not enabled.
    #[must_use]
    pub fn tls_url(&self) -> Option<String> {
        let address = |broker: &Broker| Some(broker.tls.as_ref()?.address());
        let addresses: Option<Vec<_>> = self.brokers.iter().map(address).collect();
        Some(format!("pulsar+ssl://{}", addresses?.join(",")))
    }

    /// The service URL of one broker. `scheme` is `pulsar`, `pulsar+ssl`, `http` or `https`.
    #[must_use]
    pub fn broker_url(&self, index: usize, scheme: &str) -> Option<String> {
        self.brokers.get(index)?.url(scheme)
    }

    /// The service URL of the proxy. `scheme` is `pulsar` or `pulsar+ssl`.
    #[must_use]
    pub fn proxy_url(&self, scheme: &str) -> Option<String> {
        self.proxy.as_ref()?.url(scheme)
    }

    /// The address of the listener `closed`, which refuses connections.
    #[must_use]
    pub fn closed_listener(&self) -> String {
        self.closed_listener.address()
    }

    /// Starts an OAuth2 issuer whose tokens have this lifetime and all permissions.
    pub async fn oauth2_issuer(&self, lifetime: Duration) -> Result<OAuth2Issuer> {
        OAuth2Issuer::start(self.secret, lifetime).await
    }

    /// Returns the path of the certificate that TLS clients must trust.
    #[must_use]
    pub fn certificate(&self) -> PathBuf {
        tls::certificate_in(self.folder.path())
    }

    /// Returns the admin API URL of a running broker.
    #[must_use]
    pub fn admin(&self) -> String {
        format!("http://{}", self.admin_address())
    }

    /// Returns the URL of a topic in the namespace `public/default`, as a user would write it.
    #[must_use]
    pub fn topic(&self, name: &str) -> String {
        format!("{}/public/default/{name}", self.url())
    }

    /// Returns a superuser token.
    #[must_use]
    pub fn token(&self) -> String {
        self.secret.token(SUPERUSER)
    }

    /// Returns a superuser token that expires after `life`.
    #[must_use]
    pub fn token_for(&self, life: Duration) -> String {
        self.secret.token_for(SUPERUSER, life)
    }

    /// Returns the superuser's name and password.
    #[must_use]
    pub const fn user(&self) -> (&'static str, &'static str) {
        (SUPERUSER, PASSWORD)
    }

    /// Returns the paths of the superuser's client certificate and key.
    #[must_use]
    pub fn client_certificate(&self) -> (PathBuf, PathBuf) {
        tls::client_in(self.folder.path())
    }

    /// Returns a token for a role that has no permissions until they are granted.
    #[must_use]
    pub fn token_of(&self, role: &str) -> String {
        self.secret.token(role)
    }

    /// Returns a token signed with the wrong key.
    #[must_use]
    pub fn bad_token(&self) -> String {
        Secret::new().token(SUPERUSER)
    }

    /// Sends a GET request to the admin API (`/admin/v2/…`). A response that is not JSON is
    /// returned as a string.
    ///
    /// # Errors
    ///
    /// Fails if no broker responds or the request is rejected, with the response body.
    pub async fn get(&self, path: &str) -> Result<Value> {
        self.request("GET", path, None).await
    }

    /// Like [`Self::get`], with PUT and a JSON body.
    pub async fn put(&self, path: &str, json: impl Into<Value>) -> Result<Value> {
        self.request("PUT", path, Some(json.into())).await
    }

    /// Like [`Self::get`], with POST and a JSON body.
    pub async fn post(&self, path: &str, json: impl Into<Value>) -> Result<Value> {
        self.request("POST", path, Some(json.into())).await
    }

    /// Like [`Self::get`], with DELETE.
    pub async fn delete(&self, path: &str) -> Result<Value> {
        self.request("DELETE", path, None).await
    }

    /// Sets unlimited retention on a namespace, so that it keeps messages that all subscriptions
    /// have acknowledged.
    pub async fn keep_everything(&self, namespace: &str) -> Result<()> {
        let for_ever = json!({"retentionTimeInMinutes": -1, "retentionSizeInMB": -1});
        let path = format!("/admin/v2/namespaces/{namespace}/retention");
        self.post(&path, for_ever).await.map(drop)
    }

    /// Reads all current messages of a topic in `public/default`, without using product code and
    /// without authenticating.
    ///
    /// # Errors
    ///
    /// Fails if the topic is empty or holds anything other than changes, or if the broker fails
    /// during the read.
    pub async fn messages(&self, name: &str) -> Result<Vec<TopicMessage>> {
        let (messages, last) = self.messages_after(name, None).await?;
        last.context("the topic is empty")?;
        Ok(messages)
    }

    /// Like `messages`, but reads only the messages after the entry `after`, and also returns the
    /// last entry's id.
    ///
    /// # Errors
    ///
    /// Fails if the topic holds anything other than changes, or if the broker fails.
    pub async fn messages_after(
        &self,
        name: &str,
        after: Option<EntryId>,
    ) -> Result<(Vec<TopicMessage>, Option<EntryId>)> {
        let topic = format!("public/default/{name}");
        let last = self
            .get(&format!("/admin/v2/persistent/{topic}/lastMessageId"))
            .await?;
        let number = |name: &str| last.get(name)?.as_i64().filter(|number| *number >= 0);
        let end = number("ledgerId").zip(number("entryId"));
        let Some(end) = end.filter(|end| Some(*end) > after) else {
            return Ok((Vec::new(), after));
        };
        let found = self
            .get(&format!("/lookup/v2/topic/persistent/{topic}"))
            .await?;
        let broker = found
            .get("brokerUrl")
            .and_then(|url| url.as_str()?.strip_prefix("pulsar://"));
        let broker = broker.with_context(|| format!("no broker in {found}"))?;
        let messages = scan::scan(broker, &format!("persistent://{topic}"), after, end).await?;
        Ok((messages, Some(end)))
    }

    /// Returns the PIDs of the running processes: ZooKeeper, the bookie and the brokers.
    #[must_use]
    pub fn processes(&self) -> Vec<u32> {
        let brokers = self.brokers.iter().map(|broker| &broker.part);
        let parts = [&self.zookeeper, &self.bookie].into_iter().chain(brokers);
        parts
            .filter_map(|part| Some(part.process.as_ref()?.id()))
            .collect()
    }

    /// Runs `pulsar-perf` at its maximum rate, with messages of the given size in compressed
    /// batches of 1,000, and returns the messages per second.
    ///
    /// The tool reports every ten seconds. The rate comes from the second report, because the first
    /// includes JIT warm-up.
    pub async fn baseline_producer_rate(&self, message_bytes: u64) -> Result<f64> {
        let name = format!("perf-{:08x}", rand::random::<u32>());
        let program = format!(
            "{PERF} --size {message_bytes} --service-url {} {name}",
            self.url()
        );
        let mut perf = Component::new(&name, PERF_MEMORY, &program);
        perf.spawn(&self.distribution, &self.folder)?;
        let log = process::log_of(&self.folder, &name);
        let rate = || {
            let output = process::read_log(&log);
            let report = output.split("Throughput produced:").nth(2);
            let rate = report.and_then(|it| {
                it.split_once(" msg/s")?
                    .0
                    .rsplit(' ')
                    .next()?
                    .parse::<f64>()
                    .ok()
            });
            rate.context("pulsar-perf has not printed its second report")
        };
        perf.ready(&self.folder, async || rate().map(drop)).await?;
        rate()
    }

    /// Freezes the bookie with SIGSTOP. It stores no entry that is sent after this returns.
    pub async fn freeze_bookie(&self) -> Result<()> {
        let process = self.bookie.process.as_ref();
        process.context("the bookie is not running")?.freeze().await
    }

    /// Resumes a frozen bookie.
    pub fn resume_bookie(&self) -> Result<()> {
        let process = self.bookie.process.as_ref();
        let process = process.context("the bookie is not running")?;
        process.signal(Signal::CONT)
    }

    /// Kills a broker with SIGKILL. The other brokers notice when its ZooKeeper session expires,
    /// after 5 s by default.
    pub async fn kill_broker(&mut self, index: usize) -> Result<()> {
        let broker = broker_at(&mut self.brokers, index)?;
        broker.part.terminate(Signal::KILL).await
    }

    /// Shuts a broker down gracefully, so that it hands over its topics first.
    pub async fn stop_broker(&mut self, index: usize) -> Result<()> {
        let broker = broker_at(&mut self.brokers, index)?;
        broker.part.terminate(Signal::TERM).await
    }

    /// Restarts a stopped broker and waits until its health check passes.
    pub async fn start_broker(&mut self, index: usize) -> Result<()> {
        let broker = broker_at(&mut self.brokers, index)?;
        broker.part.spawn(&self.distribution, &self.folder)?;
        broker.wait_healthy(&self.folder, self.secret).await
    }

    /// Kills the bookie with SIGKILL, so that no write can succeed.
    pub async fn kill_bookie(&mut self) -> Result<()> {
        self.bookie.terminate(Signal::KILL).await
    }

    /// Starts the stopped bookie and waits until the health checks of all running brokers pass.
    pub async fn start_bookie(&mut self) -> Result<()> {
        self.bookie.spawn(&self.distribution, &self.folder)?;
        let address = self.bookie_port.address();
        let listens = async || {
            TcpStream::connect(&address).await?;
            Ok(())
        };
        self.bookie.ready(&self.folder, listens).await?;
        for broker in self.brokers.iter_mut().filter(|broker| broker.is_running()) {
            broker.wait_healthy(&self.folder, self.secret).await?;
        }
        Ok(())
    }

    async fn request(&self, method: &str, path: &str, body: Option<Value>) -> Result<Value> {
        let (address, token) = (self.admin_address(), self.token());
        admin::request(&address, &token, method, path, body.as_ref()).await
    }

    fn admin_address(&self) -> String {
        let running = self.brokers.iter().find(|broker| broker.is_running());
        let broker = running.or(self.brokers.first());
        let address = broker.map(|broker| broker.web.address());
        address.unwrap_or_default()
    }

    async fn start_zookeeper(&mut self) -> Result<()> {
        self.zookeeper.spawn(&self.distribution, &self.folder)?;
        let address = self.zookeeper_port.address();
        let is_ok = async || {
            let word = timeout(
                ZOOKEEPER_PROBE_TIMEOUT,
                four_letter_command(&address, "ruok"),
            )
            .await??;
            ensure!(word == "imok", "ZooKeeper responded with {word:?}");
            Ok(())
        };
        self.zookeeper.ready(&self.folder, is_ok).await
    }

    async fn start_brokers_and_bookie(&mut self) -> Result<()> {
        // Spawn the brokers first: they need the bookie, but take longer to start than it does.
        for broker in self.brokers.iter_mut().chain(&mut self.proxy) {
            broker.part.spawn(&self.distribution, &self.folder)?;
        }
        self.start_bookie().await?;
        match &mut self.proxy {
            // The proxy forwards the health check to a broker, and opens its HTTP port last.
            Some(proxy) => proxy.wait_healthy(&self.folder, self.secret).await,
            None => Ok(()),
        }
    }

    async fn init_metadata(&self) -> Result<()> {
        let folder = self.folder.path();
        let distribution = &self.distribution;
        let mut command = distribution.command(folder, ZOOKEEPER_MEMORY, METADATA);
        let store = format!("zk:{}", self.zookeeper_port.address());
        for (name, value) in [
            ("--metadata-store", &store),
            ("--configuration-metadata-store", &store),
            ("--web-service-url", &self.admin()),
            ("--broker-service-url", &self.url()),
        ] {
            command.args([name, value]);
        }
        process::run("the Pulsar metadata setup", command).await
    }
}

fn broker_at(brokers: &mut [Broker], index: usize) -> Result<&mut Broker> {
    let broker = brokers.get_mut(index);
    broker.with_context(|| format!("broker {index} does not exist"))
}

async fn four_letter_command(address: &str, word: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address).await?;
    stream.write_all(word.as_bytes()).await?;
    let mut output = String::new();
    stream.read_to_string(&mut output).await?;
    Ok(output)
}
