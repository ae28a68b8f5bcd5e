//! A real PgBouncer in front of a server, pooling transactions.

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

/// Its one pool.
const POOL: &str = "app";

/// See the module.
#[derive(Debug)]
pub struct PgBouncer {
    // Goes before its folder.
    process: Option<Process>,
    port: Port,
    folder: Folder,
}

impl PgBouncer {
    /// Starts one whose pool leads to a server.
    ///
    /// # Errors
    ///
    /// When it is not installed, or does not come up.
    pub async fn before(server: &Server) -> Result<Self> {
        let path = env::var_os("PATH").unwrap_or_default();
        let places = env::split_paths(&path).chain([PathBuf::from("/usr/sbin")]);
        let program = places
            .map(|it| it.join("pgbouncer"))
            .find(|it| it.is_file());
        let program = program.context("no pgbouncer: deploy/quickstart install --test")?;
        let mut pooler = Self {
            process: None,
            port: Port::reserve()?,
            folder: Folder::new(None)?,
        };
        pooler.configure(server)?;
        let folder = pooler.folder.path();
        fs::write(folder.join("users"), format!("\"{USER}\" \"\"\n"))?;
        // It refuses root, as the server does.
        server.programs.give(folder)?;
        let mut command = server.programs.command(&program.to_string_lossy(), folder);
        let process = Process::spawn(
            "pgbouncer",
            &pooler.folder,
            command.arg("pgbouncer.ini"),
            Signal::KILL,
        );
        pooler.process = Some(process?);
        Session::connect_again(&pooler.url()).await?;
        Ok(pooler)
    }

    /// Writes a server into its file, which it does not read by itself.
    ///
    /// # Errors
    ///
    /// When the file cannot be written.
    pub fn configure(&self, server: &Server) -> Result<()> {
        let (target, port) = (server.port(), self.port.number());
        let text = format!(
            "[databases]\n{POOL} = host=127.0.0.1 port={target} dbname=postgres\n\
             [pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n\
             auth_type = trust\nauth_file = users\nadmin_users = {USER}\npool_mode = transaction\n"
        );
        Ok(fs::write(self.folder.path().join("pgbouncer.ini"), text)?)
    }

    /// The address of its pool, for applications and administrators.
    #[must_use]
    pub fn url(&self) -> String {
        url(self.port.number(), POOL)
    }
}
