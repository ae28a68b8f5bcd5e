//! Locates PostgreSQL's client programs.

use std::{
    env,
    ffi::OsStr,
    fs,
    path::{Path, PathBuf},
};

/// Environment variable that selects the directory, for machines with several versions.
const VARIABLE: &str = "PGCAPTURE_PG_BIN";

/// Directories with one subdirectory per version, and the path from that subdirectory to the
/// programs.
const VERSIONED: &[(&str, &str)] = &[
    ("/usr/lib/postgresql", "bin"),
    ("/usr", "bin"),
    ("/Library/PostgreSQL", "bin"),
    ("/opt/homebrew/opt", "bin"),
    ("/usr/local/opt", "bin"),
];

/// Directories that hold the programs of one version.
const PLAIN: &[&str] = &["/usr/local/pgsql/bin", "/usr/bin", "/usr/local/bin"];

/// Resolves symlinks: `/usr/bin/postgres` may point into the directory that contains the other
/// programs, with the libraries next to it.
fn resolve_symlinks(directory: &Path) -> PathBuf {
    let program = fs::canonicalize(directory.join("postgres")).ok();
    let target = program
        .as_deref()
        .and_then(Path::parent)
        .filter(|real| has_programs(real));
    target.unwrap_or(directory).to_owned()
}

fn has_programs(directory: &Path) -> bool {
    ["initdb", "postgres"]
        .iter()
        .all(|name| directory.join(name).is_file())
}

/// Returns the directories that may contain the client programs, in order of preference.
pub(super) fn client_bin_dirs() -> Vec<PathBuf> {
    let named = env::var_os(VARIABLE).filter(|name| !name.is_empty());
    let Some(directory) = named.map(PathBuf::from) else {
        return default_bin_dirs();
    };
    // The directory may contain only symlinks to the server programs.
    let linked = resolve_symlinks(&directory);
    vec![directory, linked]
}

fn default_bin_dirs() -> Vec<PathBuf> {
    let path = env::var_os("PATH").unwrap_or_default();
    let mut directories: Vec<PathBuf> = env::split_paths(&path).collect();
    for (parent, bin) in VERSIONED {
        directories.extend(
            versions(Path::new(parent))
                .into_iter()
                .map(|dir| dir.join(bin)),
        );
    }
    directories.extend(PLAIN.iter().map(PathBuf::from));
    directories
}

/// Returns the version subdirectories of `parent`, such as `15`, `pgsql-16` or `postgresql@17`,
/// newest first.
fn versions(parent: &Path) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(parent) else {
        return Vec::new();
    };
    let paths = entries.filter_map(Result::ok).map(|entry| entry.path());
    let mut found: Vec<(u32, PathBuf)> = paths
        .filter_map(|path| Some((major(path.file_name()?)?, path)))
        .collect();
    found.sort_by(|a, b| b.cmp(a));
    found.into_iter().map(|(_, path)| path).collect()
}

fn major(name: &OsStr) -> Option<u32> {
    let name = name.to_str()?;
    let number = ["", "pgsql-", "postgresql@"]
        .iter()
        .find_map(|prefix| name.strip_prefix(prefix)?.parse().ok());
    number.filter(|major| *major >= 9)
}

/// Returns the `lib` directory next to `bin_dir` if it contains its own libpq. The system's libpq
/// may be a different version.
pub(super) fn library_path(bin_dir: &Path) -> Option<PathBuf> {
    let lib = bin_dir.parent()?.join("lib");
    let mut entries = fs::read_dir(&lib).ok()?.filter_map(Result::ok);
    let has_libpq =
        entries.any(|entry| entry.file_name().to_string_lossy().starts_with("libpq.so"));
    has_libpq.then_some(lib)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_version_comes_first_by_number() {
        let parent = tempfile::tempdir().unwrap();
        for name in ["9.6", "9", "10", "15", "share"] {
            fs::create_dir(parent.path().join(name)).unwrap();
        }
        let names: Vec<_> = versions(parent.path())
            .iter()
            .map(|path| path.file_name().unwrap().to_owned())
            .collect();
        assert_eq!(names, ["15", "10", "9"]);
    }
}
