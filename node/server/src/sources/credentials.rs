//! Controls which credentials a command may use, and stores passwords.
//!
//! A credential in the cluster state may be reused for the servers that it is already used with. Any other server must
//! prove through SCRAM that it knows the password, which SCRAM never transmits. `SecretAllowlist` controls all other
//! credentials.

use std::sync::Arc;

use pgcapture_actors::{
    causes::with_causes,
    postgres::{Config as Address, Connection, Host, Replication, Secret},
};
use pgcapture_engine::cluster::{Origin, SecretRef, State};

use super::{Definition, SourceError, Sources, allowlist::SecretAllowlist, connection};

/// The address and password reference of a source, dump source or logical replica.
struct CredentialUse {
    address: Address,
    password: Option<SecretRef>,
}

impl CredentialUse {
    /// Returns whether this address includes every host in `hosts`.
    fn has(&self, hosts: &[Host]) -> bool {
        hosts.iter().all(|host| self.address.hosts().contains(host))
    }
}

fn uses(state: &State) -> Vec<CredentialUse> {
    let sources = state.sources.values().map(|it| (&it.url, &it.password));
    let replicas = state.replicas.values().map(|it| (&it.url, &it.password));
    let followers = state.followers.values();
    let followers = followers.map(|it| (&it.url, &it.password));
    let read = |(url, password): (&String, &Option<SecretRef>)| {
        Some(CredentialUse {
            address: Address::parse(url).ok()?,
            password: password.clone(),
        })
    };
    sources
        .chain(replicas)
        .chain(followers)
        .filter_map(read)
        .collect()
}

impl Sources {
    /// Rejects a login that references a secret that commands may not use, or that would send a
    /// password to a server that does not already know it.
    ///
    /// For a password in the URL, which the caller supplied, `password` is `None`.
    pub(crate) async fn check_credentials(
        &self,
        url: &str,
        password: Option<&SecretRef>,
    ) -> Result<(), SourceError> {
        let address = Address::parse(url).map_err(|error| SourceError::Postgres {
            error_code: error.error_code(),
            text: error.to_string(),
        })?;
        let uses = uses(&Arc::clone(&self.consensus.state().borrow()));
        let has =
            |one: &CredentialUse, file: &SecretRef| one.address.named_secrets().contains(file);
        for file in address.named_secrets() {
            let is_recorded = |one: &CredentialUse| has(one, &file) && one.has(address.hosts());
            if !uses.iter().any(is_recorded) {
                self.allowlist.check(&file)?;
            }
        }
        let Some(password) = password else {
            return Ok(());
        };
        let same = uses
            .iter()
            .filter(|it| it.password.as_ref() == Some(password));
        let same: Vec<&CredentialUse> = same.collect();
        if same.is_empty() {
            return self.allowlist.check(password);
        }
        if same.iter().any(|it| it.has(address.hosts())) {
            return Ok(());
        }
        let is_new = |it: &Address| !same.iter().any(|one| one.has(it.hosts()));
        let config = connection(url, None, self.locate(password).as_ref())?;
        for server in config.scram_only_per_host().into_iter().filter(is_new) {
            prove(&server, password).await?;
        }
        Ok(())
    }

    pub(crate) const fn secret_allowlist(&self) -> &SecretAllowlist {
        &self.allowlist
    }

    /// Rejects a local file that commands may not reference.
    pub(crate) fn check_file(&self, path: &str) -> Result<(), SourceError> {
        self.allowlist.check(&SecretRef::File(path.to_owned()))
    }

    /// Rejects a secret that commands may not reference.
    pub(crate) fn check_secret(&self, reference: &SecretRef) -> Result<(), SourceError> {
        self.allowlist.check(reference)
    }

    /// Checks the login of a new source, unless the source comes from the configuration file.
    pub(super) async fn check_login(&self, definition: &Definition) -> Result<(), SourceError> {
        if definition.origin == Origin::Config {
            return Ok(());
        }
        let password = definition.password.as_ref();
        self.check_credentials(&definition.url, password).await
    }

    /// Stores a password in a file on this node.
    pub(super) fn store_secret(
        &self,
        name: &str,
        password: &Secret,
    ) -> Result<SecretRef, SourceError> {
        let stored = self.secrets.store(name, password.expose());
        stored.map_err(SourceError::of_secret)
    }

    /// Rejects an inline password in a cluster. It would be stored only on this node, so another
    /// node could not read it after a failover.
    pub(crate) fn reject_inline_password(&self) -> Result<(), SourceError> {
        if self.consensus.state().borrow().nodes.len() <= 1 {
            return Ok(());
        }
        Err(SourceError::invalid(
            "in a cluster, pass the password with --password as env:NAME or file:/path, which every node \
             must be able to read",
        ))
    }

    /// Resolves the location of a password that a source or replica uses.
    fn locate(&self, password: &SecretRef) -> Option<SecretRef> {
        let state = Arc::clone(&self.consensus.state().borrow());
        let mut sources = state.sources.values();
        match sources.find(|it| it.password.as_ref() == Some(password)) {
            Some(source) => self.secrets.locate(&source.name, Some(password)),
            None => Some(password.clone()),
        }
    }
}

async fn prove(server: &Address, password: &SecretRef) -> Result<(), SourceError> {
    let Err(error) = Connection::connect(server, Replication::Off).await else {
        return Ok(());
    };
    let hosts = server.hosts().iter().map(ToString::to_string);
    let host = hosts.collect::<Vec<_>>().join(",");
    Err(SourceError::Checks {
        error_code: error.error_code(),
        text: format!(
            "the password at {password} belongs to other servers, and {host} has not proved with SCRAM that \
             it knows the password: {}",
            with_causes(&error)
        ),
        next: format!(
            "check {host}; if it is the right server and uses another authentication method, give it its own \
             password (--password), or set url and password under [source.NAME] in the node's \
             configuration file"
        ),
    })
}
