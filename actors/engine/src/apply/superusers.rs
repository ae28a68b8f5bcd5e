//! Decides whether a source's role may act as a replica's superuser of the same name.
//!
//! A replica with the source's owners runs a role's DDL, and the code in its objects, under that role's name. A *promoted*
//! role is a superuser only on the replica, and would gain privileges that way. Until the replica's administrator trusts
//! such a role, it gets no objects and no members there, and its DDL is not replayed.

use crate::excerpt::short_list;

/// The role setting with which a replica's administrator trusts the source's role of the same name. Only a superuser can
/// change a superuser's settings.
const TRUST_SETTING: &str = "pgcapture.replay_as_superuser";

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

    fn correction(&self) -> String {
        match self.is_required {
            true => format!("ALTER ROLE {} SET {TRUST_SETTING} = on;", self.identifier),
            false => format!("ALTER ROLE {} NOSUPERUSER;", self.identifier),
        }
    }
}

/// A role of the source that is not a superuser.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OrdinaryRole {
    pub name: String,
    /// Whether the role owns a relation, routine or type in the source's database.
    pub owns_objects: bool,
    pub has_members: bool,
}

/// The parts of the source that are about to be copied to the replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copied {
    pub objects: bool,
    pub memberships: bool,
}

/// Messages about the promoted roles that are not trusted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Promotions {
    /// Names the roles that prevent the copy.
    pub error: Option<String>,
    /// Names the promoted roles that do not prevent the copy.
    pub warning: Option<String>,
}

/// `place` names the replica in the messages.
#[must_use]
pub fn promotions(
    superusers: &[Superuser],
    ordinary: &[OrdinaryRole],
    copied: Copied,
    place: &str,
) -> Promotions {
    let (mut blocking, mut others) = (Vec::new(), Vec::new());
    for superuser in superusers.iter().filter(|it| !it.is_trusted()) {
        let Some(role) = ordinary.iter().find(|it| it.name == superuser.name) else {
            continue;
        };
        match copied.objects && role.owns_objects || copied.memberships && role.has_members {
            true => blocking.push(superuser),
            false => others.push(superuser),
        }
    }
    let message = |consequence: &str, roles: &[&Superuser]| {
        (!roles.is_empty()).then(|| format!("{consequence}: {}", describe(roles, place)))
    };
    Promotions {
        error: message("objects or members would gain privileges", &blocking),
        warning: message("DDL can halt the replication", &others),
    }
}

/// Describes the replica's `superusers` that are not in `on_source`, the source's superusers. Returns
/// `None` if there are none.
#[must_use]
pub fn promoted_owners(superusers: &[Superuser], on_source: &[String]) -> Option<String> {
    let promoted = superusers.iter().filter(|it| !on_source.contains(&it.name));
    let promoted = Vec::from_iter(promoted);
    (!promoted.is_empty()).then(|| describe(&promoted, "the replica"))
}

/// Names promoted roles, and the statements after which the replica accepts them. The replica of an upgrade is read-only
/// by default.
#[must_use]
pub fn describe(roles: &[&Superuser], place: &str) -> String {
    let names = short_list(roles.iter().map(|it| &it.identifier), NAMED_MAX, ", ");
    let verb = match roles {
        [_] => "is a superuser",
        _ => "are superusers",
    };
    let corrections = Vec::from_iter(roles.iter().take(NAMED_MAX).map(|it| it.correction()));
    format!(
        "{names} {verb} only on {place}; run there: BEGIN READ WRITE; {} COMMIT;",
        corrections.join(" ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn superuser(name: &str, is_required: bool, setting: &str) -> Superuser {
        Superuser {
            name: name.to_owned(),
            identifier: name.to_owned(),
            is_required,
            settings: vec![setting.to_owned()],
        }
    }

    fn ordinary(name: &str, owns_objects: bool, has_members: bool) -> OrdinaryRole {
        OrdinaryRole {
            name: name.to_owned(),
            owns_objects,
            has_members,
        }
    }

    #[test]
    fn a_promoted_role_prevents_the_copy_of_its_objects_and_members_unless_it_is_trusted() {
        let superusers = [
            superuser("dba", false, ""),
            superuser("owner", true, "pgcapture.replay_as_superuser=off"),
            superuser("team", false, "pgcapture.other=on"),
            superuser("trusted", true, "pgcapture.replay_as_superuser=True"),
        ];
        let roles = [
            ordinary("owner", true, false),
            ordinary("team", false, true),
            ordinary("trusted", true, true),
        ];
        for (objects, memberships, error, warning) in [
            (false, false, "", "owner, team are"),
            (true, false, "owner is", "team is"),
            (false, true, "team is", "owner is"),
        ] {
            let copied = Copied {
                objects,
                memberships,
            };
            let found = promotions(&superusers, &roles, copied, "the replica");
            for (text, names) in [(found.error, error), (found.warning, warning)] {
                let is_named = text.map(|it| it.contains(&format!(": {names} ")));
                assert_eq!(is_named, (!names.is_empty()).then_some(true), "{copied:?}");
            }
        }
    }

    #[test]
    fn a_role_is_demoted_unless_it_must_stay_a_superuser() {
        let roles = [
            &superuser("app", false, ""),
            &superuser("postgres", true, ""),
        ];
        let expected = "app, postgres are superusers only on the replica; run there: BEGIN READ WRITE; \
             ALTER ROLE app NOSUPERUSER; ALTER ROLE postgres SET pgcapture.replay_as_superuser = on; COMMIT;";
        assert_eq!(describe(&roles, "the replica"), expected);
    }
}
