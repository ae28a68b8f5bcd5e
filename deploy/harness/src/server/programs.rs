//! Locates the PostgreSQL binaries, and determines their major version and the OS user that runs
//! them.

use std::{
    env, fmt, fs,
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result};

/// Environment variable with the directory of the binaries. The product's own tests use the same
/// variable.
const BIN: &str = "PGCAPTURE_PG_BIN";

/// Directories that contain one subdirectory per major version.
const VERSIONED: [&str; 5] = [
    "/usr/lib/postgresql",
    "/usr",
    "/Library/PostgreSQL",
    "/opt/homebrew/opt",
    "/usr/local/opt",
];

/// The default location for a build from source.
const SOURCE_BUILD_BIN: &str = "/usr/local/pgsql/bin";

/// Environment variables meant for the product's connections, which must not affect the server's
/// tools.
const CLIENT_ENV_VARS: [&str; 7] = [
    "PGDATA",
    "PGHOST",
    "PGPORT",
    "PGUSER",
    "PGDATABASE",
    "PGPASSWORD",
    "PGSERVICE",
];

/// Error: no PostgreSQL binaries were found.
#[derive(Debug)]
pub struct NoPrograms {
    searched: Vec<PathBuf>,
}

impl fmt::Display for NoPrograms {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let directories = self
            .searched
            .iter()
            .map(|directory| directory.display().to_string());
        let directories: Vec<String> = directories.collect();
        write!(
            f,
            "no PostgreSQL binaries found in {}",
            directories.join(", ")
        )
    }
}

impl std::error::Error for NoPrograms {}

/// A PostgreSQL installation.
#[derive(Clone, Debug)]
pub(crate) struct Programs {
    bin: PathBuf,
    /// The directory of the installation's own libpq, if it has one. With an older system libpq, a
    /// standby would reject its own settings.
    libraries: Option<PathBuf>,
    major: u32,
    account: Option<Account>,
}

/// The user and group that the server runs as, because PostgreSQL refuses to run as root.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Account {
    pub(crate) user: u32,
    pub(crate) group: u32,
}

impl Programs {
    /// Finds the binaries in `given`, otherwise in `PGCAPTURE_PG_BIN`, otherwise in the system's
    /// newest installation.
    pub(crate) fn find(given: Option<&Path>) -> Result<Self> {
        let named = env::var_os(BIN).map(PathBuf::from);
        let searched = match given.map(Path::to_owned).or(named) {
            // Do not fall back to other locations if a directory was specified.
            Some(bin) => vec![bin],
            None => default_search_path(),
        };
        let found = searched.iter().find(|directory| has_programs(directory));
        let Some(bin) = found.cloned() else {
            return Err(NoPrograms { searched }.into());
        };
        // A `postgres` on the `PATH` may be a lone symlink, with the other binaries next to its
        // target.
        let bin = fs::canonicalize(bin.join("postgres"))
            .ok()
            .and_then(|program| program.parent().map(Path::to_owned))
            .filter(|real| has_programs(real))
            .unwrap_or(bin);
        let is_root = rustix::process::geteuid().is_root();
        let mut programs = Self {
            libraries: own_libraries(&bin),
            bin,
            major: 0,
            account: is_root.then(account).transpose()?,
        };
        programs.major = programs.query_major()?;
        Ok(programs)
    }

    pub(crate) const fn major(&self) -> u32 {
        self.major
    }

    pub(crate) fn folder(&self) -> &Path {
        &self.bin
    }

    /// Builds a command that runs `program` as the server's user, with `folder` as the working
    /// directory.
    pub(crate) fn command(&self, program: &str, folder: &Path) -> Command {
        let mut command = Command::new(self.bin.join(program));
        command.current_dir(folder).env("LC_ALL", "C");
        for name in CLIENT_ENV_VARS {
            command.env_remove(name);
        }
        match &self.libraries {
            Some(libraries) => command.env("LD_LIBRARY_PATH", libraries),
            None => command.env_remove("LD_LIBRARY_PATH"),
        };
        if let Some(Account { user, group }) = self.account {
            command.uid(user).gid(group);
        }
        command
    }

    /// Makes the server's user the owner of a file or directory.
    pub(crate) fn chown(&self, path: &Path) -> Result<()> {
        if let Some(Account { user, group }) = self.account {
            let given = std::os::unix::fs::chown(path, Some(user), Some(group));
            given.with_context(|| format!("change the owner of {}", path.display()))?;
        }
        Ok(())
    }

    fn query_major(&self) -> Result<u32> {
        let mut command = self.command("postgres", Path::new("/"));
        let output = command.arg("--version").output();
        let output = output.context("run postgres --version")?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        major_in(&stdout).with_context(|| format!("no PostgreSQL version found in {stdout:?}"))
    }
}

/// Parses the major version from `postgres (PostgreSQL) 15.18 (Debian …)` or `… 19beta1`.
fn major_in(output: &str) -> Option<u32> {
    let version = output.split_once(") ")?.1;
    let digits = version.split(|c: char| !c.is_ascii_digit()).next()?;
    digits.parse().ok()
}

fn own_libraries(bin: &Path) -> Option<PathBuf> {
    let libraries = bin.parent()?.join("lib");
    let mut files = fs::read_dir(&libraries).ok()?.filter_map(Result::ok);
    let has_libpq = files.any(|file| file.file_name().to_string_lossy().starts_with("libpq.so"));
    has_libpq.then_some(libraries)
}

fn has_programs(directory: &Path) -> bool {
    let programs = ["initdb", "postgres"];
    programs.iter().all(|name| directory.join(name).is_file())
}

/// Returns the default search path: the system's packages, newest first, then the `PATH`.
fn default_search_path() -> Vec<PathBuf> {
    let packages = VERSIONED
        .iter()
        .flat_map(|parent| versions(Path::new(parent)));
    let path = env::var_os("PATH").unwrap_or_default();
    let on_path = env::split_paths(&path).filter(|directory| !directory.as_os_str().is_empty());
    packages
        .chain(on_path)
        .chain([PathBuf::from(SOURCE_BUILD_BIN)])
        .collect()
}

/// Returns the `bin` directories under subdirectories named like `15`, `pgsql-16` or
/// `postgresql@17`, newest first.
fn versions(parent: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let mut found: Vec<(u32, PathBuf)> = entries
        .filter_map(|entry| {
            let (name, path) = (entry.file_name(), entry.path());
            let name = name.to_str()?;
            let number = ["", "pgsql-", "postgresql@"];
            let mut number = number.iter().filter_map(|prefix| name.strip_prefix(prefix));
            Some((
                number.find_map(|major| major.parse().ok())?,
                path.join("bin"),
            ))
        })
        .collect();
    found.sort_by(|a, b| b.cmp(a));
    found.into_iter().map(|(_, path)| path).collect()
}

fn account() -> Result<Account> {
    let passwd = fs::read_to_string("/etc/passwd").context("read /etc/passwd")?;
    let mut found = ["postgres", "nobody"]
        .iter()
        .filter_map(|user| account_in(&passwd, user));
    found
        .next()
        .context("PostgreSQL cannot run as root, and neither user postgres nor user nobody exists")
}

fn account_in(passwd: &str, name: &str) -> Option<Account> {
    passwd.lines().find_map(|line| {
        let mut fields = line.split(':');
        let is_it = fields.next() == Some(name);
        let (user, group) = (fields.nth(1)?.parse().ok()?, fields.next()?.parse().ok()?);
        is_it.then_some(Account { user, group })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn major_versions_are_sorted_numerically_newest_first() -> Result<()> {
        let parent = tempfile::tempdir()?;
        for name in ["9", "10", "postgresql@15", "share"] {
            fs::create_dir(parent.path().join(name))?;
        }
        let wanted = ["postgresql@15", "10", "9"];
        let wanted = wanted.map(|name| parent.path().join(name).join("bin"));
        assert_eq!(versions(parent.path()), wanted);
        let error = Programs::find(Some(parent.path())).unwrap_err();
        assert!(error.is::<NoPrograms>(), "{error}");
        Ok(())
    }

    #[test]
    fn the_major_version_is_parsed_from_postgres_output() {
        let output = "postgres (PostgreSQL) 15.18 (Debian 15.18-0+deb12u1)\n";
        assert_eq!(major_in(output), Some(15));
        assert_eq!(major_in("postgres (PostgreSQL) 19beta1\n"), Some(19));
        assert_eq!(major_in("nothing"), None);
    }

    #[test]
    fn an_account_is_found_by_its_whole_name() {
        let passwd = "postgres2:x:7:8::/:/x\npostgres:x:105:112::/:/x\n";
        let (user, group) = (105, 112);
        let wanted = Some(Account { user, group });
        assert_eq!(account_in(passwd, "postgres"), wanted);
        assert_eq!(account_in(passwd, "nobody"), None);
    }
}
