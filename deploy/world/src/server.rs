//! A throw-away PostgreSQL of any major: started, stopped, crashed, made anew, at one port.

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

/// Time for a start. It takes 0.1 s; recovery after a crash under load takes much more.
const START_WITHIN: Duration = Duration::from_secs(300);

/// Time for a stop. A client that does not read delays a fast one by `wal_sender_timeout`.
const STOP_WITHIN: Duration = Duration::from_secs(90);

/// What a server says that is started while processes of a crashed one still hold its memory.
const HELD: &str = "pre-existing shared memory block";

/// Name the programs of the newest and the oldest major under test. `deploy/quickstart test` sets both.
const NEWER_BIN: &str = "PGCAPTURE_PG_NEWER_BIN";
const OLDER_BIN: &str = "PGCAPTURE_PG_OLDER_BIN";

/// Superuser of every server.
pub(crate) const USER: &str = "postgres";

/// The name of the process and of its log.
const NAME: &str = "postgres";

/// Where it listens, and what a test may count on: logical decoding, no wait for a disk. Nothing here is
/// meant to survive the machine; what was written survives a killed process.
const SETTINGS: [(&str, &str); 6] = [
    ("listen_addresses", "127.0.0.1"),
    ("wal_level", "logical"),
    ("fsync", "off"),
    ("timezone", "UTC"),
    ("log_min_messages", "warning"),
    // A standby looks for its server again at once, not after five seconds.
    ("wal_retrieve_retry_interval", "100ms"),
];

/// How a server stops.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// Sends clients away; walsenders finish first.
    Fast,
    /// As in a crash: no checkpoint, recovery at the next start.
    Immediate,
    /// Nobody tells its processes: they notice.
    Kill,
}

/// What a server is to be, before it is started.
#[derive(Clone, Debug, Default)]
pub struct ServerSetup {
    programs: Option<PathBuf>,
    initdb: Vec<String>,
    settings: Vec<(String, String)>,
    hba: Vec<String>,
    within: Option<PathBuf>,
}

impl ServerSetup {
    /// Takes PostgreSQL's programs from this directory, instead of `PGCAPTURE_PG_BIN` or the system.
    #[must_use]
    pub fn programs(mut self, bin: &Path) -> Self {
        self.programs = Some(bin.to_owned());
        self
    }

    /// Gives `initdb` one more option, such as `--encoding=SQL_ASCII`; without any it is UTF-8 with the
    /// locale C.
    #[must_use]
    pub fn initdb(mut self, option: &str) -> Self {
        self.initdb.push(option.to_owned());
        self
    }

    /// Sets something in `postgresql.conf`.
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

    /// Puts a line into `pg_hba.conf`, above those that let everybody in over TCP.
    #[must_use]
    pub fn hba(mut self, line: &str) -> Self {
        self.hba.push(line.to_owned());
        self
    }

    /// Takes the major that `PGCAPTURE_PG_NEWER_BIN` names, where it names one: what a test upgrades to.
    #[must_use]
    pub fn newer(self) -> Self {
        match env::var_os(NEWER_BIN) {
            Some(bin) => self.programs(Path::new(&bin)),
            None => self,
        }
    }

    /// Selects a major in this range, such as `17..` or `..=14`: the default one if it fits, else the one that
    /// `PGCAPTURE_PG_NEWER_BIN` or `PGCAPTURE_PG_OLDER_BIN` names. If none fits, reports the test as skipped and returns
    /// `None`.
    ///
    /// # Errors
    ///
    /// When one of these directories has no PostgreSQL programs.
    pub fn with_major(self, majors: impl RangeBounds<u32> + Debug) -> Result<Option<Self>> {
        let named = [NEWER_BIN, OLDER_BIN].into_iter().filter_map(env::var_os);
        let named = named.map(|bin| Some(PathBuf::from(bin)));
        for bin in [self.programs.clone()].into_iter().chain(named) {
            let programs = Programs::find(bin.as_deref())?;
            if majors.contains(&programs.major()) {
                return Ok(Some(self.programs(programs.folder())));
            }
        }
        skip(&format!(
            "needs a PostgreSQL major in {majors:?}; set {NEWER_BIN} or {OLDER_BIN}"
        ))?;
        Ok(None)
    }

    /// Puts its folder, and those of its standbys, into this one, where they stay.
    #[must_use]
    pub fn within(mut self, folder: &Path) -> Self {
        self.within = Some(folder.to_owned());
        self
    }

    /// Makes the server and starts it.
    ///
    /// # Errors
    ///
    /// When PostgreSQL is not installed or refuses; says what it said.
    pub async fn start(self) -> Result<Server> {
        let mut server = self.place(Port::reserve()?)?;
        server.initdb().await?;
        server.launch().await?;
        Ok(server)
    }

    /// Starts a server on the folder `postgres` of an archive, at the port that it had: a stopped server of the
    /// same major has left it.
    ///
    /// # Errors
    ///
    /// When the port is taken, or the server does not start.
    pub async fn start_kept(self, archive: &Path, port: u16) -> Result<Server> {
        let mut server = self.place(Port::take(port)?)?;
        let folder = server.folder.path();
        let tar = server.programs.command("/bin/tar", folder);
        unpack(tar, archive, &["postgres"]).await?;
        fs::rename(folder.join("postgres"), server.data()).context("name the data")?;
        server.launch().await?;
        Ok(server)
    }

    /// A server with its programs and its folder, still without data.
    fn place(self, port: Port) -> Result<Server> {
        let server = Server {
            process: None,
            programs: Programs::find(self.programs.as_deref())?,
            port,
            folder: Folder::within(self.within.as_deref())?,
            setup: self,
        };
        server.programs.give(server.folder.path())?;
        Ok(server)
    }
}

/// A server; its processes and its data are gone when it is dropped.
#[derive(Debug)]
pub struct Server {
    // Goes before its folder.
    process: Option<Process>,
    pub(crate) programs: Programs,
    port: Port,
    setup: ServerSetup,
    folder: Folder,
}

impl Server {
    /// Describes a server.
    #[must_use]
    pub fn setup() -> ServerSetup {
        ServerSetup::default()
    }

    /// Starts one as it comes.
    ///
    /// # Errors
    ///
    /// As for [`ServerSetup::start`].
    pub async fn start() -> Result<Self> {
        Self::setup().start().await
    }

    /// The major version, for tests that take the branch that fits.
    #[must_use]
    pub const fn major(&self) -> u32 {
        self.programs.major()
    }

    /// Its TCP port, the same for as long as this value lives.
    #[must_use]
    pub const fn port(&self) -> u16 {
        self.port.number()
    }

    /// Its first process while it runs.
    #[must_use]
    pub fn process(&self) -> Option<u32> {
        self.process.as_ref().map(Process::id)
    }

    /// The URL of one of its databases, as the superuser.
    #[must_use]
    pub fn url(&self, database: &str) -> String {
        url(self.port(), database)
    }

    /// The same over its unix socket.
    #[must_use]
    pub fn unix_url(&self, database: &str) -> String {
        let (folder, port) = (self.folder.path().display(), self.port());
        format!("postgres://{USER}@/{database}?host={folder}&port={port}")
    }

    /// An address that leads to this server or to another, whichever takes writes.
    #[must_use]
    pub fn url_or(&self, other: &Self) -> String {
        let hosts = format!("127.0.0.1:{},127.0.0.1:{}", self.port(), other.port());
        format!("postgres://{USER}@{hosts}/postgres?target_session_attrs=read-write")
    }

    /// The folder of its unix socket.
    #[must_use]
    pub fn socket_folder(&self) -> &Path {
        self.folder.path()
    }

    /// Where PostgreSQL's programs are.
    #[must_use]
    pub fn programs(&self) -> &Path {
        self.programs.folder()
    }

    /// The directory of its data.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        self.folder.path().join("data")
    }

    /// Everything it has logged.
    #[must_use]
    pub fn log(&self) -> String {
        process::read_log(&self.log_file())
    }

    /// Opens a session in a database. It takes the unix socket, so it needs no password and no luck with
    /// `pg_hba.conf`.
    ///
    /// # Errors
    ///
    /// When the server does not take it.
    pub async fn session(&self, database: &str) -> Result<Session> {
        let folder = self.folder.path().display();
        let port = self.port();
        let dsn = format!("host={folder} port={port} user={USER} dbname={database}");
        Session::connect(&dsn).await.context("open a session")
    }

    /// Runs statements in a session of their own, in the database `postgres`.
    ///
    /// # Errors
    ///
    /// What the server says.
    pub async fn sql(&self, statement: &str) -> Result<Rows> {
        self.session("postgres").await?.sql(statement).await
    }

    /// The first value of an answer; empty when it is NULL or there is none.
    ///
    /// # Errors
    ///
    /// What the server says.
    pub async fn value(&self, statement: &str) -> Result<String> {
        self.session("postgres").await?.value(statement).await
    }

    /// Waits until a query answers this value.
    ///
    /// # Errors
    ///
    /// When it does not in time; says what it answered last.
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

    /// Stops it; its data and its port stay.
    ///
    /// # Errors
    ///
    /// When it does not run, or does not stop.
    pub async fn stop(&mut self, how: Stop) -> Result<()> {
        let process = self.process.take().context("the server does not run")?;
        let signal = match how {
            Stop::Fast => Signal::INT,
            Stop::Immediate => Signal::QUIT,
            Stop::Kill => Signal::KILL,
        };
        process.end(signal, STOP_WITHIN).await?;
        Ok(())
    }

    /// Starts it again on its data.
    ///
    /// # Errors
    ///
    /// When it runs, or does not start; shows its log.
    pub async fn start_again(&mut self) -> Result<()> {
        ensure!(self.process.is_none(), "the server runs");
        self.launch().await
    }

    /// Stops it and starts it again.
    ///
    /// # Errors
    ///
    /// As for both.
    pub async fn restart(&mut self, how: Stop) -> Result<()> {
        self.stop(how).await?;
        self.launch().await
    }

    /// Puts another server in its place: a new `initdb` with the same options, at the same port. An
    /// address, a password, a name stay; everything else is gone.
    ///
    /// # Errors
    ///
    /// When it cannot be made or started.
    pub async fn rebuild(&mut self) -> Result<()> {
        if self.process.is_some() {
            self.stop(Stop::Immediate).await?;
        }
        fs::remove_dir_all(self.data()).context("remove the data")?;
        self.initdb().await?;
        self.launch().await
    }

    fn log_file(&self) -> PathBuf {
        process::log_of(&self.folder, NAME)
    }

    async fn make_data(&self) -> Result<()> {
        let is_usual = self.setup.initdb.is_empty();
        if let Some(template) = Template::of(&self.programs).filter(|_| is_usual) {
            return template.write(&self.programs, &self.data());
        }
        let mut command = self.programs.command("initdb", self.folder.path());
        command.arg("-D").arg(self.data());
        command.args(["-U", USER, "-A", "trust", "-E", "UTF8", "--locale=C"]);
        command.arg("--no-sync").args(&self.setup.initdb);
        process::run("initdb", command).await?;
        if is_usual {
            Template::note(&self.programs, &self.data())?;
        }
        Ok(())
    }

    async fn initdb(&self) -> Result<()> {
        self.make_data().await?;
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

    /// Adds to a file of settings; the last line for a name counts.
    fn configure(&self, file: &str, settings: &[(&str, &str)]) -> Result<()> {
        let file = self.data().join(file);
        let mut text = fs::read_to_string(&file).context("read a file of settings")?;
        for (name, value) in settings {
            text.push_str(&format!("\n{name} = '{}'", value.replace('\'', "''")));
        }
        text.push('\n');
        fs::write(&file, text).context("write a file of settings")
    }

    /// Starts it and waits until it takes sessions.
    async fn launch(&mut self) -> Result<()> {
        let mut begun = self.log().len();
        let mut process = self.spawn()?;
        let started = until_within("PostgreSQL to take sessions", START_WITHIN, async || {
            let ended = process.status().map_err(|error| format!("{error:#}"))?;
            let Some(status) = ended else {
                let file = fs::read_to_string(self.data().join("postmaster.pid"));
                is_ready(&file.unwrap_or_default(), process.id())?;
                return Ok(Ok(()));
            };
            // The processes of the crashed one write into the same log as they end.
            let log = self.log();
            if !log.get(begun..).is_some_and(|said| said.contains(HELD)) {
                return Ok(Err(anyhow!("it ended with {status}")));
            }
            begun = log.len();
            process = self.spawn().map_err(|error| format!("{error:#}"))?;
            Err(HELD.to_owned())
        });
        let started = started.await.and_then(|started| started);
        let log = || format!("its log ends:\n{}", process::tail(&self.log_file()));
        started.with_context(log)?;
        self.process = Some(process);
        Ok(())
    }

    fn spawn(&self) -> Result<Process> {
        let folder = self.folder.path();
        let mut command = self.programs.command("postgres", folder);
        command.arg("-D").arg(self.data()).arg("-k").arg(folder);
        command.arg("-p").arg(self.port().to_string());
        Process::spawn(NAME, &self.folder, &mut command, Signal::QUIT)
    }
}

/// The file's first line is the server's process, the eighth its state.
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
