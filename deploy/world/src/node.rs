//! A node of the product, of any version: a process, its configuration, its folder, and what it says of itself.

use std::{
    env,
    ffi::OsStr,
    fs,
    ops::{Deref, DerefMut},
    path::{Path, PathBuf},
    process::{Command, ExitStatus},
    time::Duration,
};

use anyhow::{Context as _, Result, bail, ensure};
use pgcapture_proto::admin::v1::{
    self as admin, admin_client::AdminClient, cluster_client::ClusterClient,
};
use prost_types::Value;
use rustix::process::Signal;
use tonic::transport::{Channel, Endpoint};

use crate::{
    archive::unpack,
    capture::Capture,
    folder::Folder,
    http::page,
    port::Port,
    process::{self, Process},
    shell::{Shell, missing},
    wait::{PATIENCE, until},
};

/// The name of the process and of its log.
const NAME: &str = "pgcapture";

/// The file of its configuration.
const CONFIG: &str = "pgcapture.toml";

/// How long one question may take.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// What a node is to be, before it is started.
#[derive(Clone, Debug)]
pub struct NodeSetup {
    program: PathBuf,
    command: String,
    config: String,
    environment: Vec<(String, String)>,
    within: Option<PathBuf>,
    ports: Option<(u16, u16)>,
}

impl NodeSetup {
    /// Adds lines to its configuration. They begin in `[node]`; other sections may follow. `$FOLDER` in
    /// them is the node's own folder.
    #[must_use]
    pub fn config(mut self, lines: &str) -> Self {
        self.config.push_str(lines);
        self.config.push('\n');
        self
    }

    /// Runs it by another command than `start`, with arguments behind blanks: `pg2pulsar …`.
    #[must_use]
    pub fn command(mut self, words: &str) -> Self {
        words.clone_into(&mut self.command);
        self
    }

    /// Sets a variable of its environment.
    #[must_use]
    pub fn environment(mut self, name: &str, value: &str) -> Self {
        self.environment.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Puts its folder into this one, where it stays.
    #[must_use]
    pub fn within(mut self, folder: &Path) -> Self {
        self.within = Some(folder.to_owned());
        self
    }

    /// Lets it listen at these ports, for clients and for metrics, instead of free ones.
    #[must_use]
    pub const fn ports(mut self, grpc: u16, http: u16) -> Self {
        self.ports = Some((grpc, http));
        self
    }

    /// Makes one node that is alone, and does not start it.
    ///
    /// # Errors
    ///
    /// When the disk is full.
    pub fn make(&self) -> Result<Node> {
        self.make_in("n1", self.port()?, &[])
    }

    /// Starts one node that is alone.
    ///
    /// # Errors
    ///
    /// When it does not become ready; shows its log.
    pub async fn start(self) -> Result<Node> {
        let mut node = self.make()?;
        node.start_again().await?;
        Ok(node)
    }

    /// Starts several nodes as one cluster, named `n1`, `n2` and so on.
    ///
    /// # Errors
    ///
    /// When one does not become ready; shows its log.
    pub async fn start_cluster(self, count: usize) -> Result<Vec<Node>> {
        let setups = vec![self; count];
        Self::start_together(setups).await
    }

    /// The same with a set-up for each.
    ///
    /// # Errors
    ///
    /// When one does not become ready; shows its log.
    pub async fn start_together(setups: Vec<Self>) -> Result<Vec<Node>> {
        let mut nodes = Self::make_together(&setups)?;
        // None is ready before the others are there.
        nodes.iter_mut().try_for_each(Node::launch)?;
        for node in &mut nodes {
            node.ready().await?;
        }
        Ok(nodes)
    }

    /// Makes them and starts none.
    pub(crate) fn make_together(setups: &[Self]) -> Result<Vec<Node>> {
        let ports: Vec<Port> = setups.iter().map(Self::port).collect::<Result<_>>()?;
        let peers: Vec<_> = ports.iter().map(Port::address).collect();
        let made = (1..).zip(setups.iter().zip(ports));
        made.map(|(number, (setup, port))| setup.make_in(&format!("n{number}"), port, &peers))
            .collect()
    }

    /// Starts one more node, which joins a cluster by itself.
    ///
    /// # Errors
    ///
    /// When it does not become ready; shows its log.
    pub async fn join(&self, cluster: &[Node]) -> Result<Node> {
        let mut node = self.make_beside(cluster)?;
        node.start_again().await?;
        Ok(node)
    }

    /// Makes it and does not start it.
    pub(crate) fn make_beside(&self, cluster: &[Node]) -> Result<Node> {
        let port = self.port()?;
        let peers = cluster.iter().map(Node::address);
        let peers: Vec<_> = peers.chain([port.address()]).collect();
        self.make_in(&format!("n{}", peers.len()), port, &peers)
    }

    /// The port for clients.
    fn port(&self) -> Result<Port> {
        self.ports
            .map_or_else(Port::reserve, |(grpc, _)| Port::take(grpc))
    }

    /// Starts the nodes of an archive together, each at its ports for clients and for metrics. Of each the
    /// archive has the folder `NAME`, the configuration `NAME.toml`, and what both refer to in `password`.
    ///
    /// # Errors
    ///
    /// When a port is taken, or a node does not become ready; shows its log.
    pub async fn start_kept(self, archive: &Path, nodes: &[(&str, u16, u16)]) -> Result<Vec<Node>> {
        let mut started = Vec::new();
        for (name, grpc, http) in nodes {
            let mut node = self.place(Port::take(*grpc)?, Port::take(*http)?, name)?;
            let mut tar = Command::new("tar");
            tar.current_dir(node.file(""));
            let config = format!("{name}.toml");
            unpack(tar, archive, &[name, &config, "password"]).await?;
            fs::rename(node.file(&config), node.config_file()).context("name the configuration")?;
            node.launch()?;
            started.push(node);
        }
        for node in &mut started {
            node.ready().await?;
        }
        Ok(started)
    }

    fn make_in(&self, name: &str, grpc: Port, peers: &[String]) -> Result<Node> {
        let http = self.ports.map(|(_, http)| Port::take(http));
        let node = self.place(grpc, http.unwrap_or_else(Port::reserve)?, "data")?;
        let peers = match peers {
            [] => String::new(),
            peers => format!("peers = {peers:?}\n"),
        };
        let folder = node.folder.path().display().to_string();
        node.configure(&format!(
            "[node]\nname = \"{name}\"\ndata_dir = \"{}\"\nlisten = \"{}\"\nmetrics = \"{}\"\n{peers}{}",
            node.data().display(),
            node.address(),
            node.metrics(),
            self.config.replace("$FOLDER", &folder)
        ))?;
        Ok(node)
    }

    /// A folder and addresses for a node that keeps its data under this name.
    fn place(&self, grpc: Port, http: Port, data: &str) -> Result<Node> {
        let mut shell = Shell::within(&self.program, Folder::within(self.within.as_deref())?)?;
        shell.set("PGCAPTURE_ENDPOINT", &grpc.address());
        let config = shell.file(CONFIG).display().to_string();
        shell.set("CONFIG", &config);
        Ok(Node {
            process: None,
            command: self.command.clone(),
            environment: self.environment.clone(),
            grpc,
            http,
            data: data.to_owned(),
            begun: 0,
            shell,
        })
    }
}

/// A node; its process and its data are gone when it is dropped.
///
/// It is also a [`Shell`] whose commands go to it. They find its address in their environment, the file of
/// its configuration in `$CONFIG`, and in a [`crate::World`] the server in `$URL`.
#[derive(Debug)]
pub struct Node {
    // Goes before its folder.
    process: Option<Process>,
    command: String,
    pub(crate) environment: Vec<(String, String)>,
    grpc: Port,
    http: Port,
    /// The name of its data's directory.
    data: String,
    /// Length of its log when it was started last.
    begun: usize,
    shell: Shell,
}

impl Deref for Node {
    type Target = Shell;

    fn deref(&self) -> &Shell {
        &self.shell
    }
}

impl DerefMut for Node {
    fn deref_mut(&mut self) -> &mut Shell {
        &mut self.shell
    }
}

impl Node {
    /// Describes a node. `program` is the binary: `env!("CARGO_BIN_EXE_pgcapture")`, or that of another
    /// version.
    #[must_use]
    pub fn setup(program: impl AsRef<Path>) -> NodeSetup {
        NodeSetup {
            program: program.as_ref().to_owned(),
            command: "start".to_owned(),
            config: String::new(),
            environment: Vec::new(),
            within: None,
            ports: None,
        }
    }

    /// Starts one as it comes.
    ///
    /// # Errors
    ///
    /// As for [`NodeSetup::start`].
    pub async fn start(program: impl AsRef<Path>) -> Result<Self> {
        Self::setup(program).start().await
    }

    /// Where clients connect, `host:port`; the same for as long as this value lives.
    #[must_use]
    pub fn address(&self) -> String {
        self.grpc.address()
    }

    /// The port of that address.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.grpc.number()
    }

    /// Where metrics and health are served over HTTP, `host:port`.
    #[must_use]
    pub fn metrics(&self) -> String {
        self.http.address()
    }

    /// The directory of its data.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.file(&self.data)
    }

    /// Its configuration as it stands in the file.
    ///
    /// # Errors
    ///
    /// When the file is gone.
    pub fn configuration(&self) -> Result<String> {
        fs::read_to_string(self.config_file()).context("read the configuration")
    }

    /// Writes another configuration, for the next start.
    ///
    /// # Errors
    ///
    /// When the disk is full.
    pub fn configure(&self, text: &str) -> Result<()> {
        fs::write(self.config_file(), text).context("write the configuration")
    }

    /// Takes another version of the program for the next start.
    pub fn replace_program(&mut self, program: impl AsRef<Path>) {
        self.shell.replace_program(program);
    }

    /// Everything it has said since its last start.
    #[must_use]
    pub fn log(&self) -> String {
        let log = process::read_log(&self.log_file());
        log.get(self.begun..).unwrap_or_default().to_owned()
    }

    /// The file with everything that it has said since its first start.
    #[must_use]
    pub fn log_file(&self) -> PathBuf {
        process::log_of(&self.folder, NAME)
    }

    /// The last lines of that file, for an error.
    #[must_use]
    pub fn last_words(&self) -> String {
        format!("its log ends:\n{}", process::tail(&self.log_file()))
    }

    /// Its process while it runs.
    #[must_use]
    pub fn process(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// How it ended by itself; `None` while it runs, and when it was ended.
    ///
    /// # Errors
    ///
    /// When the system cannot say.
    pub fn status(&mut self) -> Result<Option<ExitStatus>> {
        let status = self.process.as_mut().map(Process::status).transpose()?;
        let status = status.flatten();
        if status.is_some() {
            self.process = None;
        }
        Ok(status)
    }

    /// Ends it as an init system does, and waits; returns what it has said since its start.
    ///
    /// # Errors
    ///
    /// When it does not run, does not end, or ends with a failure; shows its log.
    pub async fn stop(&mut self) -> Result<String> {
        let process = self.process.take().context("the node does not run")?;
        let status = process.end(Signal::TERM, PATIENCE).await?;
        let log = self.last_words();
        ensure!(status.success(), "it ended with {status}; {log}");
        Ok(self.log())
    }

    /// Ends it as a crash does.
    ///
    /// # Errors
    ///
    /// When it does not run.
    pub async fn kill(&mut self) -> Result<()> {
        let process = self.process.take().context("the node does not run")?;
        process.end(Signal::KILL, PATIENCE).await?;
        Ok(())
    }

    /// Sends it a signal, such as those that freeze it and let it go on.
    ///
    /// # Errors
    ///
    /// When it does not run.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        let process = self.process.as_ref().context("the node does not run")?;
        process.signal(signal)
    }

    /// Ends it as a crash does, and starts it again.
    ///
    /// # Errors
    ///
    /// As for both.
    pub async fn crash(&mut self) -> Result<()> {
        self.kill().await?;
        self.start_again().await
    }

    /// Starts it again on its data and waits until it is ready.
    ///
    /// # Errors
    ///
    /// When it runs, or does not become ready; shows its log.
    pub async fn start_again(&mut self) -> Result<()> {
        self.launch()?;
        self.ready().await
    }

    /// Starts it and waits for nothing.
    ///
    /// # Errors
    ///
    /// When it runs.
    pub fn launch(&mut self) -> Result<()> {
        ensure!(self.process.is_none(), "the node runs");
        self.begun = process::read_log(&self.log_file()).len();
        let mut command = Command::new(self.program());
        command.args(self.command.split(' '));
        command.arg("-c").arg(self.config_file());
        command.current_dir(self.folder.path());
        // Nothing of the environment of this process may configure its nodes.
        for (name, _) in env::vars_os().filter(|(name, _)| is_ours(name)) {
            command.env_remove(name);
        }
        let environment = self.environment.iter();
        command.envs(environment.map(|(name, value)| (name, value)));
        let process = Process::spawn(NAME, &self.folder, &mut command, Signal::KILL)?;
        self.process = Some(process);
        Ok(())
    }

    /// Waits until it is ready.
    ///
    /// # Errors
    ///
    /// When it ends, or is not in time; shows its log.
    pub async fn ready(&mut self) -> Result<()> {
        let ready = until("a node to be ready", async || {
            if let Ok(Some(status)) = self.status() {
                return Ok(Some(status));
            }
            let page = self.page("/readyz").await;
            let page = page.map_err(|error| format!("{error:#}"))?;
            let is_ready = page.split(' ').nth(1) == Some("200");
            is_ready.then_some(None).ok_or(page)
        });
        let ready = ready.await.and_then(|ended| match ended {
            Some(status) => bail!("it ended with {status}"),
            None => Ok(()),
        });
        ready.with_context(|| self.last_words())
    }

    fn config_file(&self) -> PathBuf {
        self.file(CONFIG)
    }
}

fn is_ours(variable: &OsStr) -> bool {
    // Nodes need the `pg_dump` of the major that is tested.
    variable.to_string_lossy().starts_with("PGCAPTURE_")
        && variable != "PGCAPTURE_PG_BIN"
        && variable != "PGCAPTURE__AGENT__READER"
}

/// What it says about itself and its sources, and waiting for it.
impl Node {
    /// A connection for gRPC, made when it is first used.
    ///
    /// # Errors
    ///
    /// Never for a node of this crate.
    pub fn channel(&self) -> Result<Channel> {
        Ok(self.endpoint()?.connect_lazy())
    }

    /// The same for questions, which must be answered soon.
    ///
    /// # Errors
    ///
    /// Never for a node of this crate.
    pub fn questions(&self) -> Result<Channel> {
        let endpoint = self.endpoint()?.timeout(ANSWER_WITHIN);
        Ok(endpoint.connect_lazy())
    }

    fn endpoint(&self) -> Result<Endpoint> {
        let address = format!("http://{}", self.address());
        Ok(Endpoint::from_shared(address)?)
    }

    /// A page over HTTP, head and body.
    ///
    /// # Errors
    ///
    /// When it does not answer.
    pub async fn page(&self, path: &str) -> Result<String> {
        page(&self.metrics(), path).await
    }

    /// Its resident memory in bytes.
    ///
    /// # Errors
    ///
    /// When it does not run, or the system does not tell.
    pub fn rss(&self) -> Result<u64> {
        let process = self.process().context("the node does not run")?;
        let status = fs::read_to_string(format!("/proc/{process}/status"))?;
        let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = kib.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
        Ok(kib.context("its memory")? << 10)
    }

    /// Opens a stream in the test's hand.
    ///
    /// # Errors
    ///
    /// When there is no connection.
    pub async fn capture(&self, uri: &str, parameters: &[(&str, Value)]) -> Result<Capture> {
        Ok(Capture::open(self.channel()?, uri, parameters).await?)
    }

    /// The same, once it has its subscription.
    ///
    /// # Errors
    ///
    /// When it has none in time.
    pub async fn join(&self, uri: &str, parameters: &[(&str, Value)]) -> Result<Capture> {
        let capture = self.capture(uri, parameters).await?;
        self.until_joined(uri).await?;
        Ok(capture)
    }

    /// Waits until somebody consumes a uri.
    ///
    /// # Errors
    ///
    /// When nobody does in time.
    pub async fn until_joined(&self, uri: &str) -> Result<()> {
        let mut client = AdminClient::new(self.questions()?);
        until(&format!("a session of {uri}"), async || {
            let uri = uri.to_owned();
            let request = admin::GetConsumerRequest { uri };
            let consumer = client.get_consumer(request).await;
            let consumer = consumer.map_err(|status| status.to_string())?.into_inner();
            let is_there = consumer.session_count > 0;
            is_there
                .then_some(())
                .ok_or_else(|| format!("{consumer:?}"))
        })
        .await
    }

    /// A source as it is now.
    ///
    /// # Errors
    ///
    /// When the node does not answer or has no such source.
    pub async fn source(&self, name: &str) -> Result<admin::Source> {
        let name = name.to_owned();
        let request = admin::GetSourceRequest { name };
        let source = AdminClient::new(self.questions()?)
            .get_source(request)
            .await;
        Ok(source.context("ask for a source")?.into_inner())
    }

    /// Waits until the status of a source is as wanted; `what` says in an error what was waited for.
    ///
    /// # Errors
    ///
    /// When it is not in time; shows the last status.
    pub async fn until_source(
        &self,
        name: &str,
        what: &str,
        is_wanted: impl Fn(&admin::SourceStatus) -> bool,
    ) -> Result<admin::SourceStatus> {
        until(what, async || {
            let source = self.source(name).await;
            let status = source.map_err(|error| format!("{error:#}"))?.status;
            let status = status.ok_or("a source without status")?;
            let is_wanted = is_wanted(&status);
            is_wanted
                .then_some(status.clone())
                .ok_or_else(|| format!("{status:?}"))
        })
        .await
    }

    /// Waits until a source is in a state: `following`, `halted` and so on.
    ///
    /// # Errors
    ///
    /// When it is not in time; shows the last status.
    pub async fn until_state(&self, name: &str, state: &str) -> Result<admin::SourceStatus> {
        let what = format!("{name} to be {state}");
        self.until_source(name, &what, |status| status.state == state)
            .await
    }

    /// Waits until a source is in trouble with this code, and is told what to do.
    ///
    /// # Errors
    ///
    /// When it is not in time; shows the last status.
    pub async fn until_trouble(&self, name: &str, code: &str) -> Result<admin::Trouble> {
        let what = format!("{name} to be in trouble {code}");
        let has_code = |status: &admin::SourceStatus| {
            let trouble = status.trouble.as_ref();
            trouble.is_some_and(|trouble| trouble.code == code)
        };
        let status = self.until_source(name, &what, has_code).await?;
        let trouble = status.trouble.context("it was there a moment ago")?;
        ensure!(!trouble.next.is_empty(), "no next step: {trouble:?}");
        Ok(trouble)
    }

    /// What happened lately, as `cluster events` shows it; the oldest first.
    ///
    /// # Errors
    ///
    /// When the node does not answer.
    pub async fn events(&self) -> Result<Vec<admin::ClusterEvent>> {
        let request = admin::ListEventsRequest { limit: 0 };
        let mut client = ClusterClient::new(self.questions()?);
        let events = client.list_events(request).await;
        Ok(events.context("ask for events")?.into_inner().events)
    }

    /// Waits for a line of its log that has all these words, said since its last start; returns its fields.
    ///
    /// # Errors
    ///
    /// When there is none in time; shows the end of the log.
    pub async fn until_logged(&self, words: &str) -> Result<serde_json::Value> {
        until(&format!("a log line with {words}"), async || {
            let log = self.log();
            let found = log.lines().find(|line| missing(line, words).is_none());
            let fields = found.map(|line| serde_json::from_str(line).unwrap_or_default());
            fields.ok_or_else(|| process::tail(&self.log_file()))
        })
        .await
    }
}
