//! Upgrade preflight checks: finds what would break or behave differently if another database
//! replaced the source.
//!
//! The checks compare two inventories. The initial copy and capture check their own requirements.
//! The steps of a switchover are part of the cluster state; see [`crate::cluster::Upgrade`].

use std::collections::BTreeMap;

use super::stand_ins;
use crate::{
    codes::{ErrorCode, source::TABLES_MISSING, upgrade as codes},
    excerpt::short_list,
};

/// Maximum names listed in one message. The rest are only counted.
const NAMES_MAX: usize = 10;

/// A category of inventory items.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    /// Tables that are not in the publication.
    Uncaptured,
    /// Tables of which only some rows, columns or operations are published.
    Filtered,
    /// Owners of large objects.
    LargeObjects,
    Unlogged,
    /// Unlogged partitions of captured tables, which would differ at the cutover.
    UnloggedPartitions,
    /// Columns that store OIDs, such as `regclass`.
    OidColumns,
    /// Columns that store 64-bit transaction IDs or snapshots, and routines that read the current ones. The value is
    /// `column` or `routine`.
    TransactionIds,
    /// Columns that store 32-bit transaction IDs, which have no epoch.
    ShortTransactionIds,
    /// Columns that store WAL positions, and routines that read the current one. The value is `column` or `routine`.
    WalPositions,
    /// The server's next `transaction` ID and its `wal` position, as decimal numbers.
    Counters,
    /// Stored generated columns that use text search or a function which is not built in. Both may
    /// have changed.
    Recomputed,
    /// Changes to the system's schemas and to members of extensions, which `pg_dump` omits.
    CatalogChanges,
    /// Enabled event triggers for `login`.
    LoginTriggers,
    /// Roles with `CREATEROLE`.
    RoleManagers,
    /// Login roles that can alter the application's tables, except superusers and pgcapture's own.
    Authors,
    /// Roles that pgcapture's role cannot act as.
    UnassumableRoles,
    /// Logical slots other than the source's.
    OtherSlots,
    /// Privileges that the role lacks for fencing writes, and writers that would bypass the fence.
    Unfenceable,
    /// Built-in types, collations, view columns and settings that the schema uses.
    Used,
    /// Built-in types, collations, view columns and settings that the server provides.
    Offered,
    /// Installed extensions, with their versions.
    Extensions,
    /// Extensions available on the server, with the version that the database has or would install.
    OfferedExtensions,
    /// Collation and character classification settings.
    Locale,
    /// The database's encoding, as the name of the only item.
    Encoding,
    /// Database-level settings and privileges, which are not part of any schema. The value is a
    /// hash.
    Settings,
    Sequences,
    /// The server's roles with their memberships and settings. The value is a hash.
    Roles,
    /// Roles with a hash of their stored password, if the password is readable.
    Passwords,
    /// Roles that can log in, if their passwords are not readable.
    HiddenPasswords,
    /// Server settings that affect query results or cancel statements.
    ServerSettings,
    /// The other defaults for sessions, such as `work_mem`, that the server's configuration sets.
    ConfiguredTuning,
    /// The other defaults for sessions that have PostgreSQL's built-in value.
    DefaultTuning,
    /// User mappings whose options the role may not read.
    HiddenMappings,
    /// Subscriptions, and publications other than the source's.
    OtherReplication,
    /// Publications for all tables that another slot may be reading. They also send pgcapture's tables.
    ExposedPublications,
    /// The setting that makes the database read-only, if it is set.
    ReadOnly,
    /// Privileges that a switchover needs and the role lacks.
    MissingPrivileges,
    /// A message, present only if a setting makes the login act as another role.
    AssumedRole,
    /// Published tables whose replica identity has a generated column.
    GeneratedIdentities,
    /// The server's `major` version.
    Version,
}

/// The inventory of a database: named items with a value each, grouped by topic.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Inventory(BTreeMap<(Topic, String), String>);

impl Inventory {
    pub fn add(&mut self, topic: Topic, name: &str, value: &str) {
        self.0.insert((topic, name.to_owned()), value.to_owned());
    }

    pub fn remove(&mut self, topic: Topic, name: &str) {
        self.0.remove(&(topic, name.to_owned()));
    }

    fn has_major(&self, oldest: u32) -> bool {
        let major = self.get(Topic::Version, "major");
        major.and_then(|it| it.parse::<u32>().ok()) >= Some(oldest)
    }

    fn of(&self, topic: Topic) -> impl Iterator<Item = (&str, &str)> {
        let things = self.0.iter().filter(move |((of, _), _)| *of == topic);
        things.map(|((_, name), value)| (name.as_str(), value.as_str()))
    }

    #[must_use]
    pub fn names(&self, topic: Topic) -> Vec<String> {
        self.of(topic).map(|(name, _)| name.to_owned()).collect()
    }

    fn names_not_in(&self, other: &Self, topic: Topic) -> Vec<String> {
        let mut names = self.names(topic);
        names.retain(|name| other.get(topic, name).is_none());
        names
    }

    fn get(&self, topic: Topic, name: &str) -> Option<&str> {
        self.0.get(&(topic, name.to_owned())).map(String::as_str)
    }

    /// Returns the names under this inventory's topic `ours` that are missing or different under
    /// `other`'s topic `theirs`.
    fn lacking(&self, ours: Topic, other: &Self, theirs: Topic) -> Vec<String> {
        let lacking = self
            .of(ours)
            .filter(|(name, value)| other.get(theirs, name) != Some(value));
        lacking.map(|(name, _)| name.to_owned()).collect()
    }

    /// Describes the items under this inventory's topic `ours` that have a different value under
    /// `other`'s topic `theirs`.
    fn changing(&self, ours: Topic, other: &Self, theirs: Topic) -> Vec<String> {
        let changing = self.of(ours).filter_map(|(name, value)| {
            let then = other.get(theirs, name).filter(|then| *then != value)?;
            Some(format!("{name} from {value} to {then}"))
        });
        changing.collect()
    }

    /// Omits a setting that neither server configures, because its new built-in value is part of the new major version.
    fn changing_tuning(&self, other: &Self) -> Vec<String> {
        let (configured, default) = (Topic::ConfiguredTuning, Topic::DefaultTuning);
        let pairs = [
            (configured, configured),
            (configured, default),
            (default, configured),
        ];
        let mut names = pairs
            .map(|(ours, theirs)| self.changing(ours, other, theirs))
            .concat();
        names.sort();
        names
    }

    /// Omits the stand-ins of other logical replicas on this server, and their memberships.
    fn roles_not_in(&self, other: &Self) -> Vec<String> {
        let mut names = self.names_not_in(other, Topic::Roles);
        names.retain(|name| !name.split([' ', '"']).any(stand_ins::is_own_role));
        names
    }

    fn differing_passwords(&self, other: &Self) -> Vec<String> {
        let roles = self.of(Topic::Passwords).filter_map(|(role, hash)| {
            let differs = other.get(Topic::Passwords, role)? != hash;
            differs.then(|| role.to_owned())
        });
        roles.collect()
    }

    fn missing_privileges(&self) -> Vec<String> {
        let names = self.names(Topic::MissingPrivileges);
        match names.is_empty() {
            true => names,
            false => [self.names(Topic::AssumedRole), names].concat(),
        }
    }

    /// Returns the authors whose DDL cannot be replayed in one of the two databases.
    fn unassumable_authors(&self, other: &Self) -> Vec<String> {
        let mut names = self.names(Topic::Authors);
        names.retain(|name| {
            [self, other]
                .iter()
                .any(|it| it.get(Topic::UnassumableRoles, name).is_some())
        });
        names
    }

    fn lossy_encodings(&self) -> Vec<String> {
        let mut names = self.names(Topic::Encoding);
        names.retain(|it| !LOSSLESS_ENCODINGS.contains(&it.as_str()));
        names
    }

    /// Returns this database's encoding if `other` can store characters that it cannot.
    fn narrower_encodings(&self, other: &Self) -> Vec<String> {
        let mut names = self.names_not_in(other, Topic::Encoding);
        names.retain(|it| it != "UTF8" && it != "SQL_ASCII");
        names
    }

    /// Returns the setting that makes this server read-only, unless `other` has it too.
    fn read_only_defaults(&self, other: &Self) -> Vec<String> {
        let name = "default_transaction_read_only";
        let is_on = |it: &Self| it.get(Topic::ServerSettings, name) == Some("on");
        Vec::from_iter((is_on(self) && !is_on(other)).then(|| name.to_owned()))
    }

    /// Counts the items of a topic.
    #[must_use]
    pub fn count(&self, topic: Topic) -> usize {
        self.of(topic).count()
    }
}

/// The encodings in which every valid text is known to survive the transfer.
const LOSSLESS_ENCODINGS: [&str; 5] = ["UTF8", "SQL_ASCII", "LATIN1", "LATIN2", "LATIN9"];

/// An error that blocks a switchover, or a warning about one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Obstacle {
    pub error_code: &'static ErrorCode,
    /// Describes the finding and names the affected objects.
    pub text: String,
    /// Whether the finding must be fixed before a switchover.
    pub is_error: bool,
    /// Replaces the advice of the error code.
    pub next: Option<String>,
}

/// A counter that belongs to a server, and whose values an application can store in its rows.
struct Counter {
    /// The item of [`Topic::Counters`].
    name: &'static str,
    dependents: Topic,
    values: &'static str,
    /// The suggested value is a multiple of this step, so that the advice rarely changes.
    step: u64,
    /// Returns the option of `pg_resetwal` that sets the counter to a number of steps.
    reset_option: fn(u64) -> String,
}

const COUNTERS: [Counter; 2] = [
    Counter {
        name: "transaction",
        dependents: Topic::TransactionIds,
        values: "transaction IDs",
        step: 1 << 32,
        reset_option: |epoch| format!("-e {epoch}"),
    },
    Counter {
        name: "wal",
        dependents: Topic::WalPositions,
        values: "WAL positions",
        step: 1 << 40,
        // A WAL file's name has the timeline, the position divided by 2^32, and a segment number. `pg_resetwal` keeps
        // the server's timeline if that is higher.
        reset_option: |steps| format!("-l 00000001{:08X}00000000", steps << 8),
    },
];

impl Counter {
    /// Warns of the objects that depend on this counter, even if the other server is ahead, because the opposite
    /// switchover then has the problem.
    fn obstacle(&self, source: &Inventory, other: &Inventory) -> Option<Obstacle> {
        let mut dependents = Vec::from_iter(source.of(self.dependents));
        // Raising the epoch does not help an xid column, whatever its default. It has its own warning.
        dependents.retain(|(name, _)| source.get(Topic::ShortTransactionIds, name).is_none());
        // Columns come first, because a long list is truncated.
        dependents.sort_by_key(|(_, kind)| *kind);
        let names = Vec::from_iter(dependents.iter().map(|(name, _)| (*name).to_owned()));
        if names.is_empty() {
            return None;
        }
        let read = |it: &Inventory| it.get(Topic::Counters, self.name)?.parse::<u64>().ok();
        let (ours, theirs) = (read(source)?, read(other)?);
        // The advice is still shown after the switchover, when the other server has become the source.
        let raise = format!(
            "if the application compares or sorts these values, stop the other server and run `pg_resetwal {} DATADIR` \
             there, but only before the switchover: on a source, it destroys the slot",
            (self.reset_option)(ours / self.step + 2)
        );
        // The source keeps counting until the switchover, so a small lead is not enough.
        let (state, advice) = match theirs.checked_sub(ours) {
            None => (
                "is behind, so new values will be lower than stored ones and readers can miss rows",
                raise.as_str(),
            ),
            Some(lead) if lead < self.step / 4 => (
                "is only slightly ahead, so the source can overtake it and readers can then miss rows",
                raise.as_str(),
            ),
            Some(_) => (
                "is ahead, so new values will be higher than stored ones",
                "the opposite switchover will find a counter that is behind, so raise that counter after this switchover",
            ),
        };
        Some(Obstacle {
            error_code: &codes::DIFFERS,
            text: format!(
                "columns and routines that use {}; the other server's counter {state}: {}",
                self.values,
                listed(&names)
            ),
            is_error: false,
            next: Some(format!(
                "{advice}; first read \"Stored transaction IDs and WAL positions\" in docs/upgrades.md"
            )),
        })
    }
}

fn short_transaction_ids(source: &Inventory) -> Option<Obstacle> {
    let names = source.names(Topic::ShortTransactionIds);
    (!names.is_empty()).then(|| Obstacle {
        error_code: &codes::DIFFERS,
        text: format!(
            "columns that store 32-bit transaction IDs (xid), which identify different transactions on the other server: {}",
            listed(&names)
        ),
        is_error: false,
        next: Some(
            "make sure that the application does not compare the stored values with transaction IDs of the other \
             server; raising that server's epoch does not help, because an xid has no epoch"
                .to_owned(),
        ),
    })
}

/// Compares the source with the database that would replace it. With `is_partial`, data that would
/// not be migrated is a warning instead of an error.
#[must_use]
pub fn obstacles(source: &Inventory, other: &Inventory, is_partial: bool) -> Vec<Obstacle> {
    let lacking = |ours, theirs| source.lacking(ours, other, theirs);
    let changing = |ours, theirs| source.changing(ours, other, theirs);
    let affected_by = |major, topic| match other.has_major(major) && !source.has_major(major) {
        true => source.names(topic),
        false => Vec::new(),
    };
    let rights = (&codes::NO_PRIVILEGE, true);
    let left = (&codes::LEFT_BEHIND, !is_partial);
    let (fence, missing) = ((&codes::CANNOT_FENCE, true), (&codes::MISSING, true));
    let (differs, stays) = ((&codes::DIFFERS, false), (&codes::NOT_REPLICATED, false));
    #[rustfmt::skip]
    let rules = [
        (left, "tables that are not captured", source.names(Topic::Uncaptured)),
        (left, "tables that are only partially captured", source.names(Topic::Filtered)),
        (left, "large objects owned by these roles", source.names(Topic::LargeObjects)),
        (left, "options of user mappings that the source's role may not read", source.names(Topic::HiddenMappings)),
        (rights, "privileges that the role lacks in the source", source.missing_privileges()),
        (rights, "privileges that the role lacks in the other database", other.missing_privileges()),
        (fence, "the source is already read-only", source.names(Topic::ReadOnly)),
        (fence, "in the source", source.names(Topic::Unfenceable)),
        (fence, "in the other database", other.names(Topic::Unfenceable)),
        (fence, "the other server would stay read-only; turn this setting off there", other.read_only_defaults(source)),
        (missing, "missing on the other server", lacking(Topic::Used, Topic::Offered)),
        (differs, "extensions that will change", changing(Topic::Extensions, Topic::OfferedExtensions)),
        (differs, "the locale will change", changing(Topic::Locale, Topic::Locale)),
        (differs, "text is transferred as UTF8, so bytes without a unique Unicode character cannot be copied from \
                   this encoding", source.lossy_encodings()),
        (differs, "after a cutover, replication back halts at any character that the old encoding lacks", source.narrower_encodings(other)),
        (differs, "missing or different in the other database (see --copy-settings)", lacking(Topic::Settings, Topic::Settings)),
        (differs, "missing or different on the other server (--copy-roles adds only what is missing; if a role was renamed, \
                   rename it there too, instead of copying it)", lacking(Topic::Roles, Topic::Roles)),
        (differs, "only in the other database", other.names_not_in(source, Topic::Settings)),
        (differs, "only on the other server", other.roles_not_in(source)),
        (differs, "roles whose stored passwords differ", source.differing_passwords(other)),
        (differs, "roles whose passwords only a superuser can copy or compare; unless you have set them, they have no \
                   password on the other server", source.names(Topic::HiddenPasswords)),
        (differs, "server settings that will change", changing(Topic::ServerSettings, Topic::ServerSettings)),
        (differs, "other defaults for sessions that will change", source.changing_tuning(other)),
        (differs, "the stream will include stored generated columns, because PostgreSQL 18 requires them for \
                   updates", affected_by(18, Topic::GeneratedIdentities)),
        (differs, "roles with CREATEROLE, which from PostgreSQL 16 on need the ADMIN OPTION of each role that they \
                   manage", affected_by(16, Topic::RoleManagers)),
        (differs, "roles whose DDL would halt the replication, unless you grant them to pgcapture's role on both servers",
            source.unassumable_authors(other)),
        (differs, "columns that store OIDs, which differ in the other database", source.names(Topic::OidColumns)),
        (differs, "login triggers; disable those that write until the upgrade is finished, or logins to the read-only database fail",
            source.names(Topic::LoginTriggers)),
        (differs, "generated columns that are computed again, with the current version of their functions", source.names(Topic::Recomputed)),
        ((&TABLES_MISSING, true), "unlogged partitions of captured tables; make them logged or exclude them",
            source.names(Topic::UnloggedPartitions)),
        (stays, "unlogged tables, whose rows are not copied", source.names(Topic::Unlogged)),
        (stays, "changes to objects of PostgreSQL or of extensions, which you must repeat in the other database",
            lacking(Topic::CatalogChanges, Topic::CatalogChanges)),
        (stays, "PostgreSQL subscribers of these publications stop unless they have pgcapture's tables; prepare them \
                 first, as docs/upgrades.md shows", source.names(Topic::ExposedPublications)),
        (stays, "other logical slots, which are not copied", source.names(Topic::OtherSlots)),
        (stays, "other publications and subscriptions, which are not copied", lacking(Topic::OtherReplication, Topic::OtherReplication)),
    ];
    let broken = rules.into_iter().filter(|(_, _, names)| !names.is_empty());
    let obstacles = broken.map(|((error_code, is_error), what, names)| Obstacle {
        error_code,
        text: format!("{what}: {}", listed(&names)),
        is_error,
        next: None,
    });
    let counters = COUNTERS.iter().filter_map(|it| it.obstacle(source, other));
    obstacles
        .chain(short_transaction_ids(source))
        .chain(counters)
        .collect()
}

/// Lists the first few names and counts the rest.
#[must_use]
pub fn listed(names: &[String]) -> String {
    short_list(names, NAMES_MAX, ", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn findings(source: &Inventory, other: &Inventory, is_partial: bool) -> Vec<(bool, String)> {
        let found = obstacles(source, other, is_partial).into_iter();
        found.map(|it| (it.is_error, it.text)).collect()
    }

    #[test]
    fn uncaptured_tables_are_an_error_unless_explicitly_allowed() {
        let (mut source, other) = (Inventory::default(), Inventory::default());
        for name in 'a'..='l' {
            source.add(Topic::Uncaptured, &name.to_string(), "");
        }
        let text = "tables that are not captured: a, b, c, d, e, f, g, h, i, j and 2 more";
        assert_eq!(findings(&source, &other, false), [(true, text.to_owned())]);
        assert_eq!(findings(&source, &other, true), [(false, text.to_owned())]);
    }

    #[test]
    fn a_new_rule_is_reported_only_when_the_upgrade_passes_its_version() {
        let server = |major| {
            let mut inventory = Inventory::default();
            inventory.add(Topic::Version, "major", major);
            inventory.add(Topic::GeneratedIdentities, "posts", "");
            inventory.add(Topic::RoleManagers, "admin", "");
            inventory
        };
        let count = |from, to| findings(&server(from), &server(to), false).len();
        assert_eq!(
            [
                count("15", "18"),
                count("15", "17"),
                count("16", "17"),
                count("17", "18"),
                count("18", "19")
            ],
            [2, 1, 0, 1, 0]
        );
    }

    #[test]
    fn stored_counter_values_are_a_warning_that_compares_the_servers() {
        let (ids, wal) = (
            ("transaction", Topic::TransactionIds),
            ("wal", Topic::WalPositions),
        );
        #[rustfmt::skip]
        let cases = [
            (ids, 900_u64, 800_u64, "is behind", "-e 2 "),
            (ids, (4 << 32) - 1, 4 << 32, "only slightly ahead", "-e 5 "),
            (ids, (4 << 32) - 1, 5 << 32, "is ahead", "opposite"),
            (wal, 1 << 40, 1 << 30, "is behind", "-l 000000010000030000000000 "),
            (wal, 1 << 30, 2 << 40, "is ahead", "opposite"),
        ];
        for ((counter, topic), ours, theirs, state, advice) in cases {
            let (mut source, mut other) = (Inventory::default(), Inventory::default());
            source.add(Topic::Counters, counter, &ours.to_string());
            other.add(Topic::Counters, counter, &theirs.to_string());
            assert_eq!(obstacles(&source, &other, false), []);
            source.add(topic, "routine shop.append()", "routine");
            source.add(topic, "shop.outbox.at", "column");
            let found = obstacles(&source, &other, false).remove(0);
            assert!(!found.is_error && found.text.contains(state), "{found:?}");
            let names = ": shop.outbox.at, routine shop.append()";
            assert!(found.text.ends_with(names), "{found:?}");
            assert!(found.next.is_some_and(|it| it.contains(advice)), "{advice}");
        }
    }

    #[test]
    fn an_xid_column_has_its_own_advice() {
        let mut source = Inventory::default();
        source.add(Topic::ShortTransactionIds, "shop.outbox.at", "");
        let found = obstacles(&source, &Inventory::default(), false).remove(0);
        assert!(found.next.is_some_and(|it| it.contains("has no epoch")));
    }

    #[test]
    fn a_lossy_encoding_and_a_changing_one_are_warnings() {
        let database = |encoding| {
            let mut inventory = Inventory::default();
            inventory.add(Topic::Encoding, encoding, "");
            inventory
        };
        for (from, to, count) in [
            ("LATIN1", "LATIN1", 0),
            ("LATIN1", "UTF8", 1),
            ("UTF8", "LATIN1", 0),
            ("SQL_ASCII", "UTF8", 0),
            ("EUC_JP", "EUC_JP", 1),
            ("WIN1252", "UTF8", 2),
        ] {
            let found = findings(&database(from), &database(to), false);
            assert_eq!(found.len(), count, "{from} {to}");
            assert!(
                found
                    .iter()
                    .all(|(is_error, text)| !is_error && text.ends_with(from))
            );
        }
    }

    #[test]
    fn missing_objects_are_errors_and_differences_are_warnings() {
        let (mut source, mut other) = (Inventory::default(), Inventory::default());
        source.add(Topic::Used, "type text", "");
        source.add(Topic::Used, "collation de_DE", "");
        source.add(Topic::Extensions, "citext", "1.6");
        source.add(Topic::Extensions, "plpgsql", "1.0");
        other.add(Topic::Offered, "type text", "");
        other.add(Topic::OfferedExtensions, "citext", "1.8");
        other.add(Topic::OfferedExtensions, "plpgsql", "1.0");
        let expected = [
            (
                true,
                "missing on the other server: collation de_DE".to_owned(),
            ),
            (
                false,
                "extensions that will change: citext from 1.6 to 1.8".to_owned(),
            ),
        ];
        assert_eq!(findings(&source, &other, true), expected);
    }
}
