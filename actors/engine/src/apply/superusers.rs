//! Decides whether a source's role may act as a replica's superuser of the same name.
//!
//! A replica with the source's owners runs a role's DDL, and the code in its tables, under that role's name. A role that is
//! a superuser only on the replica would gain privileges that way.

use crate::excerpt::short_list;

/// The role setting with which a replica's administrator trusts the source's role of the same name. Only a superuser can
/// change a superuser's settings.
pub const TRUST_SETTING: &str = "pgcapture.replay_as_superuser";

/// Maximum number of roles in one message.
const NAMED_MAX: usize = 20;

/// A superuser of the replica's server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Superuser {
    pub name: String,
    /// The name as written in SQL.
    pub identifier: String,
    /// Whether the role must stay a superuser: it is the replica's login, or the role that `initdb` created.
    pub is_required: bool,
    /// The role's own settings, as `name=value`.
    pub settings: Vec<String>,
}

impl Superuser {
    #[must_use]
    pub fn is_trusted(&self) -> bool {
        let mut settings = self.settings.iter().filter_map(|it| it.split_once('='));
        settings.any(|(name, value)| {
            name.eq_ignore_ascii_case(TRUST_SETTING)
                && matches!(value.to_lowercase().as_str(), "on" | "true" | "yes" | "1")
        })
    }

    /// Returns the statement after which the replica accepts the role's DDL.
    #[must_use]
    pub fn correction(&self) -> String {
        let change = match self.is_required {
            true => format!("SET {TRUST_SETTING} = on"),
            false => "NOSUPERUSER".to_owned(),
        };
        format!("ALTER ROLE {} {change};", self.identifier)
    }
}

/// Describes the untrusted superusers of a replica that are ordinary roles on its source. `place` names the replica.
#[must_use]
pub fn warning(superusers: &[Superuser], ordinary: &[String], place: &str) -> Option<String> {
    let promoted = superusers.iter().filter(|it| ordinary.contains(&it.name));
    let untrusted = promoted.filter(|it| !it.is_trusted());
    let corrections = Vec::from_iter(untrusted.map(Superuser::correction));
    (!corrections.is_empty()).then(|| {
        format!(
            "roles are superusers only on {place}, so their DDL halts the replication to it until you run there: {}",
            short_list(corrections, NAMED_MAX, " ")
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn superuser(name: &str, is_required: bool, setting: &str) -> Superuser {
        Superuser {
            name: name.to_owned(),
            identifier: name.to_owned(),
            is_required,
            settings: vec!["work_mem=1GB".to_owned(), setting.to_owned()],
        }
    }

    #[test]
    fn the_warning_names_untrusted_roles_that_are_ordinary_on_the_source() {
        let superusers = [
            superuser("app", false, "jit=on"),
            superuser("dba", false, ""),
            superuser("postgres", true, "pgcapture.replay_as_superuser=off"),
            superuser("trusted", true, "pgcapture.replay_as_superuser=True"),
        ];
        let ordinary = ["app", "postgres", "trusted"].map(str::to_owned);
        let text = warning(&superusers, &ordinary, "the replica").unwrap();
        let expected = "there: ALTER ROLE app NOSUPERUSER; ALTER ROLE postgres SET pgcapture.replay_as_superuser = on;";
        assert!(text.ends_with(expected), "{text}");
        assert_eq!(warning(&superusers, &ordinary[2..], "the replica"), None);
    }
}
