//! SeaweedFS as an S3 server with one bucket.

use std::{fs, process::Command};

use anyhow::{Context as _, Result};
use rustix::process::Signal;

use crate::{
    folder::Folder,
    port::Port,
    process::{self, Process},
    targets::installed,
    wait::{LONG_TIMEOUT, TIMEOUT, until_within},
};

const NAME: &str = "seaweedfs";
const CLIENT: &str = include_str!("../../../python/lake_s3.py");

/// The SeaweedFS options that set the ports of all listeners except the S3 endpoint.
const OTHER_PORTS: [&str; 7] = [
    "s3.port.grpc",
    "master.port",
    "master.port.grpc",
    "volume.port",
    "volume.port.grpc",
    "filer.port",
    "filer.port.grpc",
];

#[derive(Debug)]
pub struct S3 {
    process: Option<Process>,
    port: Port,
    other_ports: Vec<Port>,
    folder: Folder,
}

impl S3 {
    pub const BUCKET: &str = "lake";
    pub const ACCESS_KEY_ID: &str = "pgcapture";
    pub const SECRET_KEY: &str = "secret-key-for-tests";

    /// Returns whether the server and its clients are installed. Otherwise reports that the calling
    /// test is skipped.
    pub fn available() -> Result<bool> {
        installed::available_or_skip(&[installed::WEED, installed::PYTHON])
    }

    /// Starts a server with the empty bucket [`Self::BUCKET`].
    pub async fn start() -> Result<Self> {
        let other_ports = OTHER_PORTS.iter().map(|_| Port::reserve());
        let mut server = Self {
            process: None,
            port: Port::reserve()?,
            other_ports: other_ports.collect::<Result<_>>()?,
            folder: Folder::new(None)?,
        };
        let keys = serde_json::json!({"identities": [{
            "name": "pgcapture",
            "credentials": [{"accessKey": Self::ACCESS_KEY_ID, "secretKey": Self::SECRET_KEY}],
            "actions": ["Admin", "Read", "Write", "List"],
        }]});
        let folder = server.folder.path();
        fs::write(folder.join("keys.json"), keys.to_string())?;
        fs::write(folder.join("secret"), Self::SECRET_KEY)?;
        fs::create_dir(folder.join("data"))?;
        server.restart().await?;
        Ok(server)
    }

    /// Returns the value for `--to`.
    #[must_use]
    pub fn url(&self, prefix: &str) -> String {
        format!("s3://{}/{prefix}", Self::BUCKET)
    }

    /// Returns the value of the option `endpoint`.
    #[must_use]
    pub fn endpoint(&self) -> String {
        format!("http://{}", self.port.address())
    }

    /// Returns the value for `--password`, which refers to a file with the secret key.
    #[must_use]
    pub fn password(&self) -> String {
        format!("file:{}", self.folder.path().join("secret").display())
    }

    /// Ends the server with SIGKILL, if it is running.
    pub async fn kill(&mut self) -> Result<()> {
        if let Some(process) = self.process.take() {
            process.terminate(Signal::KILL, TIMEOUT).await?;
        }
        Ok(())
    }

    /// Starts the server again with the same data and ports. Kills it first if it is running.
    ///
    /// SeaweedFS delays uploads for about 15 seconds after each start, including the first.
    pub async fn restart(&mut self) -> Result<()> {
        self.kill().await?;
        let mut command = Command::new(installed::path(installed::WEED)?);
        command.current_dir(self.folder.path());
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        command.args([
            "-logtostderr=true",
            "server",
            "-dir=data",
            "-ip=127.0.0.1",
            "-ip.bind=127.0.0.1",
            "-master.telemetry=false",
            "-master.volumeSizeLimitMB=1024",
            "-volume.max=100",
            "-volume.minFreeSpace=10MiB",
            "-filer.localSocket=filer.sock",
            "-s3",
            "-s3.config=keys.json",
            "-s3.localSocket=s3.sock",
            "-s3.port.iceberg=0",
        ]);
        let ports = OTHER_PORTS.into_iter().zip(&self.other_ports);
        for (option, port) in ports.chain([("s3.port", &self.port)]) {
            command.arg(format!("-{option}={}", port.number()));
        }
        let process = Process::spawn(NAME, &self.folder, &mut command, Signal::KILL)?;
        self.process = Some(process);
        let ready = until_within("SeaweedFS to accept requests", LONG_TIMEOUT, async || {
            let connection = tokio::net::TcpStream::connect(self.port.address()).await;
            connection.map_err(|error| error.to_string())?;
            let created = self.client(&["create"]).await;
            created.map_err(|error| format!("{error:#}"))
        });
        let log = process::log_of(&self.folder, NAME);
        ready.await.with_context(|| process::tail(&log))
    }

    /// Downloads all objects under a prefix into a new directory. The sink must be idle.
    pub async fn download(&self, prefix: &str) -> Result<Folder> {
        let folder = Folder::new(None)?;
        self.client(&["download", prefix, &folder.path().to_string_lossy()])
            .await?;
        Ok(folder)
    }

    async fn client(&self, arguments: &[&str]) -> Result<()> {
        let mut command = Command::new(installed::path(installed::PYTHON)?);
        command.env("AWS_EC2_METADATA_DISABLED", "true");
        command.args(["-c", CLIENT, &self.port.address()]);
        command.args([Self::ACCESS_KEY_ID, Self::SECRET_KEY, Self::BUCKET]);
        command.args(arguments);
        process::run("the S3 client", command).await
    }
}

impl Drop for S3 {
    /// Removes the Unix sockets that SeaweedFS always creates in `/tmp`.
    fn drop(&mut self) {
        self.process = None;
        for (option, port) in OTHER_PORTS.into_iter().zip(&self.other_ports) {
            if let Some(service) = option.strip_suffix(".port.grpc") {
                let socket = format!("/tmp/seaweedfs-{service}-grpc-{}.sock", port.number());
                // The socket does not exist if the server failed to start.
                drop(fs::remove_file(socket));
            }
        }
    }
}
