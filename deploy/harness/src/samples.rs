//! SQL workloads for tests: edge values of every type, and PostgreSQL's own regression tests.

use std::{env, fs, path::PathBuf, process::Stdio};

use anyhow::Result;
use tokio::process::Command;

use crate::{folder::Folder, process, server::Server, skip::skip};

/// Creates a table named `of TYPE` for every type, and the procedure `for_each`.
pub const EDGE_VALUES: &str = include_str!("samples/types.sql");

/// This regression test is never run, because it tries to connect to servers outside the test.
const EXCLUDED_TEST: &str = "subscription";

/// PostgreSQL's regression test scripts, which `deploy/lib/regress.sh` downloads.
#[derive(Debug)]
pub struct Regression {
    /// The names of the scripts to run, in order.
    pub names: Vec<String>,
    root: PathBuf,
    /// The directory where the server reads the scripts' data and writes their results.
    files: Folder,
}

impl Regression {
    /// Sets `REPLICA IDENTITY FULL` on every table that is created.
    pub const HARNESS: &str = include_str!("samples/regression.sql");

    /// Selects the scripts listed in `PGCAPTURE_REGRESS` (`all` for the whole schedule), or those
    /// in `usual` if the variable is not set. If there are no scripts for the server's major
    /// version, reports the test as skipped and returns `None`.
    pub async fn of(server: &Server, usual: &str) -> Result<Option<Self>> {
        let major = server.major().to_string();
        let root =
            env::var_os("PGCAPTURE_REGRESS_HOME").map(|root| PathBuf::from(root).join(&major));
        let Some(root) = root.filter(|root| root.is_dir()) else {
            skip(&format!(
                "no regression test SQL found for PostgreSQL {major}"
            ))?;
            return Ok(None);
        };
        let wanted = env::var("PGCAPTURE_REGRESS").unwrap_or_else(|_| usual.to_owned());
        let is_wanted = |name: &str| {
            name == "test_setup" || wanted.split(' ').any(|it| it == "all" || it == name)
        };
        let schedule = fs::read_to_string(root.join("parallel_schedule"))?;
        let groups = schedule
            .lines()
            .filter_map(|line| line.strip_prefix("test:"));
        let names = groups
            .flat_map(str::split_whitespace)
            .filter(|name| *name != EXCLUDED_TEST && is_wanted(name));
        let files = Folder::new(None)?;
        let mut copy = Command::new("sh");
        copy.args([
            "-c",
            "cp -r \"$0/data\" . && mkdir -m 777 results && chmod -R a+rX .",
        ]);
        copy.arg(&root).current_dir(files.path());
        process::run("the copy of the regression data", copy.into_std()).await?;
        Ok(Some(Self {
            names: names.map(str::to_owned).collect(),
            root,
            files,
        }))
    }

    /// Returns the path of a script.
    #[must_use]
    pub fn script(&self, name: &str) -> PathBuf {
        self.root.join(format!("sql/{name}.sql"))
    }

    /// Builds the command that runs a script as `pg_regress` does. Many statements in the scripts
    /// are expected to fail.
    #[must_use]
    pub fn psql(&self, server: &Server, name: &str) -> Command {
        let (mut psql, files) = (
            Command::new(server.programs().join("psql")),
            self.files.path(),
        );
        psql.args(["-X", "-d", &server.url("postgres"), "-f"])
            .arg(self.script(name));
        psql.envs(["PG_ABS_SRCDIR", "PG_ABS_BUILDDIR", "PG_LIBDIR"].map(|name| (name, files)));
        psql.envs([
            ("PG_DLSUFFIX", ".so"),
            ("PGTZ", "America/Los_Angeles"),
            ("PGDATESTYLE", "Postgres, MDY"),
        ]);
        psql.stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        psql.current_dir(files).kill_on_drop(true);
        psql
    }
}
