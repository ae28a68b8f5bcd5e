//! A temporary PostgreSQL server of any major version. It can be started, stopped, crashed and
//! recreated, and keeps the same port.

mod copy;
mod programs;
mod standby;
mod template;

use std::{
    env,
    fmt::Debug,
    fs,
    ops::RangeBounds,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::process::Signal;

pub use self::{copy::DataCopy, programs::NoPrograms};
use self::{programs::Programs, template::Template};
use crate::{
    archive::unpack,
    folder::Folder,
    port::Port,
    process::{self, Process},
    skip::skip,
    sql::{Rows, Session},
    wait::{until, until_within},
};

/// A start normally takes 0.1 s, but crash recovery after load takes much longer.
const START_TIMEOUT: Duration = Duration::from_secs(300);

/// A client that does not read delays a fast shutdown by `wal_sender_timeout`.
const STOP_TIMEOUT: Duration = Duration::from_secs(90);

/// The error that a starting server logs while processes of a crashed server still hold its shared
/// memory.
const SHARED_MEMORY_IN_USE: &str = "pre-existing shared memory block";

/// Environment variables with the binary directories of the newest and the oldest major version
/// under test. `deploy/quickstart test` sets both.
const NEWER_BIN: &str = "PGCAPTURE_PG_NEWER_BIN";
const OLDER_BIN: &str = "PGCAPTURE_PG_OLDER_BIN";

/// The superuser of every test server.
pub(crate) const USER: &str = "postgres";

/// The name of the process and of its log file.
const NAME: &str = "postgres";

/// Environment variable with a directory for the servers' files, to use instead of the system's temporary directory.
pub(crate) const PARENT_DIRECTORY: &str = "PGCAPTURE_TEST_POSTGRES_DIR";

/// Environment variable with a value of `GLIBC_TUNABLES` that applies to the servers, but not to the nodes under test.
const TUNABLES: &str = "PGCAPTURE_TEST_POSTGRES_TUNABLES";

/// Default settings: listen on loopback, allow logical decoding and skip fsync. Written data
/// survives a killed process, and does not need to survive a machine crash.
const SETTINGS: [(&str, &str); 6] = [
    ("listen_addresses", "127.0.0.1"),
    ("wal_level", "logical"),
    ("fsync", "off"),
    ("timezone", "UTC"),
    ("log_min_messages", "warning"),
    // Makes a standby reconnect to its primary quickly, instead of after five seconds.
    ("wal_retrieve_retry_interval", "100ms"),
];

/// The shutdown mode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Fast shutdown: disconnects clients, but lets walsenders finish first.
    Fast,
    /// Immediate shutdown: like a crash, with no checkpoint and with recovery at the next start.
    Immediate,
    /// SIGKILL to the postmaster only. Its child processes have to detect that on their own.
    Kill,
}

/// Builder for a `Server`.
#[derive(Clone, Debug, Default)]
pub struct ServerSetup {
    programs: Option<PathBuf>,
    initdb: Vec<String>,
    settings: Vec<(String, String)>,
    hba: Vec<String>,
    within: Option<PathBuf>,
}

impl ServerSetup {
    /// Uses the PostgreSQL binaries in `bin`, instead of those in `PGCAPTURE_PG_BIN` or the
    /// system's.
    #[must_use]
    pub fn programs(mut self, bin: &Path) -> Self {
        self.programs = Some(bin.to_owned());
        self
    }

    /// Adds an `initdb` option, such as `--encoding=SQL_ASCII`. The default is UTF-8 with the C
    /// locale.
    #[must_use]
    pub fn initdb(mut self, option: &str) -> Self {
        self.initdb.push(option.to_owned());
        self
    }

    /// Adds a setting to `postgresql.conf`.
    #[must_use]
    pub fn setting(mut self, name: &str, value: &str) -> Self {
        self.settings.push((name.to_owned(), value.to_owned()));
        self
    }

    /// Adds several settings.
    #[must_use]
    pub fn settings(self, settings: &[(&str, &str)]) -> Self {
        let settings = settings.iter();
        settings.fold(self, |setup, (name, value)| setup.setting(name, value))
    }

    /// Adds a line to `pg_hba.conf`, above the lines that trust all TCP connections.
    #[must_use]
    pub fn hba(mut self, line: &str) -> Self {
        self.hba.push(line.to_owned());
        self
    }

    /// Uses the major version in `PGCAPTURE_PG_NEWER_BIN`, if that is set. Tests use it as the
    /// target of an upgrade.
    #[must_use]
    pub fn newer(self) -> Self {
        match env::var_os(NEWER_BIN) {
            Some(bin) => self.programs(Path::new(&bin)),
            None => self,
        }
    }

    /// Selects a major version in a range such as `17..` or `..=14`. Tries the default version
    /// first, then `PGCAPTURE_PG_NEWER_BIN` and `PGCAPTURE_PG_OLDER_BIN`. If none is in the range,
    /// reports the test as skipped and returns `None`.
    ///
    /// # Errors
    ///
    /// Fails if one of these directories has no PostgreSQL binaries.
    pub fn with_major(self, majors: impl RangeBounds<u32> + Debug) -> Result<Option<Self>> {
        let what = format!("a PostgreSQL major version in {majors:?}");
        self.with_installation(&what, |programs| majors.contains(&programs.major()))
    }

    /// Like [`Self::with_major`], for an installation that has an extension.
    pub fn with_extension(self, name: &str) -> Result<Option<Self>> {
        self.with_installation(&format!("the extension {name}"), |programs| {
            // The layouts of conda-forge, of a build from source, and of Debian.
            let debian = format!("../../../../share/postgresql/{}", programs.major());
            let control = |share| {
                programs
                    .folder()
                    .join(format!("{share}/extension/{name}.control"))
            };
            ["../share", "../share/postgresql", &debian]
                .map(control)
                .iter()
                .any(|it| it.exists())
        })
    }

    fn with_installation(
        self,
        what: &str,
        fits: impl Fn(&Programs) -> bool,
    ) -> Result<Option<Self>> {
        let named = [NEWER_BIN, OLDER_BIN].into_iter().filter_map(env::var_os);
        let named = named.map(|bin| Some(PathBuf::from(bin)));
        for bin in [self.programs.clone()].into_iter().chain(named) {
            let programs = Programs::find(bin.as_deref())?;
            if fits(&programs) {
                return Ok(Some(self.programs(programs.folder())));
            }
        }
        skip(&format!("needs {what}; set {NEWER_BIN} or {OLDER_BIN}"))?;
        Ok(None)
    }

    /// Creates the directories of the server and its standbys inside `folder`, and keeps them after
    /// the servers are dropped.
    #[must_use]
    pub fn within(mut self, folder: &Path) -> Self {
        self.within = Some(folder.to_owned());
        self
    }

    /// Initializes the data directory and starts the server.
    pub async fn start(self) -> Result<Server> {
        let mut server = self.create(Port::reserve()?)?;
        server.initdb().await?;
        server.launch().await?;
        Ok(server)
    }

    /// Starts a server on the `postgres` directory of an archive, on the port that the archived
    /// server used. The directory must come from a stopped server of the same major version.
    pub async fn start_from_archive(self, archive: &Path, port: u16) -> Result<Server> {
        let mut server = self.create(Port::take(port)?)?;
        let folder = server.folder.path();
        let tar = server.programs.command("/bin/tar", folder);
        unpack(tar, archive, &["postgres"]).await?;
        fs::rename(folder.join("postgres"), server.data()).context("rename the data directory")?;
        server.launch().await?;
        Ok(server)
    }

    /// Creates a server's directory. It is removed on drop, unless [`Self::within`] has named its parent.
    fn folder(&self) -> Result<Folder> {
        match &self.within {
            Some(parent) => Folder::within(Some(parent)),
            None => Folder::new(std::env::var_os(PARENT_DIRECTORY).as_ref().map(Path::new)),
        }
    }

    /// Creates a server with its binaries and directory, but no data directory yet.
    fn create(self, port: Port) -> Result<Server> {
        let server = Server {
            process: None,
            programs: Programs::find(self.programs.as_deref())?,
            port,
            folder: self.folder()?,
            setup: self,
        };
        server.programs.chown(server.folder.path())?;
        Ok(server)
    }
}

/// A PostgreSQL server under test. Dropping it terminates its processes and removes its data.
#[derive(Debug)]
pub struct Server {
    // Declared first, so that it is dropped before the directory.
    process: Option<Process>,
    pub(crate) programs: Programs,
    port: Port,
    setup: ServerSetup,
    folder: Folder,
}

impl Server {
    /// Returns a builder for a server.
    #[must_use]
    pub fn setup() -> ServerSetup {
        ServerSetup::default()
    }

    /// Starts a server with the default setup.
    pub async fn start() -> Result<Self> {
        Self::setup().start().await
    }

    /// Returns the major version, for tests whose behaviour depends on it.
    #[must_use]
    pub const fn major(&self) -> u32 {
        self.programs.major()
    }

    /// Returns the TCP port, which does not change across restarts.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port.number()
    }

    /// Returns the postmaster's PID, or `None` if the server is stopped.
    #[must_use]
    pub fn process(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// Returns the superuser's URL for a database.
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        url(self.port(), database)
    }

    /// Like `url`, but over the Unix socket.
    #[must_use]
    pub fn unix_url(&self, database: &str) -> String {
        let (folder, port) = (self.folder.path().display(), self.port());
        format!("postgres://{USER}@/{database}?host={folder}&port={port}")
    }

    /// Returns a multi-host URL that connects to whichever of this server and `other` accepts
    /// writes.
    #[must_use]
    pub fn url_or(&self, other: &Self) -> String {
        let hosts = format!("127.0.0.1:{},127.0.0.1:{}", self.port(), other.port());
        format!("postgres://{USER}@{hosts}/postgres?target_session_attrs=read-write")
    }

    /// Returns the directory of the Unix socket.
    #[must_use]
    pub fn socket_folder(&self) -> &Path {
        self.folder.path()
    }

    /// Returns the directory of the PostgreSQL binaries.
    #[must_use]
    pub fn programs(&self) -> &Path {
        self.programs.folder()
    }

    /// Returns the path of the data directory.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Returns the whole server log.
    #[must_use]
    pub fn log(&self) -> String {
        process::read_log(&self.log_file())
    }

    /// Opens a session in a database. Uses the Unix socket, so it needs no password and does not
    /// depend on the test's `pg_hba.conf` rules.
    pub async fn session(&self, database: &str) -> Result<Session> {
        let folder = self.folder.path().display();
        let port = self.port();
        let dsn = format!("host={folder} port={port} user={USER} dbname={database}");
        Session::connect(&dsn).await.context("open a session")
    }

    /// Runs statements in a new session in the database `postgres`.
    pub async fn sql(&self, statement: &str) -> Result<Rows> {
        self.session("postgres").await?.sql(statement).await
    }

    /// Returns the first value of a query's result, or an empty string if it is NULL or there are
    /// no rows.
    pub async fn value(&self, statement: &str) -> Result<String> {
        self.session("postgres").await?.value(statement).await
    }

    /// Waits until a query returns `wanted`.
    pub async fn until(&self, query: &str, wanted: &str) -> Result<()> {
        until(&format!("{query} = {wanted}"), async || {
            match self.value(query).await {
                Ok(value) if value == wanted => Ok(()),
                Ok(value) => Err(value),
                Err(error) => Err(format!("{error:#}")),
            }
        })
        .await
    }

    /// Stops the server, keeping its data and its port.
    pub async fn stop(&mut self, how: Stop) -> Result<()> {
        let process = self.process.take().context("the server is not running")?;
        let signal = match how {
            Stop::Fast => Signal::INT,
            Stop::Immediate => Signal::QUIT,
            Stop::Kill => Signal::KILL,
        };
        process.terminate(signal, STOP_TIMEOUT).await?;
        Ok(())
    }

    /// Starts the stopped server on its existing data.
    pub async fn start_again(&mut self) -> Result<()> {
        ensure!(self.process.is_none(), "the server is already running");
        self.launch().await
    }

    pub async fn restart(&mut self, how: Stop) -> Result<()> {
        self.stop(how).await?;
        self.launch().await
    }

    /// Replaces the server with a new one: runs `initdb` with the same options and starts on the
    /// same port. The address, password and name stay the same, and everything else is lost.
    pub async fn rebuild(&mut self) -> Result<()> {
        if self.process.is_some() {
            self.stop(Stop::Immediate).await?;
        }
        fs::remove_dir_all(self.data()).context("remove the data directory")?;
        self.initdb().await?;
        self.launch().await
    }

    fn log_file(&self) -> PathBuf {
        process::log_of(&self.folder, NAME)
    }

    async fn create_data_dir(&self) -> Result<()> {
        let template = Template::of(&self.programs).filter(|_| self.setup.initdb.is_empty());
        if let Some(template) = template.as_ref().filter(|it| it.exists()) {
            return template.write(&self.data());
        }
        let mut command = self.programs.command("initdb", self.folder.path());
        command.arg("-D").arg(self.data());
        command.args(["-U", USER, "-A", "trust", "-E", "UTF8", "--locale=C"]);
        command.arg("--no-sync").args(&self.setup.initdb);
        process::run("initdb", command).await?;
        template.map_or(Ok(()), |template| template.record(&self.data()))
    }

    async fn initdb(&self) -> Result<()> {
        self.create_data_dir().await?;
        let settings = SETTINGS.iter().map(|(name, value)| (*name, *value));
        let given = self.setup.settings.iter();
        let given = given.map(|(name, value)| (name.as_str(), value.as_str()));
        let settings: Vec<_> = settings.chain(given).collect();
        self.configure("postgresql.conf", &settings)?;
        let hba = self.data().join("pg_hba.conf");
        let defaults = fs::read_to_string(&hba).context("read pg_hba.conf")?;
        let ours = format!("local all {USER} trust\nlocal replication {USER} trust");
        let given = self.setup.hba.join("\n");
        fs::write(&hba, format!("{ours}\n{given}\n{defaults}")).context("write pg_hba.conf")
    }

    /// Appends settings to a configuration file. The last line for a setting takes effect.
    fn configure(&self, file: &str, settings: &[(&str, &str)]) -> Result<()> {
        let file = self.data().join(file);
        let mut text = fs::read_to_string(&file).context("read a configuration file")?;
        for (name, value) in settings {
            text.push_str(&format!("\n{name} = '{}'", value.replace('\'', "''")));
        }
        text.push('\n');
        fs::write(&file, text).context("write a configuration file")
    }

    /// Starts the server and waits until it accepts connections.
    async fn launch(&mut self) -> Result<()> {
        let mut log_offset = self.log().len();
        let mut process = self.spawn()?;
        let started = until_within(
            "PostgreSQL to accept connections",
            START_TIMEOUT,
            async || {
                let ended = process.status().map_err(|error| format!("{error:#}"))?;
                let Some(status) = ended else {
                    let file = fs::read_to_string(self.data().join("postmaster.pid"));
                    is_ready(&file.unwrap_or_default(), process.id())?;
                    return Ok(Ok(()));
                };
                // Search all new log output, because the crashed server's processes write to the same
                // log as they exit.
                let log = self.log();
                if !log
                    .get(log_offset..)
                    .is_some_and(|output| output.contains(SHARED_MEMORY_IN_USE))
                {
                    return Ok(Err(anyhow!("PostgreSQL exited with {status}")));
                }
                log_offset = log.len();
                process = self.spawn().map_err(|error| format!("{error:#}"))?;
                Err(SHARED_MEMORY_IN_USE.to_owned())
            },
        );
        let started = started.await.and_then(|started| started);
        let log = || {
            format!(
                "last lines of the log file:\n{}",
                process::tail(&self.log_file())
            )
        };
        started.with_context(log)?;
        self.process = Some(process);
        Ok(())
    }

    fn spawn(&self) -> Result<Process> {
        let folder = self.folder.path();
        let mut command = self.programs.command("postgres", folder);
        command.arg("-D").arg(self.data()).arg("-k").arg(folder);
        command.arg("-p").arg(self.port().to_string());
        command.envs(std::env::var_os(TUNABLES).map(|value| ("GLIBC_TUNABLES", value)));
        Process::spawn(NAME, &self.folder, &mut command, Signal::QUIT)
    }
}

/// Checks the contents of `postmaster.pid`. The first line is the postmaster's PID and the eighth
/// is its status.
fn is_ready(file: &str, process: u32) -> Result<(), String> {
    let mut lines = file.lines();
    let is_ours = lines.next().and_then(|line| line.parse().ok()) == Some(process);
    let state = lines.nth(6).unwrap_or_default().trim();
    let is_ready = is_ours && state == "ready";
    is_ready.then_some(()).ok_or_else(|| format!("{state:?}"))
}

pub(crate) fn url(port: u16, database: &str) -> String {
    format!("postgres://{USER}@127.0.0.1:{port}/{database}")
}
