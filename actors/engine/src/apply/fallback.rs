//! Fallbacks that the applier tries when a logical replica rejects a replayed DDL statement.

use super::ddl::{Kind, Tokens, identifier, upper_tokens};

/// SQLSTATE prefixes of errors that the statement did not cause: connection failure, deadlock,
/// insufficient resources, operator intervention, disk error and unavailable lock.
const TRANSIENT: [&str; 6] = ["08", "40", "53", "57", "580", "55P03"];
/// SQLSTATE classes of errors caused by row data: invalid values, constraint violations and
/// exceptions raised by functions.
const CAUSED_BY_ROWS: [&str; 3] = ["22", "23", "P0"];
/// SQLSTATEs of a relation, function, schema or other object that does not exist.
const UNDEFINED: [&str; 4] = ["42P01", "42883", "3F000", "42704"];
const FEATURE_NOT_SUPPORTED: &str = "0A000";
const INVALID_PARAMETER_VALUE: &str = "22023";
const FOREIGN_KEY_VIOLATION: &str = "23503";
const INVALID_FUNCTION_DEFINITION: &str = "42P13";
const INSUFFICIENT_PRIVILEGE: &str = "42501";
const DUPLICATE_OBJECT: &str = "42710";

/// PostgreSQL's own extensions that only inspect or maintain a server, so that no table needs them.
const ADMINISTRATIVE_EXTENSIONS: [&str; 10] = [
    "amcheck",
    "pageinspect",
    "pg_buffercache",
    "pg_freespacemap",
    "pg_prewarm",
    "pg_stat_statements",
    "pg_visibility",
    "pg_walinspect",
    "pgrowlocks",
    "pgstattuple",
];

/// An alternative way to reach the outcome that a statement had on the source. Each is tried once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// Remove the name of the source's database from qualified names.
    WithoutDatabase,
    /// Empty the tables that are already stale, because the statement validated rows that the
    /// source does not have.
    EmptyStaleTables,
    /// Empty the statement's tables and copy them again, because a foreign key refers to rows that
    /// the replica lacks.
    EmptyTouchedTables,
    /// Empty the partitions whose rows are rejected, and copy them again. The source may have truncated
    /// them, which it reports only seconds later. Repeated while each error names a new partition.
    EmptyPartitions,
    /// Give the author's stand-in the objects, memberships and privileges that the author now has on the source.
    AskSourceForRights,
    /// Make the author the owner of the altered domain or enum while the statement runs. PostgreSQL does
    /// not lock such a type, so a change of its owner can commit before an earlier statement does.
    LendOwnership,
    /// Run the statement as its author, but outside the restricted context, which rejects a
    /// `SET role` clause.
    Unrestricted,
    /// Run the statement as the replica's role, because a superuser ran it on the source, or because it
    /// runs only a trusted extension's script.
    AsSuperuser,
    /// Drop the objects that the source dropped, if they exist on the replica.
    DropByName,
    /// Create the materialized view without rows, because its query may depend on rows or settings that
    /// only the source has.
    WithoutData,
    /// Skip the statement, because this replica does not need its effect.
    Skip,
}

/// The inputs that determine which fallbacks apply to a statement.
#[derive(Clone, Copy, Debug, Default)]
pub struct FallbackContext<'a> {
    /// The statement's command tag.
    pub tag: &'a str,
    /// Whether tables can be copied from the source.
    pub can_copy: bool,
    /// Whether the replica has the source's owners.
    pub has_owners: bool,
    /// Whether an unprivileged role replays the statement instead of the role that ran it on the
    /// source.
    pub has_stand_in: bool,
    /// Whether a superuser ran the statement on the source.
    pub is_by_superuser: bool,
    /// Whether the statement could reach the code of an untrusted role of the replica, and so must not run as a superuser.
    pub risks_local_code: bool,
    /// Whether the statement does nothing but update an extension whose scripts run as a superuser for every role.
    pub updates_trusted_extension: bool,
    /// Whether the statement updates an extension to an older version than the replica has.
    pub has_newer_extension: bool,
    /// The extension that the statement creates.
    pub new_extension: Option<&'a str>,
    /// Whether a superuser has already installed that extension on the replica, in the same schema.
    pub has_new_extension: bool,
    /// Whether the source recorded the names of the dropped objects.
    pub names_drops: bool,
    /// Whether the statement gives a routine a `SET role` clause and evaluates no code. See
    /// [`only_sets_role`](super::role_clause::only_sets_role).
    pub only_sets_role: bool,
    /// Whether the statement affects only objects that this replica does not need.
    pub is_unneeded: bool,
    /// Whether the statement does nothing but change the owner of a schema.
    pub sets_schema_owner: bool,
    /// Whether a name in the statement may start with the source's database.
    pub names_database: bool,
    /// Whether the statement proves that its author had the type owner's rights. See [`needs_type_owner`].
    pub needs_type_owner: bool,
}

/// Returns whether a statement on a type proves that its author had the owner's rights. `OWNER TO` does
/// not, because any role may name the current owner.
#[must_use]
pub fn needs_type_owner(tag: &str, sql: &str) -> bool {
    matches!(tag, "ALTER DOMAIN" | "ALTER TYPE")
        && !upper_tokens(sql).windows(2).any(|it| it == ["OWNER", "TO"])
}

/// Returns the name of the extension if the statement is `ALTER EXTENSION … UPDATE`.
#[must_use]
pub fn updated_extension(tag: &str, sql: &str) -> Option<String> {
    let is_update =
        tag == "ALTER EXTENSION" && upper_tokens(sql).get(3).is_some_and(|it| it == "UPDATE");
    let name = Tokens(sql).filter(|it| it.kind != Kind::Space).nth(2);
    name.filter(|_| is_update).map(|it| identifier(it.text))
}

/// Returns the version that an `ALTER EXTENSION … UPDATE TO` names.
#[must_use]
pub fn extension_version(sql: &str) -> Option<String> {
    let version = Tokens(sql).filter(|it| it.kind != Kind::Space).nth(5)?.text;
    let literal = version
        .strip_prefix('\'')
        .and_then(|it| it.strip_suffix('\''));
    Some(literal.map_or_else(|| identifier(version), str::to_owned))
}

/// Returns whether an error is transient, so that the same statement can be retried later.
#[must_use]
pub fn is_transient(sqlstate: &str) -> bool {
    TRANSIENT.iter().any(|it| sqlstate.starts_with(it))
}

/// Returns whether an error is about an object that does not exist.
#[must_use]
pub fn is_undefined(sqlstate: &str) -> bool {
    UNDEFINED.contains(&sqlstate)
}

impl FallbackContext<'_> {
    /// Returns the next fallback to try after an error. `None` means that the statement is a
    /// conflict.
    #[must_use]
    pub fn fallback(&self, sqlstate: &str, tried: &[Fallback]) -> Option<Fallback> {
        // The initial copy installs the replica server's default extension version, which can be newer.
        if self.has_newer_extension && sqlstate == INVALID_PARAMETER_VALUE {
            return Some(Fallback::Skip).filter(|it| !tried.contains(it));
        }
        let makes_view = self.tag == "CREATE MATERIALIZED VIEW";
        let is_of_rows = self.can_copy
            && !makes_view
            && CAUSED_BY_ROWS.iter().any(|it| sqlstate.starts_with(it));
        let is_denied = self.is_denied(sqlstate);
        let may_elevate = self.may_elevate(sqlstate);
        let lacks_object = is_denied || is_undefined(sqlstate);
        let is_drop = self.names_drops && self.tag.starts_with("DROP ");
        let fallbacks = [
            (
                Fallback::WithoutDatabase,
                self.names_database && sqlstate == FEATURE_NOT_SUPPORTED,
            ),
            (Fallback::EmptyStaleTables, is_of_rows),
            (
                Fallback::EmptyTouchedTables,
                is_of_rows && sqlstate == FOREIGN_KEY_VIOLATION,
            ),
            (Fallback::EmptyPartitions, is_of_rows),
            (
                Fallback::AskSourceForRights,
                is_denied && self.has_stand_in && !may_elevate,
            ),
            (
                Fallback::LendOwnership,
                is_denied && self.has_owners && self.needs_type_owner,
            ),
            (Fallback::Unrestricted, is_denied && self.only_sets_role),
            (Fallback::AsSuperuser, may_elevate),
            (Fallback::DropByName, lacks_object && is_drop),
            (Fallback::WithoutData, makes_view),
            (
                Fallback::Skip,
                self.may_always_omit()
                    || self.may_omit_extension(sqlstate)
                    || self.is_unneeded && is_undefined(sqlstate),
            ),
        ];
        let mut possible = fallbacks.into_iter().filter(|(_, applies)| *applies);
        possible
            .find(|(fallback, _)| !tried.contains(fallback))
            .map(|(fallback, _)| fallback)
    }

    /// Returns whether a `CREATE EXTENSION` that has failed leaves the replica with all that its tables need.
    fn may_omit_extension(&self, sqlstate: &str) -> bool {
        let is_administrative = self
            .new_extension
            .is_some_and(|it| ADMINISTRATIVE_EXTENSIONS.contains(&it));
        self.has_new_extension && sqlstate == DUPLICATE_OBJECT
            || is_administrative && self.risks_local_code && self.is_denied(sqlstate)
    }

    /// Returns whether the replica's role may repeat a statement that has failed for the author's stand-in.
    #[must_use]
    pub fn may_elevate(&self, sqlstate: &str) -> bool {
        self.has_stand_in
            && self.is_denied(sqlstate)
            && (self.is_by_superuser && !self.risks_local_code || self.updates_trusted_extension)
    }

    /// Returns whether an error can mean a missing privilege.
    #[must_use]
    pub fn is_denied(&self, sqlstate: &str) -> bool {
        // Only a superuser may give an aggregate the state type `internal`.
        sqlstate == INSUFFICIENT_PRIVILEGE
            || self.tag == "CREATE AGGREGATE" && sqlstate == INVALID_FUNCTION_DEFINITION
    }

    /// Returns whether [`Fallback::DropByName`] must replace a statement that has dropped the applier's
    /// own objects, as happens when the source retires a role with the name of the applier's login.
    /// With several roles the statement is a conflict, because the others would keep their privileges.
    #[must_use]
    pub fn retires_login(&self, sql: &str, tried: &[Fallback]) -> bool {
        self.tag == "DROP OWNED" && !sql.contains(',') && !tried.contains(&Fallback::DropByName)
    }

    /// Returns whether the statement is omitted if it cannot run for any reason.
    #[must_use]
    pub fn may_always_omit(&self) -> bool {
        self.is_optional() || self.sets_schema_owner && !self.has_owners
    }

    /// Returns whether the statement can be skipped without the replica diverging from the source.
    #[must_use]
    pub fn is_optional(&self) -> bool {
        !self.has_owners
            && matches!(
                self.tag,
                "GRANT" | "REVOKE" | "ALTER DEFAULT PRIVILEGES" | "COMMENT" | "SECURITY LABEL"
            )
    }
}

#[cfg(test)]
mod tests {
    use super::{Fallback::*, *};

    fn all(circumstances: FallbackContext<'_>, sqlstate: &str) -> Vec<Fallback> {
        let mut tried = Vec::new();
        while let Some(next) = circumstances.fallback(sqlstate, &tried) {
            tried.push(next);
        }
        tried
    }

    #[test]
    fn tables_are_emptied_only_if_they_can_be_copied_again() {
        let alter = FallbackContext {
            tag: "ALTER TABLE",
            has_owners: true,
            ..FallbackContext::default()
        };
        assert_eq!(all(alter, "23503"), []);
        let alter = FallbackContext {
            can_copy: true,
            ..alter
        };
        assert_eq!(
            all(alter, "23503"),
            [EmptyStaleTables, EmptyTouchedTables, EmptyPartitions]
        );
        assert_eq!(all(alter, "23505"), [EmptyStaleTables, EmptyPartitions]);
        assert_eq!(all(alter, "42P01"), []);
    }

    #[test]
    fn ownership_is_lent_only_for_a_statement_that_proves_it() {
        for (tag, sql, expected) in [
            (
                "ALTER TYPE",
                "ALTER TYPE e ADD VALUE 'owner to'",
                &[LendOwnership][..],
            ),
            ("ALTER TYPE", "ALTER TYPE e owner/**/to r", &[]),
            ("GRANT", "GRANT USAGE ON TYPE e TO r", &[]),
        ] {
            let context = FallbackContext {
                tag,
                has_owners: true,
                needs_type_owner: needs_type_owner(tag, sql),
                ..FallbackContext::default()
            };
            assert_eq!(all(context, "42501"), expected, "{sql}");
        }
    }

    #[test]
    fn only_a_superuser_statement_is_retried_as_superuser() {
        let create = FallbackContext {
            tag: "CREATE EXTENSION",
            has_stand_in: true,
            ..FallbackContext::default()
        };
        assert_eq!(all(create, "42501"), [AskSourceForRights]);
        let create = FallbackContext {
            is_by_superuser: true,
            ..create
        };
        assert_eq!(all(create, "42501"), [AsSuperuser]);
        let create = FallbackContext {
            risks_local_code: true,
            ..create
        };
        assert_eq!(all(create, "42501"), [AskSourceForRights]);
    }

    #[test]
    fn an_extension_is_omitted_if_it_is_installed_or_no_table_can_need_it() {
        let create = |name, has_new_extension| FallbackContext {
            tag: "CREATE EXTENSION",
            has_stand_in: true,
            is_by_superuser: true,
            risks_local_code: true,
            new_extension: Some(name),
            has_new_extension,
            ..FallbackContext::default()
        };
        assert_eq!(
            all(create("pg_stat_statements", false), "42501"),
            [AskSourceForRights, Skip]
        );
        assert_eq!(all(create("postgis", false), "42501"), [AskSourceForRights]);
        assert_eq!(all(create("postgis", false), "42710"), []);
        assert_eq!(all(create("postgis", true), "42710"), [Skip]);
    }

    #[test]
    fn only_an_update_names_an_extension() {
        let name = |rest| updated_extension("ALTER EXTENSION", &format!("alter extension {rest}"));
        assert_eq!(name("CIText update to '1.6'").as_deref(), Some("citext"));
        assert_eq!(name("\"uuid-ossp\" UPDATE").as_deref(), Some("uuid-ossp"));
        assert_eq!(name("update ADD TABLE t"), None);
        for (rest, expected) in [
            ("", None),
            (" TO '1.6'", Some("1.6")),
            (" TO \"1.6\"", Some("1.6")),
        ] {
            let version = extension_version(&format!("ALTER EXTENSION citext UPDATE{rest}"));
            assert_eq!(version.as_deref(), expected);
        }
    }

    #[test]
    fn only_the_appliers_login_may_keep_its_privileges() {
        let drop = FallbackContext {
            tag: "DROP OWNED",
            ..FallbackContext::default()
        };
        assert!(drop.retires_login("DROP OWNED BY a", &[]));
        assert!(!drop.retires_login("DROP OWNED BY a", &[DropByName]));
        assert!(!drop.retires_login("DROP OWNED BY a, b", &[]));
    }

    #[test]
    fn drop_and_grant_tolerate_objects_missing_on_the_replica() {
        let drop = FallbackContext {
            tag: "DROP VIEW",
            names_drops: true,
            ..FallbackContext::default()
        };
        assert_eq!(all(drop, "42P01"), [DropByName]);
        assert_eq!(all(drop, "2BP01"), []);
        let grant = |has_owners| FallbackContext {
            tag: "GRANT",
            has_owners,
            ..FallbackContext::default()
        };
        assert_eq!(all(grant(false), "42704"), [Skip]);
        assert_eq!(all(grant(true), "42704"), []);
    }
}
