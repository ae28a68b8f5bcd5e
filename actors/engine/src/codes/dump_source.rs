//! Error codes `PGC-E20` to `PGC-E40`, and `PGC-E42`: reading rows from a dump source.

use super::ErrorCode;

pub const ALL: &[&ErrorCode] = &[
    &REPLICA_UNREACHABLE,
    &NOT_A_STANDBY,
    &OTHER_SYSTEM,
    &REPLICA_LAGGING,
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
    &OWNER_CODE,
    &OLDER_WRITER,
    &SOURCE_UNCHECKED,
];

pub const REPLICA_UNREACHABLE: ErrorCode = ErrorCode {
    code: "PGC-E20",
    title: "the replica is unreachable",
    text: "The connection or the login failed. The replica's ranges wait, or are reassigned to another \
           replica of the source. Changes are still delivered.",
    next: "check that the replica is running, and check its URL and pg_hba.conf; the dump resumes automatically",
};

pub const NOT_A_STANDBY: ErrorCode = ErrorCode {
    code: "PGC-E21",
    title: "the replica is not a standby, or was promoted",
    text: "A standby replays the source's WAL, and its replay LSN gives the position of the dumped rows. A \
           server that is not in recovery has no replay LSN, and a promoted standby diverges from the \
           source. No rows are read from this server.",
    next: "remove the replica and add a standby of the current source server",
};

pub const OTHER_SYSTEM: ErrorCode = ErrorCode {
    code: "PGC-E22",
    title: "the replica belongs to another source",
    text: "The replica's system identifier differs from the source's: the replica was created from another \
           server, or one of the two was recreated. Alternatively, the replica is a standby that stayed on \
           the old timeline after a failover. Its rows would be inconsistent with the stream.",
    next: "correct the replica's URL, or make the standby follow the source's primary; rebuild it with \
           pg_basebackup or pg_rewind if necessary; after an upgrade, remove it and add a dump source of the new database",
};

pub const REPLICA_LAGGING: ErrorCode = ErrorCode {
    code: "PGC-E23",
    title: "the replica is lagging",
    text: "The replica has not yet replayed changes that the consumer has already received. Older rows would \
           overwrite newer ones, so the range waits.",
    next: "no action is needed if the replica catches up; otherwise check whether replay is paused \
           (pg_wal_replay_resume) or blocked by a long query (max_standby_streaming_delay)",
};

pub const TABLE_REWRITTEN: ErrorCode = ErrorCode {
    code: "PGC-E24",
    title: "the table was rewritten after the dump was planned",
    text: "VACUUM FULL, CLUSTER, TRUNCATE or an ALTER TABLE moved the table to a new file, in which the page \
           numbers refer to different rows. The dump of the table is planned again.",
    next: "no action is needed: the dump of the table is planned again automatically",
};

pub const TABLE_MISSING: ErrorCode = ErrorCode {
    code: "PGC-E25",
    title: "there is no such table",
    text: "The table does not exist on the replica, or was dropped during the dump.",
    next: "correct the name; if the table was dropped on purpose, cancel the dump",
};

pub const TABLE_CHANGED: ErrorCode = ErrorCode {
    code: "PGC-E26",
    title: "the table changed after the dump was planned",
    text: "The table was renamed, moved to another schema, attached to or detached from a partitioned table, \
           or dropped and recreated, or its columns changed just as it was read. The dump of the table is \
           planned again.",
    next: "no action is needed, unless the table was renamed on purpose: then start the dump again with the \
           new name",
};

pub const NOT_PUBLISHED: ErrorCode = ErrorCode {
    code: "PGC-E27",
    title: "the table is not in the source's publication",
    text: "The table's changes are not in the stream, so the dumped rows would never be kept up to date.",
    next: "add the table to the publication, then start the dump again: ALTER PUBLICATION … ADD TABLE …;",
};

pub const NO_SELECT: ErrorCode = ErrorCode {
    code: "PGC-E28",
    title: "the role lacks the privileges to read the table",
    text: "A dump requires the SELECT privilege on the table and USAGE on its schema. The change stream \
           requires neither.",
    next: "run on the source: GRANT USAGE ON SCHEMA … TO …; GRANT SELECT ON TABLE … TO …;",
};

pub const ROW_SECURITY: ErrorCode = ErrorCode {
    code: "PGC-E29",
    title: "row-level security hides rows of the table from the role",
    text: "A dump that omitted the hidden rows would still appear complete. The change stream is not subject \
           to row-level security.",
    next: "connect as the table's owner, or run on the source: ALTER ROLE … BYPASSRLS;",
};

pub const READ_CANCELLED: ErrorCode = ErrorCode {
    code: "PGC-E30",
    title: "the replica cancelled the query for a range",
    text: "The cause is a recovery conflict (a standby waits for queries for at most \
           max_standby_streaming_delay), a statement_timeout, a lock timeout, or a manual cancellation. \
           The rows already read are correct but incomplete, so the range is read again.",
    next: "no action is needed if this is occasional; otherwise set hot_standby_feedback = on or raise \
           max_standby_streaming_delay on the replica, or use smaller ranges",
};

pub const REPLICA_LOST: ErrorCode = ErrorCode {
    code: "PGC-E31",
    title: "the connection to the replica was lost while reading a range",
    text: "The replica was stopped, restarted or killed, or the network failed. The range is read again.",
    next: "no action is needed if this happens once; otherwise check the replica's server log",
};

pub const SNAPSHOT_WAITS: ErrorCode = ErrorCode {
    code: "PGC-E32",
    title: "the source cannot create a snapshot while a transaction is open",
    text: "When a dump reads from the source itself, a snapshot with a known position must wait for every \
           running write transaction. One of these transactions has been open for too long.",
    next: "end that transaction, or add a standby as the dump source; snapshots on a standby do not wait",
};

pub const NO_SNAPSHOT_SLOT: ErrorCode = ErrorCode {
    code: "PGC-E33",
    title: "the source has no free slot or walsender for a snapshot",
    text: "When a dump reads from the source itself, each range uses a temporary slot for a few \
           milliseconds, and a walsender while the range is read.",
    next: "raise max_replication_slots and max_wal_senders on the source, read fewer ranges concurrently, or \
           add a standby as the dump source",
};

pub const ROW_UNREADABLE: ErrorCode = ErrorCode {
    code: "PGC-E34",
    title: "a row of the table cannot be delivered",
    text: "A row exceeds the source's size limit, or a text value is not valid UTF-8. A change to the same \
           row would stop the source.",
    next: "raise limits.max_row in the node's configuration above the size in the message, or \
           repair the row; then retry the dump",
};

pub const LOGICAL_REPLICA: ErrorCode = ErrorCode {
    code: "PGC-E35",
    title: "the logical replica cannot be read",
    text: "A dump can read a logical replica only if the source's change log is applied to it by a node, by \
           pulsar2pg or by the Go pgcapture. All of these record their position in pgcapture.sources. This \
           replica has no such position, lacks a table, or was added as another kind. A subscriber that \
           uses PostgreSQL's built-in logical replication has no exact position.",
    next: "wait if its tables are being copied again; otherwise add the replica with --kind logical and a role that can read the tables in schema pgcapture; if a \
           node applies changes to the replica, check `pgcapture replica show NAME`",
};

pub const READ_REFUSED: ErrorCode = ErrorCode {
    code: "PGC-E36",
    title: "the replica returned an error while reading the table",
    text: "PostgreSQL returned an error that has no dedicated PGC code. The message quotes the error. \
           Corrupt pages are reported this way.",
    next: "fix the error that the server reports, then retry the dump",
};

pub const NO_HEAP: ErrorCode = ErrorCode {
    code: "PGC-E37",
    title: "the relation has no rows of its own to dump",
    text: "The relation is a view, a materialized view, a foreign table, a sequence or an index. Only tables \
           and their partitions are in the stream.",
    next: "specify the tables instead",
};

pub const NOT_IN_WAL: ErrorCode = ErrorCode {
    code: "PGC-E38",
    title: "the table is temporary or unlogged",
    text: "The table's rows are not written to the WAL, so no standby has them and the stream contains no \
           changes for them.",
    next: "exclude the table, or add it to the publication after running: ALTER TABLE … SET LOGGED;",
};

pub const REPLICA_TOO_OLD: ErrorCode = ErrorCode {
    code: "PGC-E39",
    title: "the replica runs a PostgreSQL version older than 14",
    text: "Reading a page range without scanning the whole table requires PostgreSQL 14 or later.",
    next: "upgrade the replica",
};

pub const EXTERNAL_FAILED: ErrorCode = ErrorCode {
    code: "PGC-E40",
    title: "the gateway's controller or agent is unavailable",
    text: "A gateway pulls ranges from the controller at --ControllerAddr and reads their rows from the \
           agent at AgentURL. One of them is unreachable or has returned an error. The gateway reconnects, \
           and the controller reassigns a failed range. Changes are still delivered.",
    next: "check the address in the message, and that the agent is configured with pulsar2pg and is not lagging",
};

pub const OWNER_CODE: ErrorCode = ErrorCode {
    code: "PGC-E42",
    title: "reading the table could run another role's code with pgcapture's privileges",
    text: "PostgreSQL may call the functions of an index, a statistics object or a partition key when it plans \
           a query. pgcapture therefore reads such a table as its owner. The message says why that is not \
           possible here.",
    next: "remove the obstacle that the message names; instead of a standby, use the source or a logical \
           replica as the dump source. Or review the functions, and transfer them to pgcapture's role or a \
           superuser: ALTER FUNCTION … OWNER TO …;",
};

pub const OLDER_WRITER: ErrorCode = ErrorCode {
    code: "PGC-E43",
    title: "the dump must wait for an open transaction",
    text: "The table has recently joined the publication, or one of its types has changed. The stream omits the \
           rows that an open transaction wrote before that, or has them in the type's old form. A dump can read \
           them only after that transaction has ended.",
    next: "start the dump again when the transaction has ended; a sink does that automatically",
};

pub const SOURCE_UNCHECKED: ErrorCode = ErrorCode {
    code: "PGC-E44",
    title: "the dump cannot be checked against the source",
    text: "Before a dump starts, the node asks the source for its tables and for their open transactions. The source \
           did not answer, so the dump could lack rows.",
    next: "start the dump again when the source is reachable; a sink does that automatically",
};
