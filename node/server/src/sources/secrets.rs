//! Stores passwords that were given inside a URL, each in its own file that only the node can read.
//!
//! The files are `data_dir/secrets/<source>` and `data_dir/replica_secrets/<replica>`, with
//! mode 0600. The cluster state refers to them as `file:…`, with the full path at the time of
//! writing. This module resolves such a reference to the directory's current location.

use std::{
    fs::{self, OpenOptions},
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
};

use pgcapture_actors::{agent::HostError, postgres};
use pgcapture_config::config::{Config, read_secret};
use pgcapture_engine::cluster::{Follower, SecretRef};

use super::{SourceError, login::connection};

/// A directory of password files.
#[derive(Clone, Debug)]
pub(crate) struct Secrets {
    directory: PathBuf,
}

impl Secrets {
    pub(crate) const fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    pub(crate) fn of_sources(config: &Config) -> Self {
        Self::new(config.node.data_dir.join("secrets"))
    }

    /// Replicas use a separate directory, because a replica and a source may have the same name.
    pub(crate) fn of_replicas(config: &Config) -> Self {
        Self::new(config.node.data_dir.join("replica_secrets"))
    }

    /// Stores a password durably and returns its reference.
    pub(crate) fn store(&self, name: &str, password: &str) -> io::Result<SecretRef> {
        replace_file(&self.directory, name, password)?;
        Ok(self.reference(name))
    }

    /// Returns the password reference that `name` will use after it takes over the login of
    /// `other`.
    ///
    /// If `others` stores that password, it is copied into this directory without overwriting the password in use. The
    /// reference in the cluster state determines which of the two files is used.
    pub(crate) fn adopt(
        &self,
        name: &str,
        in_use: Option<&SecretRef>,
        others: &Self,
        other: &str,
        theirs: Option<&SecretRef>,
    ) -> io::Result<Option<SecretRef>> {
        let Some(from) = others.file_of(other, theirs) else {
            return Ok(theirs.cloned());
        };
        let [first, second] = files(name);
        let is_taken = self.file_of(name, in_use).as_ref() == Some(&first);
        let password = fs::read_to_string(others.path(&from))?;
        self.store(if is_taken { &second } else { &first }, &password)
            .map(Some)
    }

    /// Returns the stored password, if `reference` points to one of this directory's files.
    pub(crate) fn stored(&self, name: &str, reference: Option<&SecretRef>) -> Option<String> {
        let own = self.reference(&self.file_of(name, reference)?);
        read_secret(&own).ok()
    }

    /// Resolves a reference to the password's current location.
    pub(crate) fn locate(&self, name: &str, reference: Option<&SecretRef>) -> Option<SecretRef> {
        let own = self.file_of(name, reference);
        own.map(|file| self.reference(&file))
            .or_else(|| reference.cloned())
    }

    /// Returns the connection settings for `url`, with the current value of the password reference.
    pub(crate) fn connection(
        &self,
        name: &str,
        url: &str,
        reference: Option<&SecretRef>,
    ) -> Result<postgres::Config, HostError> {
        connection(url, None, self.locate(name, reference).as_ref())
    }

    /// Returns the connection settings of a logical replica, including its password.
    pub(crate) fn connection_of(
        &self,
        follower: &Follower,
    ) -> Result<postgres::Config, SourceError> {
        Ok(self.connection(&follower.name, &follower.url, follower.password.as_ref())?)
    }

    /// Deletes the password of a removed replica.
    pub(crate) fn forget_replica(
        &self,
        name: &str,
        reference: Option<&SecretRef>,
    ) -> Result<(), SourceError> {
        self.forget(name, reference)
            .map_err(|error| SourceError::Store {
                text: format!("cannot remove the replica's password: {error}"),
            })
    }

    /// Deletes a stored password. Files outside this directory are left alone. Idempotent.
    pub(crate) fn forget(&self, name: &str, reference: Option<&SecretRef>) -> io::Result<()> {
        match self.file_of(name, reference) {
            Some(_) => self.forget_unused(name, None),
            None => Ok(()),
        }
    }

    /// Deletes the files stored for `name`, except the password in use. Idempotent.
    pub(crate) fn forget_unused(&self, name: &str, in_use: Option<&SecretRef>) -> io::Result<()> {
        let in_use = self.file_of(name, in_use);
        for file in files(name).iter().filter(|it| Some(*it) != in_use.as_ref()) {
            match fs::remove_file(self.path(file)) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        Ok(())
    }

    fn file_of(&self, name: &str, reference: Option<&SecretRef>) -> Option<String> {
        let reference = reference?;
        files(name)
            .into_iter()
            .find(|file| self.is_stored(file, reference))
    }

    /// Returns whether `reference` points to a file stored here, even if the data directory was
    /// moved or copied after the reference was created.
    fn is_stored(&self, name: &str, reference: &SecretRef) -> bool {
        if *reference == self.reference(name) {
            return true;
        }
        let SecretRef::File(path) = reference else {
            return false;
        };
        let (path, kind) = (Path::new(path), self.directory.file_name());
        let is_like_ours = kind.is_some_and(|kind| path.ends_with(Path::new(kind).join(name)));
        let of_a_node = path.ancestors().nth(2).map(|data| data.join("node.redb"));
        is_like_ours
            && self.path(name).exists()
            && (!path.exists() || of_a_node.is_some_and(|store| store.exists()))
    }

    fn reference(&self, name: &str) -> SecretRef {
        SecretRef::File(self.path(name).display().to_string())
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }
}

/// The two file names that `name` may use. A valid name never ends in `+`.
fn files(name: &str) -> [String; 2] {
    [name.to_owned(), format!("{name}+")]
}

/// Atomically replaces the file of a source or replica, readable only by this user.
///
/// A crash leaves either the old or the new contents. The temporary file has a name that no source
/// or replica can have.
pub(super) fn replace_file(directory: &Path, name: &str, text: &str) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;
    let unfinished = directory.join(format!(".{name}.new"));
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&unfinished)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()?;
    fs::rename(&unfinished, directory.join(name))?;
    fs::File::open(directory)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_stored_password_is_readable_by_its_owner_only() {
        let directory = tempfile::tempdir().unwrap();
        let secrets = Secrets::new(directory.path().join("secrets"));
        let reference = secrets.store("shop", "hunter2").unwrap();
        assert_eq!(read_secret(&reference).unwrap(), "hunter2");
        let path = directory.path().join("secrets/shop");
        let mode = fs::metadata(&path).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        secrets.store("shop", "other").unwrap();
        assert_eq!(
            secrets.stored("shop", Some(&reference)).as_deref(),
            Some("other")
        );
        assert_eq!(secrets.stored("two", Some(&reference)), None);
        assert_eq!(read_secret(&reference).unwrap(), "other");
        secrets
            .forget("shop", Some(&SecretRef::Env("X".to_owned())))
            .unwrap();
        assert!(path.exists());
        secrets.forget("shop", Some(&reference)).unwrap();
        secrets.forget("shop", Some(&reference)).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn password_files_of_similar_source_names_do_not_collide() {
        let directory = tempfile::tempdir().unwrap();
        let secrets = Secrets::new(directory.path().join("secrets"));
        let of = |name: &str| secrets.stored(name, Some(&secrets.reference(name)));
        secrets.store("a.new", "of a.new").unwrap();
        let reference = secrets.store("a", "of a").unwrap();
        assert_eq!(of("a.new").as_deref(), Some("of a.new"));
        secrets.forget("a", Some(&reference)).unwrap();
        assert_eq!(of("a.new").as_deref(), Some("of a.new"));
    }

    #[test]
    fn a_password_is_found_after_the_data_directory_moves() {
        let folder = tempfile::tempdir().unwrap();
        let at = |data: &str| Secrets::new(folder.path().join(data).join("secrets"));
        let reference = at("before").store("shop", "hunter2").unwrap();
        fs::write(folder.path().join("before/node.redb"), "").unwrap();
        fs::rename(folder.path().join("before"), folder.path().join("after")).unwrap();
        let moved = at("after").locate("shop", Some(&reference)).unwrap();
        assert_eq!(read_secret(&moved).unwrap(), "hunter2");

        // A copied data directory uses its own file. An operator's file in a directory of the same
        // name is not treated as the node's.
        let copy = at("copy");
        copy.store("shop", "other").unwrap();
        let found = copy.locate("shop", Some(&moved)).unwrap();
        assert_eq!(read_secret(&found).unwrap(), "other");
        let given = at("operator").store("shop", "given").unwrap();
        assert_eq!(copy.locate("shop", Some(&given)), Some(given));

        copy.forget("shop", Some(&reference)).unwrap();
        assert_eq!(copy.stored("shop", Some(&reference)), None);
        assert!(folder.path().join("after/secrets/shop").exists());
    }
}
