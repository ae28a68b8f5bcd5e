//! Tells whether another address leads to the same database.
//!
//! Every server has an identifier of its own, which its standbys share. Where the old address does not
//! answer any more, the publication tells it: the nodes have agreed on which one the source is captured
//! with, and a copy made by hand has another one of that name.

use std::time::Duration;

use pgcapture_actors::postgres::{
    Config, Connection, Replication,
    catalog::{self, DatabaseIdentity},
};
use pgcapture_engine::{cluster::Source, codes::source as codes};
use pgcapture_settings::check::{Check, Verdict};
use tokio::time::timeout;

use super::{Change, SourceError, SourcePlan, error::shell_word};

/// The old address is asked for this long who it is; it may be gone.
const OLD_SERVER_MAX: Duration = Duration::from_secs(3);

/// What is known of the database of a source.
#[derive(Clone, Debug)]
pub(super) struct Known {
    /// Who answers at the old address.
    pub(super) before: Option<DatabaseIdentity>,
    /// The system identifier of the server that it was read from last.
    pub(super) system_identifier: Option<u64>,
    /// The publication that the source is captured with.
    pub(super) publication: Option<u32>,
    /// Whether the slot is at the new address.
    pub(super) has_slot: bool,
}

/// What a new address leads to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Found {
    /// The same database.
    Same,
    /// Another one: why it is that.
    Another(String),
    /// Another one, which was said.
    Accepted(String),
}

/// Asks who answers at an address; `None` when nobody does in time.
pub(super) async fn identity_at(
    config: Result<Config, SourceError>,
    publication: &str,
) -> Option<DatabaseIdentity> {
    let config = config.ok()?;
    let asked = async {
        let mut connection = Connection::connect(&config, Replication::Off).await?;
        catalog::database_identity(&mut connection, publication).await
    };
    timeout(OLD_SERVER_MAX, asked).await.ok()?.ok()
}

impl Known {
    /// Compares what was found at the new address with what is known.
    pub(super) fn judge(&self, found: &DatabaseIdentity, change: &Change) -> Found {
        let known = self.before.as_ref().map(|before| before.system_identifier);
        let known = self.system_identifier.or(known);
        let why = match (&self.before, self.publication) {
            _ if known.is_some_and(|known| known != found.system_identifier) => Some(format!(
                "its system identifier is {}, and that of the source {}",
                found.system_identifier,
                known.unwrap_or_default()
            )),
            (Some(before), _) if before.database != found.database => {
                Some("it is another database of the same server".to_owned())
            }
            (Some(_), _) => None,
            (None, Some(known)) if found.publication != Some(known) => {
                Some("the publication that the source is captured with is not there".to_owned())
            }
            (None, Some(_)) => None,
            (None, None) if self.has_slot => None,
            (None, None) => Some("the slot of the source is not there".to_owned()),
        };
        match why {
            None => Found::Same,
            Some(why) if change.other_server => Found::Accepted(why),
            Some(why) => Found::Another(why),
        }
    }
}

impl Found {
    /// Says it in a plan.
    pub(super) fn add_to(&self, plan: &mut SourcePlan, source: &Source) {
        let problem = &codes::OTHER_SERVER;
        match self {
            Self::Same => plan.passed("the address leads to the same database"),
            Self::Another(why) => {
                let (name, url) = (&source.name, shell_word(&source.url));
                let text = format!("the address leads to another database: {why}");
                let next = format!(
                    "correct the address. If the old server is gone for good and this one takes \
                         its place: `pgcapture source set {name} --url {url} --other-server`"
                );
                let check = Check::found(Verdict::Error, problem, text).next(next);
                plan.checks.push(check);
            }
            Self::Accepted(why) => {
                let text = format!("the address leads to another database, as was said: {why}");
                plan.warn(problem, text);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn identity(system_identifier: u64, publication: Option<u32>) -> DatabaseIdentity {
        DatabaseIdentity {
            system_identifier,
            database: 5,
            publication,
        }
    }

    #[test]
    fn an_address_is_followed_only_to_the_same_database() {
        let found = identity(1, Some(7));
        for (before, publication, has_slot, is_same) in [
            (Some(identity(1, Some(7))), Some(7), true, true),
            // A copy made with pg_dump: its publication has another number, or by chance the same.
            (Some(identity(2, Some(7))), Some(7), true, false),
            (None, Some(7), true, true),
            // A promoted standby without the slot is the same database; its agent decides.
            (None, Some(7), false, true),
            (None, Some(8), true, false),
            // Nothing was agreed on yet.
            (None, None, true, true),
            (None, None, false, false),
        ] {
            let known = Known {
                before,
                system_identifier: None,
                publication,
                has_slot,
            };
            let judged = known.judge(&found, &Change::default());
            assert_eq!(judged == Found::Same, is_same, "{known:?}");
            let said = Change {
                other_server: true,
                ..Change::default()
            };
            assert!(!matches!(known.judge(&found, &said), Found::Another(_)));
            let read_from = |system_identifier| Known {
                system_identifier: Some(system_identifier),
                ..known.clone()
            };
            let judged = read_from(2).judge(&found, &Change::default());
            assert!(matches!(judged, Found::Another(_)), "{known:?}");
        }
    }
}
