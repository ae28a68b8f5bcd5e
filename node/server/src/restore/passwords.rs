//! The passwords that a node stores in its data directory, which a backup does not contain.
//!
//! The backup lists their references. A restore points those references to the new data directory,
//! where the operator must put the files.

use std::path::{Path, PathBuf};

use pgcapture_actors::postgres::Config;
use pgcapture_engine::cluster::{Follower, SecretRef, Source, State};

use crate::sources::{Secrets, SourceError};

/// The password files of a data directory.
#[derive(Clone, Debug)]
pub(super) struct Passwords {
    data_dir: PathBuf,
    sources: Secrets,
    replicas: Secrets,
}

/// A password file that the operator has not put into the new data directory.
#[derive(Debug)]
pub(super) struct MissingPassword {
    /// `source` or `replica`.
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) file: String,
}

/// Returns the references of the passwords that the node stores in `data_dir`.
pub(crate) fn stored_passwords(data_dir: &Path, state: &State) -> Vec<String> {
    let Passwords {
        sources, replicas, ..
    } = Passwords::new(data_dir);
    let of_sources = state
        .definitions()
        .map(|it| (&sources, &it.name, &it.password));
    let of_dump_sources = state
        .replicas
        .values()
        .map(|it| (&replicas, &it.name, &it.password));
    let of_replicas = state
        .followers
        .values()
        .map(|it| (&replicas, &it.name, &it.password));
    let all = of_sources.chain(of_dump_sources).chain(of_replicas);
    all.filter(|(secrets, name, password)| secrets.stored(name, password.as_ref()).is_some())
        .filter_map(|(.., password)| password.as_ref().map(ToString::to_string))
        .collect()
}

impl Passwords {
    pub(super) fn new(data_dir: &Path) -> Self {
        Self {
            data_dir: data_dir.to_owned(),
            sources: Secrets::new(data_dir.join("secrets")),
            replicas: Secrets::new(data_dir.join("replica_secrets")),
        }
    }

    pub(super) fn of_source(&self, source: &Source) -> Result<Config, SourceError> {
        let password = source.password.as_ref();
        Ok(self
            .sources
            .connection(&source.name, &source.url, password)?)
    }

    pub(super) fn of_replica(&self, replica: &Follower) -> Result<Config, SourceError> {
        self.replicas.connection_of(replica)
    }

    /// Points the `stored` references to this data directory. Returns the files that are missing there.
    pub(super) fn relocate(&self, state: &mut State, stored: &[String]) -> Vec<MissingPassword> {
        let sources = state.sources.iter_mut();
        let sources = sources.map(|(name, it)| ("source", name, &mut it.definition.password));
        let dump_sources = state.replicas.iter_mut();
        let dump_sources = dump_sources.map(|(name, it)| ("replica", name, &mut it.password));
        let replicas = state.followers.iter_mut();
        let replicas = replicas.map(|(name, it)| ("replica", name, &mut it.password));
        let mut missing = Vec::new();
        for (kind, name, password) in sources.chain(dump_sources).chain(replicas) {
            let password = password.as_mut();
            let Some(SecretRef::File(file)) =
                password.filter(|it| stored.contains(&it.to_string()))
            else {
                continue;
            };
            let old = Path::new(file.as_str());
            let within = old
                .ancestors()
                .nth(2)
                .and_then(|dir| old.strip_prefix(dir).ok());
            let path = self.data_dir.join(within.unwrap_or(old));
            *file = path.display().to_string();
            if !path.is_file() {
                missing.push(MissingPassword {
                    kind,
                    name: name.clone(),
                    file: file.clone(),
                });
            }
        }
        missing
    }

    /// Copies the stored password of a removed replica for the source that took over its address.
    /// A later replica with the same name would overwrite the original.
    pub(super) fn hand_over(
        &self,
        state: &mut State,
        name: &str,
        replica: &str,
    ) -> Result<(), SourceError> {
        if let Some(source) = state.sources.get_mut(name) {
            let theirs = source.definition.password.as_ref();
            // Do not overwrite the old database's password file, in case the restore is repeated.
            let kept = SecretRef::File(
                self.data_dir
                    .join("secrets")
                    .join(name)
                    .display()
                    .to_string(),
            );
            let adopted = self
                .sources
                .adopt(name, Some(&kept), &self.replicas, replica, theirs);
            source.definition.password = adopted.map_err(SourceError::of_secret)?;
        }
        Ok(())
    }
}
