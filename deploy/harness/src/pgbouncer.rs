//! A real PgBouncer in front of a test server, by default in transaction pooling mode.

use std::{env, fs, path::PathBuf};

use anyhow::{Context as _, Result};
use rustix::process::Signal;

use crate::{
    folder::Folder,
    port::Port,
    process::Process,
    server::{Server, USER, url},
    sql::Session,
};

/// The name of the only pool.
const POOL: &str = "app";

#[derive(Debug)]
pub struct PgBouncer {
    // Declared first, so that it is dropped before the directory.
    process: Option<Process>,
    port: Port,
    folder: Folder,
    settings: String,
}

impl PgBouncer {
    /// Starts a PgBouncer whose pool connects to `server`.
    ///
    /// # Errors
    ///
    /// Fails if PgBouncer is not installed or does not start.
    pub async fn start(server: &Server) -> Result<Self> {
        Self::with_settings(server, "").await
    }

    /// Like [`Self::start`], with further lines for the `[pgbouncer]` section, which take precedence.
    pub async fn with_settings(server: &Server, settings: &str) -> Result<Self> {
        let path = env::var_os("PATH").unwrap_or_default();
        let directories = env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
        let program = directories
            .map(|it| it.join("pgbouncer"))
            .find(|it| it.is_file());
        let program =
            program.context("pgbouncer not found; run deploy/quickstart install --test")?;
        let mut pooler = Self {
            process: None,
            port: Port::reserve()?,
            folder: Folder::new(None)?,
            settings: settings.to_owned(),
        };
        pooler.configure(server)?;
        let folder = pooler.folder.path();
        fs::write(folder.join("users"), format!("\"{USER}\" \"\"\n"))?;
        // Like PostgreSQL, PgBouncer refuses to run as root.
        server.programs.chown(folder)?;
        let mut command = server.programs.command(&program.to_string_lossy(), folder);
        let process = Process::spawn(
            "pgbouncer",
            &pooler.folder,
            command.arg("pgbouncer.ini"),
            Signal::KILL,
        );
        pooler.process = Some(process?);
        Session::connect_with_retry(&pooler.url()).await?;
        Ok(pooler)
    }

    /// Points the configuration file at `server`. PgBouncer does not reload the file automatically.
    pub fn configure(&self, server: &Server) -> Result<()> {
        let port = server.port();
        self.configure_as(&format!("host=127.0.0.1 port={port} dbname=postgres"))
    }

    /// Like [`Self::configure`], with the pool's connection string.
    pub fn configure_as(&self, target: &str) -> Result<()> {
        let port = self.port.number();
        let text = format!(
            "[databases]\n{POOL} = {target}\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
             auth_type = trust\nauth_file = users\nadmin_users = {USER}\npool_mode = transaction\n{}\n",
            self.settings
        );
        Ok(fs::write(self.folder.path().join("pgbouncer.ini"), text)?)
    }

    pub async fn is_paused(&self) -> Result<bool> {
        let console = Session::connect_with_retry(&url(self.port.number(), "pgbouncer")).await?;
        // The last two columns are `paused` and `disabled`.
        let pools = console.sql("SHOW DATABASES").await?;
        let pool = pools
            .iter()
            .find(|row| row.first().is_some_and(|it| it.as_deref() == Some(POOL)));
        let paused = pool.and_then(|row| row.iter().nth_back(1));
        Ok(paused.context("PgBouncer has no pool")?.as_deref() == Some("1"))
    }

    /// Returns the current value of a setting.
    pub async fn setting(&self, name: &str) -> Result<String> {
        let console = Session::connect_with_retry(&url(self.port.number(), "pgbouncer")).await?;
        let mut settings = console.sql("SHOW CONFIG").await?.into_iter();
        let setting =
            settings.find(|row| row.first().is_some_and(|it| it.as_deref() == Some(name)));
        setting
            .and_then(|row| row.into_iter().nth(1)?)
            .context("PgBouncer has no such setting")
    }

    /// Returns the pool's URL, for both applications and administrators.
    #[must_use]
    pub fn url(&self) -> String {
        url(self.port.number(), POOL)
    }
}
