//! Error codes `PGC-U…`: PostgreSQL upgrades and switchovers.

use super::Explanation;

pub const ALL: &[&Explanation] = &[
    &UNKNOWN,
    &NOT_NOW,
    &LEFT_BEHIND,
    &MISSING,
    &DIFFERS,
    &CANNOT_FENCE,
    &TOO_SLOW,
    &GIVEN_UP,
    &POOLER,
    &LEFT_OVER,
    &NOT_FOLLOWED,
    &SAME_SERVER,
    &NO_RIGHT,
    &SCHEMA_DIFFERS,
    &NOT_COPIED,
];

pub const UNKNOWN: Explanation = Explanation {
    code: "PGC-U01",
    title: "the source has no upgrade",
    text: "An upgrade lasts from `upgrade start` to `upgrade finish`.",
    next: "begin one: pgcapture upgrade start SOURCE --to URL",
};

pub const NOT_NOW: Explanation = Explanation {
    code: "PGC-U02",
    title: "the upgrade is not where this can be done",
    text: "One switchover runs at a time. It needs the other database to follow, and waits for no first copy and \
           no dump of the source: their snapshots belong to one database.",
    next: "see where it stands: pgcapture upgrade status SOURCE; let copies and dumps end, or cancel them",
};

pub const LEFT_BEHIND: Explanation = Explanation {
    code: "PGC-U03",
    title: "data would stay behind",
    text: "The other database gets what the source captures. Tables outside its publication, rows and columns that \
           the publication filters, and large objects are not in the stream. Security labels need their provider \
           on the other server, and the options of user mappings a role that may read them.",
    next: "capture the tables (pgcapture source set SOURCE --tables '*.*'; --replica-identity-full for tables \
           without a key); or, as for large objects, move the data yourself and run `upgrade start` with --partial",
};

pub const MISSING: Explanation = Explanation {
    code: "PGC-U04",
    title: "the other server lacks something that the database uses",
    text: "Built-in types and the collations of the operating system come with a server, not with a schema.",
    next: "install it there (for a collation: its locale, then pg_import_system_collations), or change the columns \
           that use it",
};

pub const DIFFERS: Explanation = Explanation {
    code: "PGC-U05",
    title: "the two databases differ",
    text: "Nothing is lost by it, but the application may behave differently: texts sort in another order, a setting \
           is another one, an extension is newer.",
    next: "remove the difference before the cutover if you can, and test the application against the other database",
};

pub const CANNOT_FENCE: Explanation = Explanation {
    code: "PGC-U06",
    title: "a database cannot be fenced",
    text: "A switchover makes the database read only, guards its tables with triggers and ends its sessions. That \
           takes its owner's rights, and stops neither a subscription nor a prepared transaction.",
    next: "use a superuser, or a role that owns the database, is in pg_signal_backend and may set \
           session_replication_role; disable subscriptions and end prepared transactions",
};

pub const TOO_SLOW: Explanation = Explanation {
    code: "PGC-U07",
    title: "the switchover took too long and was given up",
    text: "The source is the database that it was, and takes writes again. The error names the step: PgBouncer pauses \
           once every transaction has ended, in session pooling every session; the replica must have every change; a \
           new slot waits for transactions that write to any database of its server.",
    next: "remove what held that step up and run it again, or allow more: --max-downtime",
};

pub const GIVEN_UP: Explanation = Explanation {
    code: "PGC-U08",
    title: "the switchover was given up",
    text: "It was cancelled, its node went away, or the tables changed under it. The source is the database that it \
           was, and takes writes again; nothing is lost.",
    next: "run it again. If the message names a locked table, first end the transaction that holds it: see pg_locks and \
           pg_prepared_xacts",
};

pub const POOLER: Explanation = Explanation {
    code: "PGC-U09",
    title: "PgBouncer does not lead where it should",
    text: "Its console can hold the queries of a pool, but only its file says where the pool leads. A switchover has \
           it read that file while it holds them.",
    next: "name a user of admin_users and the pool in --pgbouncer; write the other database into pgbouncer.ini \
           before the switchover, and leave the RELOAD to it",
};

pub const LEFT_OVER: Explanation = Explanation {
    code: "PGC-U10",
    title: "objects of an upgrade or a replica are left in a database",
    text: "A slot that is left keeps WAL. Triggers that are left cost each statement some microseconds. The other \
           objects are in schema pgcapture and do no harm.",
    next: "upgrade finish and source rm try again. By hand: DROP FUNCTION pgcapture.refuse_writes CASCADE; and in \
           the database that is not the source: SELECT pg_drop_replication_slot('SLOT');",
};

pub const NOT_FOLLOWED: Explanation = Explanation {
    code: "PGC-U11",
    title: "something does not follow the source",
    text: "Rows of unlogged tables, changes of the schema that nobody records, other replication slots, publications, \
           subscriptions, tablespaces and physical standbys belong to one server.",
    next: "recreate or refill these on the other side after the switchover. If DDL is not recorded, run \
           `pgcapture source ddl install SOURCE`, or leave the schema alone until the upgrade is finished",
};

pub const SAME_SERVER: Explanation = Explanation {
    code: "PGC-U12",
    title: "the new database is on the server of the source",
    text: "During a switchover both databases have the source's slot, and a server has each name of a slot once.",
    next: "name a database of another server in --to",
};

pub const NO_RIGHT: Explanation = Explanation {
    code: "PGC-U13",
    title: "the role may not take every step of a switchover",
    text: "In both databases a switchover creates triggers and a publication, sets sequences, refreshes materialized \
           views and creates objects in schema pgcapture. It moves DDL capture too, which needs event triggers.",
    next: "use a superuser on both servers, or grant what is named. If an administrator installed DDL capture, remove \
           it for the time of the upgrade (pgcapture source ddl remove SOURCE --print) and leave the schema alone",
};

pub const SCHEMA_DIFFERS: Explanation = Explanation {
    code: "PGC-U14",
    title: "the schemas of the two databases differ",
    text: "Some changes are not recorded as DDL, such as user mappings, event triggers and REINDEX, and the replica \
           can be changed by hand. The application would not find the same objects after the switchover.",
    next: "make the same change in the replica, after SET default_transaction_read_only = off, and run the command \
           again; or accept the differences with --accept-schema-differences",
};

pub const NOT_COPIED: Explanation = Explanation {
    code: "PGC-U15",
    title: "a role or a setting cannot be copied",
    text: "Roles and settings are copied in one transaction, so nothing was changed. Only a superuser may create \
           superusers and set some settings. The settings and grants of a database need the roles that they name.",
    next: "create what is named on the other server yourself, add --copy-roles, or use a superuser there",
};
