//! Restricts a node's files to its own user: mode 0700 for directories and 0600 for files.
//!
//! Permissions are corrected at every start, because files from earlier versions have the umask's
//! permissions. Only the paths that a node creates are changed, because a data directory may also
//! hold other files.

use std::{
    fs::{self, DirBuilder, Metadata},
    io,
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::Path,
};

/// The files and directories that a node creates in its data directory.
const OWN: [&str; 8] = [
    "configured",
    "logs",
    "node.attested",
    "node.lock",
    "node.redb",
    "replica_secrets",
    "secrets",
    "snapshots",
];

/// The permission bits for group and others.
const GROUP_AND_OTHER_BITS: u32 = 0o077;

/// The sticky bit. It marks a shared directory such as `/tmp`, whose permissions are left alone.
const STICKY: u32 = 0o1000;

/// Creates the data directory if it does not exist.
pub(super) fn create(directory: &Path) -> io::Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)
}

/// Removes group and other permissions from a node's files. If that fails, as on a volume that
/// another user owns, logs a warning.
pub(super) fn restrict(directory: &Path) {
    let own = OWN.iter().map(|name| directory.join(name));
    let own = own.filter(|path| path.exists());
    let closed = own.map(|path| restrict_recursively(&path, &fs::metadata(&path)?));
    let first = fs::metadata(directory).and_then(|known| tighten(directory, &known));
    // Continue after a failure, so that the other paths are still restricted.
    let failed = closed.fold(first.err(), |failed, closed| failed.or(closed.err()));
    if let Some(error) = failed {
        tracing::warn!(
            data_dir = %directory.display(),
            %error,
            "other users may be able to read this node's files, and the permissions cannot be changed; make \
             the node's user the owner of the directory"
        );
    }
}

fn restrict_recursively(path: &Path, known: &Metadata) -> io::Result<()> {
    tighten(path, known)?;
    if !known.is_dir() {
        return Ok(());
    }
    for entry in fs::read_dir(path)? {
        let entry = entry?;
        let known = entry.metadata()?;
        // Skip symlinks, because their targets are outside the data directory and may belong to
        // someone else.
        if !known.is_symlink() {
            restrict_recursively(&entry.path(), &known)?;
        }
    }
    Ok(())
}

fn tighten(path: &Path, known: &Metadata) -> io::Result<()> {
    let mode = known.permissions().mode();
    if mode & GROUP_AND_OTHER_BITS == 0 || mode & STICKY != 0 {
        return Ok(());
    }
    fs::set_permissions(
        path,
        fs::Permissions::from_mode(mode & !GROUP_AND_OTHER_BITS),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permissions_are_restricted_only_on_the_nodes_own_files() {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path().join("data");
        fs::create_dir_all(data.join("logs/shop")).unwrap();
        let files = ["logs/shop/1.segment", "node.redb", "notes"].map(|name| data.join(name));
        for file in &files {
            fs::write(file, "x").unwrap();
            fs::set_permissions(file, fs::Permissions::from_mode(0o644)).unwrap();
        }
        for path in [&data, &data.join("logs"), &data.join("logs/shop")] {
            fs::set_permissions(path, fs::Permissions::from_mode(0o755)).unwrap();
        }
        restrict(&data);
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(files.each_ref().map(|it| mode(it)), [0o600, 0o600, 0o644]);
        assert_eq!((mode(&data), mode(&data.join("logs/shop"))), (0o700, 0o700));

        let shared = folder.path().join("shared");
        fs::create_dir(&shared).unwrap();
        fs::set_permissions(&shared, fs::Permissions::from_mode(0o1777)).unwrap();
        restrict(&shared);
        assert_eq!(mode(&shared), 0o777);
    }
}
