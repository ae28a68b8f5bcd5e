//! SQL that exercises a server: the edge values of every type, and PostgreSQL's own regression tests.

use std::{env, fs, path::PathBuf, process::Stdio};

use anyhow::Result;
use tokio::process::Command;

use crate::{folder::Folder, process, server::Server, skip::skip};

/// Makes a table `of TYPE` for every type, and the procedure `for_each`.
pub const EDGE_VALUES: &str = include_str!("samples/types.sql");

/// It tries to connect to servers that are not the test's.
const NEVER: &str = "subscription";

/// Files of PostgreSQL's regression SQL, which `deploy/lib/regress.sh` fetches.
#[derive(Debug)]
pub struct Regression {
    /// Those to run, in order.
    pub names: Vec<String>,
    home: PathBuf,
    /// Where the server reads their data and writes their results.
    files: Folder,
}

impl Regression {
    /// Gives every table that is made the whole row as its identity.
    pub const HARNESS: &str = include_str!("samples/regression.sql");

    /// Finds the files that `PGCAPTURE_REGRESS` names, `all` for the whole schedule, else the `usual` ones; reports the
    /// test as skipped and returns `None` where there are none for this major.
    ///
    /// # Errors
    ///
    /// When they cannot be read.
    pub async fn of(server: &Server, usual: &str) -> Result<Option<Self>> {
        let major = server.major().to_string();
        let home =
            env::var_os("PGCAPTURE_REGRESS_HOME").map(|home| PathBuf::from(home).join(&major));
        let Some(home) = home.filter(|home| home.is_dir()) else {
            skip(&format!("there is no regression SQL of PostgreSQL {major}"))?;
            return Ok(None);
        };
        let wanted = env::var("PGCAPTURE_REGRESS").unwrap_or_else(|_| usual.to_owned());
        let is_wanted = |name: &str| {
            name == "test_setup" || wanted.split(' ').any(|it| it == "all" || it == name)
        };
        let schedule = fs::read_to_string(home.join("parallel_schedule"))?;
        let groups = schedule
            .lines()
            .filter_map(|line| line.strip_prefix("test:"));
        let names = groups
            .flat_map(str::split_whitespace)
            .filter(|name| *name != NEVER && is_wanted(name));
        let files = Folder::new(None)?;
        let mut copy = Command::new("sh");
        copy.args([
            "-c",
            "cp -r \"$0/data\" . && mkdir -m 777 results && chmod -R a+rX .",
        ]);
        copy.arg(&home).current_dir(files.path());
        process::run("the copy of the data", copy.into_std()).await?;
        Ok(Some(Self {
            names: names.map(str::to_owned).collect(),
            home,
            files,
        }))
    }

    /// Where a file is.
    #[must_use]
    pub fn script(&self, name: &str) -> PathBuf {
        self.home.join(format!("sql/{name}.sql"))
    }

    /// The command that runs a file as `pg_regress` does. Many of its statements are meant to fail.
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
