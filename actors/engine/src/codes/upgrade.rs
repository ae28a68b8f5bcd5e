//! Upgrades of PostgreSQL: the codes `PGC-U…`.

use super::Explanation;

/// Every code of the family.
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
];

/// None was started.
pub const UNKNOWN: Explanation = Explanation {
    code: "PGC-U01",
    title: "the source has no upgrade",
    text: "An upgrade lasts from `upgrade start` to `upgrade finish`.",
    next: "begin one: pgcapture upgrade start SOURCE --to URL",
};

/// It is at another step.
pub const NOT_NOW: Explanation = Explanation {
    code: "PGC-U02",
    title: "the upgrade is not where this can be done",
    text: "One switchover runs at a time. It needs the other database to follow, and waits for no first copy and \
           no dump of the source: their snapshots belong to one database.",
    next: "see where it stands: pgcapture upgrade status SOURCE; let copies and dumps end, or cancel them",
};

/// Data that the stream does not carry.
pub const LEFT_BEHIND: Explanation = Explanation {
    code: "PGC-U03",
    title: "data would stay behind",
    text: "The other database gets what the source captures. Tables outside its publication, rows and columns that \
           the publication filters, and large objects are not in the stream.",
    next: "capture the tables (pgcapture source set SOURCE --tables '*.*'; source show says what one lacks for \
           that); or move the rest yourself, and say so: upgrade start --partial",
};

/// The other server lacks something.
pub const MISSING: Explanation = Explanation {
    code: "PGC-U04",
    title: "the other server lacks something that the database uses",
    text: "Built-in types and the collations of the operating system come with a server, not with a schema.",
    next: "install it there (for a collation: its locale, then pg_import_system_collations), or change the columns \
           that use it",
};

/// It works, but differently.
pub const DIFFERS: Explanation = Explanation {
    code: "PGC-U05",
    title: "the two databases differ",
    text: "Nothing is lost by it, but the application may behave differently: texts sort in another order, a setting \
           is another one, an extension is newer.",
    next: "make it the same before the cutover, or try the application against the other database",
};

/// Writes cannot be stopped for certain.
pub const CANNOT_FENCE: Explanation = Explanation {
    code: "PGC-U06",
    title: "a database cannot be fenced",
    text: "A switchover makes the database read only, guards its tables with triggers and ends its sessions. That \
           takes its owner's rights, and stops neither a subscription nor a prepared transaction.",
    next: "use a superuser, or a role that owns the database, is in pg_signal_backend and may set \
           session_replication_role; disable subscriptions and end prepared transactions",
};

/// Writes would have been refused for too long.
pub const TOO_SLOW: Explanation = Explanation {
    code: "PGC-U07",
    title: "the switchover took too long and was given up",
    text: "The source is the database that it was, and takes writes again. The error names the step: PgBouncer pauses \
           once every transaction has ended, in session pooling every session; the replica must have every change; a \
           new slot waits for transactions that write to any database of its server.",
    next: "remove what held that step up and run it again, or allow more: --max-downtime",
};

/// It was cut off.
pub const GIVEN_UP: Explanation = Explanation {
    code: "PGC-U08",
    title: "the switchover was given up",
    text: "It was cancelled, its node went away, or the tables changed under it. The source is the database that it \
           was, and takes writes again; nothing is lost.",
    next: "run it again",
};

/// PgBouncer is not as it must be.
pub const POOLER: Explanation = Explanation {
    code: "PGC-U09",
    title: "PgBouncer does not lead where it should",
    text: "Its console can hold the queries of a pool, but only its file says where the pool leads. A switchover has \
           it read that file while it holds them.",
    next: "name a user of admin_users and the pool in --pgbouncer; write the other database into pgbouncer.ini \
           before the switchover, and leave the RELOAD to it",
};

/// Something could not be tidied up.
pub const LEFT_OVER: Explanation = Explanation {
    code: "PGC-U10",
    title: "something of the upgrade is left in a database",
    text: "The source takes writes. A slot that is left keeps WAL; triggers that are left cost each statement some \
           microseconds.",
    next: "upgrade finish tries again. By hand, in the source: DROP FUNCTION pgcapture.refuse_writes CASCADE; in the \
           other database: SELECT pg_drop_replication_slot('SLOT');",
};

/// Something does not come along.
pub const NOT_FOLLOWED: Explanation = Explanation {
    code: "PGC-U11",
    title: "something does not follow the source",
    text: "Rows of unlogged tables, changes of the schema that nobody records, other replication slots and physical \
           standbys belong to one server.",
    next: "make it again on the other side after the switchover; record DDL (pgcapture source ddl install SOURCE) \
           or leave the schema alone until the upgrade is finished",
};

/// Not another server.
pub const SAME_SERVER: Explanation = Explanation {
    code: "PGC-U12",
    title: "the new database is on the server of the source",
    text: "During a switchover both databases have the source's slot, and a server has each name of a slot once.",
    next: "name a database of another server in --to",
};
