//! Error codes `PGC-U…`: PostgreSQL upgrades and switchovers.

use super::ErrorCode;

pub const ALL: &[&ErrorCode] = &[
    &UNKNOWN,
    &WRONG_STATE,
    &LEFT_BEHIND,
    &MISSING,
    &DIFFERS,
    &CANNOT_FENCE,
    &TOO_SLOW,
    &ABORTED,
    &POOLER,
    &LEFT_OVER,
    &NOT_REPLICATED,
    &SAME_SERVER,
    &NO_PRIVILEGE,
    &SCHEMA_DIFFERS,
    &NOT_COPIED,
    &TRIAL_INCOMPLETE,
    &NOT_FENCED,
    &WRITES_BLOCKED,
];

pub const UNKNOWN: ErrorCode = ErrorCode {
    code: "PGC-U01",
    title: "the source has no upgrade in progress",
    text: "An upgrade is in progress from `upgrade start` until `upgrade finish`.",
    next: "start an upgrade: pgcapture upgrade start SOURCE --to URL",
};

pub const WRONG_STATE: ErrorCode = ErrorCode {
    code: "PGC-U02",
    title: "the upgrade's current state does not allow this operation",
    text: "Only one switchover runs at a time. It requires that the other database is following the source \
           and that no initial copy or dump of the source is in progress, because their snapshots belong \
           to one database.",
    next: "check the upgrade's state: pgcapture upgrade status SOURCE; if the message names an initial copy \
           or a dump, wait for it or cancel it; for a sink's dump, use pgcapture sink resync NAME --cancel",
};

pub const LEFT_BEHIND: ErrorCode = ErrorCode {
    code: "PGC-U03",
    title: "some data would not be copied to the other database",
    text: "The other database receives only the data that the source captures. The stream does not contain \
           tables outside the publication, rows and columns that the publication filters out, or large \
           objects. Security labels require their provider on the other server. The options of user \
           mappings require a role with the privileges to read them.",
    next: "capture the tables (pgcapture source set SOURCE --tables '*.*' --exclude ''). For tables without a key, run \
           `upgrade start` with --replica-identity-full. Otherwise, and for large objects, copy the data \
           yourself and run `upgrade start` with --partial. After a cutover, back up the old database before \
           you capture more, which can replace its data",
};

pub const MISSING: ErrorCode = ErrorCode {
    code: "PGC-U04",
    title: "the other server lacks a type or collation that the database uses",
    text: "Built-in types and operating system collations are provided by the server, so they are not copied \
           with the schema. The same holds for the routines of an extension, which can differ between its \
           versions.",
    next: "install the missing item on the other server (for a collation: install its locale, then run \
           pg_import_system_collations), or change the objects that use it",
};

pub const DIFFERS: ErrorCode = ErrorCode {
    code: "PGC-U05",
    title: "the two databases differ",
    text: "No data is lost, but the application may behave differently. For example, text may sort in a \
           different order, a setting may have a different value, or an extension may be newer.",
    next: "remove the difference before the cutover if you can, and test the application against the other database",
};

pub const CANNOT_FENCE: ErrorCode = ErrorCode {
    code: "PGC-U06",
    title: "a database cannot be fenced",
    text: "A switchover fences the database: it makes the database read-only, blocks writes to its tables \
           with triggers and terminates its sessions. This requires the database owner's privileges. \
           Fencing does not stop a PostgreSQL subscription or a prepared transaction.",
    next: "use a superuser, or a role that owns the database, is a member of pg_signal_backend and may set \
           session_replication_role (which PostgreSQL 14 cannot grant); disable subscriptions, reset the role settings that the message names, \
           and commit or roll back prepared transactions",
};

pub const TOO_SLOW: ErrorCode = ErrorCode {
    code: "PGC-U07",
    title: "the switchover timed out and was aborted",
    text: "The source still uses the original database, which accepts writes again. The error names the step \
           that timed out. Pausing PgBouncer waits for every transaction to end, or for every session with \
           session pooling. The replica must apply every change. Creating a slot waits for transactions \
           that write to any database on its server.",
    next: "fix the cause of the delay in that step and retry the switchover, or increase --max-downtime",
};

pub const ABORTED: ErrorCode = ErrorCode {
    code: "PGC-U08",
    title: "the switchover was aborted",
    text: "The switchover was cancelled, its node went down, or the tables changed while it was running. The \
           source still uses the original database, which accepts writes again; nothing is lost.",
    next: "retry the switchover. If the message names a locked table, first end the transaction that holds \
           the lock: see pg_locks and pg_prepared_xacts",
};

pub const POOLER: ErrorCode = ErrorCode {
    code: "PGC-U09",
    title: "PgBouncer does not route to the expected database",
    text: "PgBouncer's admin console can pause a pool's queries, but only its configuration file sets the \
           pool's target database. A switchover makes PgBouncer reload that file while the queries are \
           paused.",
    next: "specify the pool and a user listed in admin_users in --pgbouncer; set the other database in \
           pgbouncer.ini before the switchover, and let the switchover run the RELOAD",
};

pub const LEFT_OVER: ErrorCode = ErrorCode {
    code: "PGC-U10",
    title: "objects created for an upgrade or a replica remain in a database",
    text: "A leftover slot retains WAL. Leftover triggers add a few microseconds to each statement. The \
           other objects are in schema pgcapture and are harmless.",
    next: "while the upgrade exists, upgrade finish retries the cleanup; afterwards, source rm retries it in the source. \
           For the other database, follow \"Clean up by hand\" in docs/upgrades.md once the upgrade has ended. \
           You can drop a slot there at once: SELECT pg_drop_replication_slot('SLOT');",
};

pub const NOT_REPLICATED: ErrorCode = ErrorCode {
    code: "PGC-U11",
    title: "some objects or changes are not replicated to the other database",
    text: "The following stay on their own server: rows of unlogged tables, schema changes made without DDL \
           capture, other replication slots, publications, subscriptions, tablespaces, physical \
           standbys, and changes to objects of PostgreSQL or of extensions.",
    next: "recreate or reload any named objects in the other database",
};

pub const SAME_SERVER: ErrorCode = ErrorCode {
    code: "PGC-U12",
    title: "the new database is on the same server as the source",
    text: "During a switchover, both databases have a slot with the name of the source's slot. Slot names \
           must be unique within a server.",
    next: "specify a database on a different server in --to",
};

pub const NO_PRIVILEGE: ErrorCode = ErrorCode {
    code: "PGC-U13",
    title: "the role lacks privileges that a switchover requires",
    text: "In both databases, a switchover creates triggers and a publication, sets sequences, refreshes \
           materialized views and creates objects in schema pgcapture. It also moves DDL capture, which \
           requires event triggers.",
    next: "use a superuser on both servers, or grant the listed privileges. If an administrator installed \
           DDL capture, remove it for the duration of the upgrade (pgcapture source ddl remove SOURCE \
           --print) and do not change the schema",
};

pub const SCHEMA_DIFFERS: ErrorCode = ErrorCode {
    code: "PGC-U14",
    title: "the schemas of the two databases differ",
    text: "DDL capture does not record some changes, such as user mappings, event triggers and REINDEX. The \
           replica may also have been changed manually. After the switchover, the application would not \
           find the same objects.",
    next: "make the same change in the replica, after SET default_transaction_read_only = off, and run the command \
           again; or accept the differences with --accept-schema-differences",
};

pub const NOT_COPIED: ErrorCode = ErrorCode {
    code: "PGC-U15",
    title: "a role or a setting cannot be copied",
    text: "Roles and settings are copied in one transaction, so nothing was changed. Only a superuser may \
           create superusers or change certain settings. A database's settings and grants require the \
           roles that they refer to.",
    next: "create the named role or setting on the other server manually, or use a superuser on that server. A \
           provider's superuser can be created as an ordinary role. If a setting lacks its role, add --copy-roles",
};

pub const TRIAL_INCOMPLETE: ErrorCode = ErrorCode {
    code: "PGC-U16",
    title: "the trial restore of the schema did not finish",
    text: "upgrade plan restores the schema in the new database and rolls it back. The trial is limited to half of \
           --timeout. A lock, a concurrent migration or a lack of resources can also end it. upgrade start may \
           then fail on an object that was not tried.",
    next: "remove the reported cause or pass a longer --timeout, then run the command again",
};

pub const NOT_FENCED: ErrorCode = ErrorCode {
    code: "PGC-U17",
    title: "the read-only database of an upgrade is not fully fenced",
    text: "Its fence was removed or cannot be checked, or a subscription or a role's setting bypasses it. Writes to that database never \
           reach the source, and a repair deletes them. Replication continues meanwhile.",
    next: "remove the cause that the message names, then verify the replica and save any rows that only it has. To restore \
           a removed fence, terminate that database's sessions after this statement: \
           ALTER DATABASE NAME SET default_transaction_read_only = on;",
};

pub const WRITES_BLOCKED: ErrorCode = ErrorCode {
    code: "PGC-U18",
    title: "a switchover is still blocking writes",
    text: "A switchover fenced the source more than 15 seconds ago, and neither database accepts writes yet. If the node \
           fails to lift the fence, the source moves to another node.",
    next: "see the reason with `pgcapture upgrade status NAME`, and make the source's database reachable",
};
