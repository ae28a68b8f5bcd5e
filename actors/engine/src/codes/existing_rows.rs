//! Error codes `PGC-E20` to `PGC-E40`: reading rows from a dump source.

use super::Explanation;

pub const ALL: &[&Explanation] = &[
    &REPLICA_UNREACHABLE,
    &NOT_A_STANDBY,
    &OTHER_SYSTEM,
    &REPLICA_BEHIND,
    &TABLE_REWRITTEN,
    &TABLE_MISSING,
    &TABLE_CHANGED,
    &NOT_PUBLISHED,
    &NO_SELECT,
    &ROW_SECURITY,
    &READ_CANCELLED,
    &REPLICA_LOST,
    &SNAPSHOT_WAITS,
    &NO_SNAPSHOT_SLOT,
    &ROW_UNREADABLE,
    &LOGICAL_REPLICA,
    &READ_REFUSED,
    &NO_HEAP,
    &NOT_IN_WAL,
    &REPLICA_TOO_OLD,
    &EXTERNAL_FAILED,
];

pub const REPLICA_UNREACHABLE: Explanation = Explanation {
    code: "PGC-E20",
    title: "the replica cannot be reached",
    text: "No connection or no login. Its ranges wait, or go to another replica of the source; \
           changes flow on.",
    next: "check that the replica runs, its URL and pg_hba.conf; reading goes on by itself",
};

pub const NOT_A_STANDBY: Explanation = Explanation {
    code: "PGC-E21",
    title: "the replica is not a standby, or was promoted",
    text: "A standby replays the source's WAL, and the place up to which it has replayed is the \
           position of its rows. A server that is not in recovery has no such place: a promoted \
           one goes its own way from there on. Nothing is read from it.",
    next: "remove the replica and add a standby of the server that is the source now",
};

pub const OTHER_SYSTEM: Explanation = Explanation {
    code: "PGC-E22",
    title: "the replica belongs to another source",
    text: "Its system identifier is not that of the source: it was made from another server, or \
           one of the two was made anew. Or it is a standby that went on, after a failover, on the \
           timeline that the source has left. Rows from there would be strangers in the stream.",
    next: "correct the URL of the replica, or make the standby follow the source's \
           primary, anew with pg_basebackup or pg_rewind if it must be",
};

pub const REPLICA_BEHIND: Explanation = Explanation {
    code: "PGC-E23",
    title: "the replica is behind",
    text: "It has not yet replayed what the consumer has already got. Older rows would overwrite \
           newer ones, so the range waits.",
    next: "nothing, if it catches up; else look for a paused replay (pg_wal_replay_resume) or a \
           long query that holds it up (max_standby_streaming_delay)",
};

pub const TABLE_REWRITTEN: Explanation = Explanation {
    code: "PGC-E24",
    title: "the table was rewritten since the dump was planned",
    text: "VACUUM FULL, CLUSTER, TRUNCATE or an ALTER TABLE gave the table a new file, in which \
           page numbers mean other rows. The table is planned anew.",
    next: "nothing: it is planned anew by itself",
};

pub const TABLE_MISSING: Explanation = Explanation {
    code: "PGC-E25",
    title: "there is no such table",
    text: "It does not exist on the replica, or was dropped while the dump ran.",
    next: "correct the name; if the table was dropped on purpose, cancel the dump",
};

pub const TABLE_CHANGED: Explanation = Explanation {
    code: "PGC-E26",
    title: "the table is another one than when the dump was planned",
    text: "It was renamed, moved to another schema, attached to or detached from a partitioned \
           table, dropped and made again, or columns changed in the very moment. The table is \
           planned anew.",
    next: "nothing, if it has another name by purpose: start the dump again with that name",
};

pub const NOT_PUBLISHED: Explanation = Explanation {
    code: "PGC-E27",
    title: "the table is not in the publication of the source",
    text: "Its changes are not in the stream, so its existing rows would be a picture that nobody \
           keeps up to date.",
    next: "add it, then start the dump again: ALTER PUBLICATION … ADD TABLE …;",
};

pub const NO_SELECT: Explanation = Explanation {
    code: "PGC-E28",
    title: "the role may not read the table",
    text: "Reading existing rows takes the right SELECT on the table and USAGE on its schema. The \
           stream of changes needs neither.",
    next: "run on the source: GRANT USAGE ON SCHEMA … TO …; GRANT SELECT ON TABLE … TO …;",
};

pub const ROW_SECURITY: Explanation = Explanation {
    code: "PGC-E29",
    title: "row level security hides rows of the table from the role",
    text: "A dump with some rows left out would look like a whole one. The stream of changes is \
           not subject to row level security.",
    next: "read as the owner of the table, or run on the source: ALTER ROLE … BYPASSRLS;",
};

pub const READ_CANCELLED: Explanation = Explanation {
    code: "PGC-E30",
    title: "the replica cancelled the reading of a range",
    text: "A conflict with replay (the standby waits for readers max_standby_streaming_delay at \
           most), a statement_timeout, a lock that did not come, or a human. What was read is \
           right but not all, so the range is read again.",
    next: "nothing, if it happens now and then; else set hot_standby_feedback = on or raise \
           max_standby_streaming_delay on the replica, or make ranges smaller",
};

pub const REPLICA_LOST: Explanation = Explanation {
    code: "PGC-E31",
    title: "the connection to the replica broke while a range was read",
    text: "The replica was stopped, restarted or killed, or the network broke. The range is read \
           again.",
    next: "nothing, if it happens once; else look into the replica's log",
};

pub const SNAPSHOT_WAITS: Explanation = Explanation {
    code: "PGC-E32",
    title: "the source gives no snapshot while a transaction is open",
    text: "On the source itself a snapshot with a known position waits for every transaction that \
           is writing. One of them has been open for too long.",
    next: "end that transaction, or add a standby as replica: there nothing has to be waited for",
};

pub const NO_SNAPSHOT_SLOT: Explanation = Explanation {
    code: "PGC-E33",
    title: "the source has no slot or walsender left for a snapshot",
    text: "On the source itself a range takes a temporary slot for some milliseconds and a \
           walsender while it is read.",
    next: "raise max_replication_slots and max_wal_senders on the source, lower the number of \
           ranges read at once, or add a standby as replica",
};

pub const ROW_UNREADABLE: Explanation = Explanation {
    code: "PGC-E34",
    title: "a row of the table cannot be delivered",
    text: "A row is larger than the source allows, or a text is not UTF-8. A change of the same row \
           would stop the source.",
    next: "raise limits.max_row in the node's configuration above the size in the message, or \
           repair the row; then retry the dump",
};

pub const LOGICAL_REPLICA: Explanation = Explanation {
    code: "PGC-E35",
    title: "the logical replica cannot be read",
    text: "A logical replica is read when the source's log is applied to it: by a node, by pulsar2pg or by the Go \
           program, which all note their position in pgcapture.sources. This one has no such position, lacks a \
           table, or was added as another kind. A subscriber of PostgreSQL's own has no exact position.",
    next: "add it with --kind logical and a role that may read the tables of schema pgcapture; for one that follows \
           look at `pgcapture replica show NAME`",
};

pub const READ_REFUSED: Explanation = Explanation {
    code: "PGC-E36",
    title: "the replica refused to read the table",
    text: "PostgreSQL answered with an error that has no code of its own here; its words are in the \
           message. Damaged pages show like this.",
    next: "follow the server's words and retry the dump",
};

pub const NO_HEAP: Explanation = Explanation {
    code: "PGC-E37",
    title: "the relation has no rows of its own to dump",
    text: "It is a view, a materialized view, a foreign table, a sequence or an index. Only tables \
           and their partitions are in the stream.",
    next: "name the tables instead",
};

pub const NOT_IN_WAL: Explanation = Explanation {
    code: "PGC-E38",
    title: "the table is temporary or unlogged",
    text: "Its rows are not in the WAL: no standby has them, and the stream has no changes of them.",
    next: "leave it out, or add it to the publication after: ALTER TABLE … SET LOGGED;",
};

pub const REPLICA_TOO_OLD: Explanation = Explanation {
    code: "PGC-E39",
    title: "the replica's PostgreSQL is older than 14",
    text: "Ranges of pages are read without scanning the whole table since PostgreSQL 14.",
    next: "upgrade the replica",
};

pub const EXTERNAL_FAILED: Explanation = Explanation {
    code: "PGC-E40",
    title: "the controller or agent of a gateway is not available",
    text: "A gateway pulls ranges from the controller at --ControllerAddr and reads their rows from the agent at \
           AgentURL. One of them is unreachable or has returned an error. The gateway reconnects, and the controller \
           hands a failed range out again. Changes are still delivered.",
    next: "check the address in the message, and that the agent is configured with pulsar2pg and does not lag",
};
