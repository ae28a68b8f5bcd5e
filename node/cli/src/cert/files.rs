//! Reads and writes certificate and key files. A key file is readable only by its owner from the
//! moment it is created, and is never overwritten by accident.
//!
//! Both files are written under temporary names and then renamed, so a crash leaves either a
//! complete file or none.

use std::{
    fs,
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

use pgcapture_engine::codes::{config, node};
use tempfile::NamedTempFile;

use super::authority::Issued;
use crate::Failure;

/// A certificate is world-readable.
const CERT_MODE: u32 = 0o644;

/// A key is readable only by its owner.
const KEY_MODE: u32 = 0o600;

/// The directory is accessible only to its owner.
const FOLDER_MODE: u32 = 0o700;

/// The paths of a certificate file and its key file.
pub(super) struct Pair {
    pub(super) cert: PathBuf,
    pub(super) key: PathBuf,
    folder: PathBuf,
}

impl Pair {
    /// Returns the paths for `name` in `folder`. They are absolute, so that they can be pasted
    /// anywhere.
    pub(super) fn at(folder: &Path, name: &str) -> Result<Self, Failure> {
        let folder = std::path::absolute(folder).map_err(|error| failed("find", folder, &error))?;
        Ok(Self {
            cert: folder.join(format!("{name}.crt")),
            key: folder.join(format!("{name}.key")),
            folder,
        })
    }

    /// Fails if either file exists, unless `is_forced` is set.
    pub(super) fn reject_existing(&self, is_forced: bool) -> Result<(), Failure> {
        let found = [&self.key, &self.cert].into_iter().find(|it| it.exists());
        match found {
            Some(path) if !is_forced => {
                Err(already_exists(format!("{} already exists", path.display())))
            }
            _ => Ok(()),
        }
    }

    /// Reads the certificate and the key.
    pub(super) fn read(&self) -> Result<(String, String), Failure> {
        let read =
            |path: &Path| fs::read_to_string(path).map_err(|error| failed("read", path, &error));
        Ok((read(&self.cert)?, read(&self.key)?))
    }

    /// Writes both files. The key comes first, because a certificate without its key is useless.
    pub(super) fn write(&self, issued: &Issued, is_forced: bool) -> Result<(), Failure> {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(FOLDER_MODE)
            .create(&self.folder)
            .map_err(|error| failed("create", &self.folder, &error))?;
        self.put(&self.key, &issued.key, KEY_MODE, is_forced)?;
        self.put(&self.cert, &issued.cert, CERT_MODE, is_forced)
    }

    fn put(&self, path: &Path, text: &str, mode: u32, is_forced: bool) -> Result<(), Failure> {
        let write = || {
            // The temporary file is created with owner-only permissions, regardless of the umask.
            let mut file = NamedTempFile::new_in(&self.folder)?;
            file.write_all(text.as_bytes())?;
            let permissions = fs::Permissions::from_mode(mode);
            file.as_file().set_permissions(permissions)?;
            file.as_file().sync_all()?;
            Ok(file)
        };
        let file: NamedTempFile =
            write().map_err(|error: io::Error| failed("write", path, &error))?;
        let persisted = if is_forced {
            file.persist(path)
        } else {
            file.persist_noclobber(path)
        };
        match persisted {
            Ok(_) => Ok(()),
            Err(error) if error.error.kind() == io::ErrorKind::AlreadyExists => {
                Err(already_exists(format!("{} already exists", path.display())))
            }
            Err(error) => Err(failed("write", path, &error.error)),
        }
    }
}

fn failed(action: &str, path: &Path, error: &io::Error) -> Failure {
    let text = format!("cannot {action} {}: {error}", path.display());
    Failure::new(1, &config::TLS, text).next("check the path given with --dir and its permissions")
}

/// Returns the error for a file that already exists.
fn already_exists(text: String) -> Failure {
    Failure::new(7, &node::CONFLICT, text).next(
        "use another --dir or name, or replace the file with --force; certificates signed with a replaced \
         key become unusable",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn issued(text: &str) -> Issued {
        Issued {
            cert: format!("cert {text}"),
            key: format!("key {text}"),
            hosts: Vec::new(),
            expires: String::new(),
        }
    }

    #[test]
    fn a_key_file_is_owner_only_and_not_overwritten_by_accident() {
        let folder = tempfile::tempdir().unwrap();
        let pair = Pair::at(&folder.path().join("certs"), "n1").unwrap();
        pair.reject_existing(false).unwrap();
        pair.write(&issued("one"), false).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!((mode(&pair.key), mode(&pair.cert)), (0o600, 0o644));
        assert_eq!(mode(&pair.folder), 0o700);

        assert_eq!(pair.reject_existing(false).unwrap_err().exit, 7);
        // Simulate another process creating the file between the check and the write.
        assert_eq!(pair.write(&issued("two"), false).unwrap_err().exit, 7);
        let (cert, key) = pair.read().unwrap();
        assert_eq!((cert.as_str(), key.as_str()), ("cert one", "key one"));

        pair.reject_existing(true).unwrap();
        pair.write(&issued("two"), true).unwrap();
        assert_eq!(pair.read().unwrap().1, "key two");
        assert_eq!(mode(&pair.key), 0o600);
        let left = fs::read_dir(&pair.folder).unwrap().count();
        assert_eq!(left, 2, "temporary files are left over");
    }
}
