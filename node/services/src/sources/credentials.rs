//! What a command logs in with: which credentials it may use, and where its password is kept.
//!
//! What the nodes have agreed on already goes on, at the servers for which it was agreed on; another server must
//! prove by SCRAM that it knows the password, which never sends it. For the rest see [`Named`](super::named::Named).

use std::sync::Arc;

use pgcapture_actors::{
    causes::with_causes,
    postgres::{Config as Address, Connection, Host, Replication, Secret},
};
use pgcapture_engine::cluster::{Origin, SecretRef, State};

use super::{Definition, SourceError, Sources, connection};

/// What a source, a replica or a follower logs in with.
struct Use {
    address: Address,
    password: Option<SecretRef>,
}

impl Use {
    /// Tells whether whoever comes here by that address comes to the same places.
    fn has(&self, hosts: &[Host]) -> bool {
        hosts.iter().all(|host| self.address.hosts().contains(host))
    }
}

fn uses(state: &State) -> Vec<Use> {
    let sources = state.sources.values().map(|it| (&it.url, &it.password));
    let replicas = state.replicas.values().map(|it| (&it.url, &it.password));
    let followers = state.added_sixth.followers.values();
    let followers = followers.map(|it| (&it.url, &it.password));
    let read = |(url, password): (&String, &Option<SecretRef>)| {
        Some(Use {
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
    /// Refuses a login of a command that names what it may not, or that brings a password to a server that does
    /// not know it. A password in the address is whoever's who typed it: `password` is `None` then.
    pub(crate) async fn check_named(
        &self,
        url: &str,
        password: Option<&SecretRef>,
    ) -> Result<(), SourceError> {
        let address = Address::parse(url).map_err(|error| SourceError::Postgres {
            explanation: error.explanation(),
            text: error.to_string(),
        })?;
        let uses = uses(&Arc::clone(&self.consensus.state().borrow()));
        let has = |one: &Use, file: &SecretRef| one.address.named_secrets().contains(file);
        for file in address.named_secrets() {
            let is_agreed = |one: &Use| has(one, &file) && one.has(address.hosts());
            if !uses.iter().any(is_agreed) {
                self.named.check(&file)?;
            }
        }
        let Some(password) = password else {
            return Ok(());
        };
        let same = uses
            .iter()
            .filter(|it| it.password.as_ref() == Some(password));
        let same: Vec<&Use> = same.collect();
        if same.is_empty() {
            return self.named.check(password);
        }
        if same.iter().any(|it| it.has(address.hosts())) {
            return Ok(());
        }
        let is_new = |it: &Address| !same.iter().any(|one| one.has(it.hosts()));
        let config = connection(url, None, self.locate(password).as_ref())?;
        for server in config.proving().into_iter().filter(is_new) {
            prove(&server, password).await?;
        }
        Ok(())
    }

    /// Refuses a file of this node that a command may not name.
    pub(crate) fn check_file(&self, path: &str) -> Result<(), SourceError> {
        self.named.check(&SecretRef::File(path.to_owned()))
    }

    /// Refuses a new source of a command that names what it may not.
    pub(super) async fn check_login(&self, definition: &Definition) -> Result<(), SourceError> {
        if definition.origin == Origin::Config {
            return Ok(());
        }
        let password = definition.password.as_ref();
        self.check_named(&definition.url, password).await
    }

    /// Keeps a password in a file of this node.
    pub(super) fn keep_secret(
        &self,
        name: &str,
        password: &Secret,
    ) -> Result<SecretRef, SourceError> {
        let kept = self.secrets.keep(name, password.expose());
        kept.map_err(SourceError::of_secret)
    }

    /// A password in the url would lie in a file of this node, and the node that takes over would not
    /// find it.
    pub(crate) fn refuse_own_secret(&self) -> Result<(), SourceError> {
        if self.consensus.state().borrow().nodes.len() <= 1 {
            return Ok(());
        }
        Err(SourceError::invalid(
            "in a cluster a password is given as env:NAME or file:/path, which every node \
                   must be able to read: --password",
        ))
    }

    /// Returns where a password is that some source or replica has.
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
        explanation: error.explanation(),
        text: format!(
            "the password at {password} belongs to other servers, and {host} has not shown by SCRAM that it \
             knows it: {}",
            with_causes(&error)
        ),
        next: format!(
            "look at {host}; if it is right, and checks passwords otherwise, give it a password of its own \
             (--password), or name it in the configuration of the node: [source.NAME] url and password"
        ),
    })
}
