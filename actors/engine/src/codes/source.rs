//! Error codes `PGC-S…`: sources, including their PostgreSQL server, slot and publication.

use super::ErrorCode;

pub const ALL: &[&ErrorCode] = &[
    &BAD_URL,
    &UNREACHABLE,
    &LOGIN_REFUSED,
    &TLS_FAILED,
    &DATABASE_MISSING,
    &READ_ONLY,
    &WAL_LEVEL,
    &NO_REPLICATION_PRIVILEGE,
    &PRIVILEGE_MISSING,
    &NO_FREE_SLOT,
    &NO_FREE_WALSENDER,
    &SLOT_IN_USE,
    &SLOT_MISSING,
    &SLOT_INVALIDATED,
    &SLOT_OTHER_PLUGIN,
    &PGLOGICAL_UNUSABLE,
    &PGLOGICAL_TABLES,
    &PGLOGICAL_LATE,
    &TYPE_UNKNOWN,
    &SLOT_OTHER_DATABASE,
    &SLOT_EXISTS,
    &PUBLICATION_MISSING,
    &IDENTITY_MISSING,
    &BINARY_MISSING,
    &CONNECTION_LOST,
    &SERVER_UNAVAILABLE,
    &MESSAGE_TOO_LARGE,
    &PROTOCOL_BROKEN,
    &REFUSED,
    &VERSION_TOO_OLD,
    &STANDBY,
    &OTHER_SERVER,
    &POSITION_AHEAD,
    &CATCH_UP_UNAVAILABLE,
    &WAL_UNAVAILABLE,
    &READER_DIFFERS,
    &STALE_CACHE,
    &OLD_ROW_DEFAULTS,
    &UNDECODABLE,
    &NO_BINARIES,
    &LOCAL_SERVER,
    &PUBLICATION_DROPPED,
    &PIPELINE_REBUILT,
    &PGOUTPUT_VIOLATION,
    &ROW_TOO_LARGE,
    &TEXT_NOT_UTF8,
    &TOO_MANY_RELATIONS,
    &TOO_MANY_CHANGES,
    &FENCED,
    &WAL_GUARD,
    &LEASE_LOST,
    &NOT_ATTESTED,
    &FOREIGN_SLOT,
    &OPEN_TRANSACTION,
    &POOLER,
    &WALSENDER_SILENT,
    &WAL_NOT_MEASURED,
    &HISTORY_DIVERGED,
    &HISTORY_NOT_COMMITTED,
    &TABLES_MISSING,
    &PUBLICATION_PARTIAL,
    &SYNCHRONOUS,
    &PARTITIONS_RENAMED,
    &DETACH_UNFINISHED,
    &DDL_MISSING,
    &BACKUP_DENIED,
    &PARTITION_IDENTITY,
    &TABLES_UNCHECKED,
    &GENERATED_KEY,
    &DDL_OUTDATED,
    &OPTION_UNSUPPORTED,
    &TABLES_DROPPED,
];

/// Codes of transient errors, which are retried.
pub const RETRY: &[&str] = &[UNREACHABLE.code, READ_ONLY.code, SERVER_UNAVAILABLE.code];

/// Codes after which the pipeline is rebuilt immediately.
pub const REBUILD: &[&str] = &[CONNECTION_LOST.code];

/// Codes that indicate a gap or the wrong source. Capture halts until an operator intervenes.
pub const HALT: &[&str] = &[
    SLOT_MISSING.code,
    SLOT_INVALIDATED.code,
    SLOT_OTHER_PLUGIN.code,
    SLOT_OTHER_DATABASE.code,
    MESSAGE_TOO_LARGE.code,
    OTHER_SERVER.code,
    POSITION_AHEAD.code,
    UNDECODABLE.code,
    FENCED.code,
];

/// Codes with which an agent halts at a gap, which an operator can then accept.
pub const GAP: &[&str] = &[
    SLOT_MISSING.code,
    SLOT_INVALIDATED.code,
    POSITION_AHEAD.code,
    PUBLICATION_DROPPED.code,
    WAL_GUARD.code,
    OTHER_SERVER.code,
    UNDECODABLE.code,
];

/// Placeholder for the source name in the next steps of the [`GAP`] codes. A running agent replaces
/// it with its source's name.
pub const NAME: &str = "NAME";

pub const BAD_URL: ErrorCode = ErrorCode {
    code: "PGC-S01",
    title: "the source's URL is invalid",
    text: "A source is specified by a URL in libpq format. No connection was made and nothing was changed.",
    next: "Write the URL as postgres://user@host:5432/database and give the password by reference (env: or \
           file:).",
};

pub const UNREACHABLE: ErrorCode = ErrorCode {
    code: "PGC-S02",
    title: "PostgreSQL is unreachable",
    text: "No host in the URL accepted a connection before the timeout. The slot retains WAL in the \
           meantime, so nothing is lost, but the source's disk fills up.",
    next: "Check the host, port and firewall, and that PostgreSQL listens on that address \
           (listen_addresses). If that server is an existing source's and has moved, run `pgcapture source set NAME \
           --url URL`.",
};

pub const LOGIN_REFUSED: ErrorCode = ErrorCode {
    code: "PGC-S03",
    title: "PostgreSQL rejected the login",
    text: "The password is wrong, the user is unknown, or no pg_hba.conf entry allows this user, database \
           and address. Replication connections that specify a database match the entries for that \
           database.",
    next: "Check the user, the password and the server's pg_hba.conf. To change the password of an existing \
           source, run `pgcapture source set NAME --url URL`. A corrected password file is reloaded \
           automatically.",
};

pub const TLS_FAILED: ErrorCode = ErrorCode {
    code: "PGC-S04",
    title: "the TLS connection to PostgreSQL failed",
    text: "The URL requires TLS, but the server does not support it, or its certificate is not trusted or is \
           for another host.",
    next: "Check sslmode, sslrootcert and the server's ssl settings.",
};

pub const DATABASE_MISSING: ErrorCode = ErrorCode {
    code: "PGC-S05",
    title: "the database does not exist",
    text: "The server is reachable, but the database in the URL does not exist.",
    next: "Correct the database in the URL. For an existing source, run `pgcapture source set NAME --url \
           URL`. If a source's database was dropped permanently, run `pgcapture source rm NAME --keep-slot --yes`. \
           If the message is about a replica, restore its database or run `pgcapture replica rm NAME --yes`.",
};

pub const READ_ONLY: ErrorCode = ErrorCode {
    code: "PGC-S06",
    title: "the server is read-only",
    text: "The server is a standby, or all its sessions are read-only. Slots are created and advanced on a \
           primary. An address can briefly point to a standby, so the connection is retried automatically.",
    next: "If the error persists, specify the primary, or all hosts of the PostgreSQL cluster.",
};

pub const WAL_LEVEL: ErrorCode = ErrorCode {
    code: "PGC-S07",
    title: "wal_level is not logical",
    text: "Without wal_level = logical, the WAL lacks the information that logical decoding needs.",
    next: "Run this on the source and restart PostgreSQL: ALTER SYSTEM SET wal_level = logical; On a \
           managed service, set the provider's parameter instead (docs/managed-postgres.md).",
};

pub const NO_REPLICATION_PRIVILEGE: ErrorCode = ErrorCode {
    code: "PGC-S08",
    title: "the role lacks the replication privilege",
    text: "Only a superuser or a role with the REPLICATION attribute can read a slot.",
    next: "Run as a superuser: ALTER ROLE … REPLICATION; On RDS and Aurora, run: GRANT rds_replication \
           TO …; On other managed services, see docs/managed-postgres.md.",
};

pub const PRIVILEGE_MISSING: ErrorCode = ErrorCode {
    code: "PGC-S09",
    title: "a privilege is missing",
    text: "PostgreSQL rejected a statement because the role lacks a required privilege.",
    next: "Grant the privilege named in the message, or run the printed SQL as the owner.",
};

pub const NO_FREE_SLOT: ErrorCode = ErrorCode {
    code: "PGC-S10",
    title: "no replication slot is free",
    text: "All max_replication_slots are in use. An inactive slot also retains WAL indefinitely.",
    next: "Drop an unused slot (pg_replication_slots), or raise max_replication_slots and restart PostgreSQL.",
};

pub const NO_FREE_WALSENDER: ErrorCode = ErrorCode {
    code: "PGC-S11",
    title: "no walsender is free",
    text: "All max_wal_senders are in use.",
    next: "Close unneeded replication connections (pg_stat_replication), or raise max_wal_senders and \
           restart PostgreSQL.",
};

pub const SLOT_IN_USE: ErrorCode = ErrorCode {
    code: "PGC-S12",
    title: "the slot is in use",
    text: "Only one client at a time can read a slot. The message names the process that holds it.",
    next: "Stop the other client. If it is no longer needed, run: SELECT pg_terminate_backend(PID);",
};

pub const SLOT_MISSING: ErrorCode = ErrorCode {
    code: "PGC-S13",
    title: "the slot does not exist",
    text: "The slot was never created, it was dropped, or the server was rebuilt. A new slot starts at a \
           later position, so changes committed since the last confirmed position can no longer be read.",
    next: "Continue with a new slot and declare the gap to consumers: pgcapture source resume NAME \
           --accept-gap. If the source has not captured anything yet, remove it and add it again.",
};

pub const SLOT_INVALIDATED: ErrorCode = ErrorCode {
    code: "PGC-S14",
    title: "the slot was invalidated",
    text: "The server removed WAL that the slot still needed (max_slot_wal_keep_size, \
           idle_replication_slot_timeout, rows removed on a standby). The changes in that WAL can no \
           longer be read, which leaves a gap.",
    next: "Continue with a new slot and declare the gap to consumers: pgcapture source resume NAME \
           --accept-gap; then dump the tables to fill the gap.",
};

pub const SLOT_OTHER_PLUGIN: ErrorCode = ErrorCode {
    code: "PGC-S15",
    title: "the slot uses an unsupported output plugin",
    text: "pgcapture reads slots that use pgoutput or pglogical_output. This slot was created for another \
           client, whose position would be lost.",
    next: "Choose another slot name.",
};

pub const PGLOGICAL_UNUSABLE: ErrorCode = ErrorCode {
    code: "PGC-S95",
    title: "pglogical_output cannot be used in this database",
    text: "The plugin must be installed, and pglogical must be in shared_preload_libraries. The database \
           must use UTF8 and be a pglogical node. An existing slot needs the replication set that was \
           created with it. The plugin build that ships with the Go pgcapture needs no replication set, \
           and requires a database that is not a pglogical node.",
    next: "Use pgoutput, which has none of these requirements. Or preload pglogical, then run: CREATE \
           EXTENSION pglogical; SELECT pglogical.create_node('provider', 'dbname=' || current_database());",
};

pub const PGLOGICAL_TABLES: ErrorCode = ErrorCode {
    code: "PGC-S96",
    title: "pglogical_output handles tables differently from the publication",
    text: "The plugin sends the tables of a replication set, which is kept in sync with the publication. A \
           replication set accepts only tables whose replica identity is an index, and DROP TABLE needs \
           CASCADE for its tables. The plugin build that ships with the Go pgcapture sends every table.",
    next: "Use pgoutput if these differences matter. If the replication set rejects a table, give the table \
           a primary key and REPLICA IDENTITY DEFAULT, or exclude it with --exclude.",
};

pub const TYPE_UNKNOWN: ErrorCode = ErrorCode {
    code: "PGC-S97",
    title: "a column's type is no longer known",
    text: "pglogical_output does not send column types, so they are looked up when a change is read. The \
           column was dropped, renamed or changed to another type after the change was written. Its values \
           are delivered with type OID 0.",
    next: "Dump the table if consumers need these values. Let the source catch up before such a schema \
           change, or use pgoutput.",
};

pub const SLOT_OTHER_DATABASE: ErrorCode = ErrorCode {
    code: "PGC-S16",
    title: "the slot belongs to another database",
    text: "A logical slot sees the changes of one database only.",
    next: "Choose another slot name, or correct the database in the URL. If another database has taken over \
           the name of a source's database, follow \"Another database takes over the name\" in docs/postgres-failover.md.",
};

pub const SLOT_EXISTS: ErrorCode = ErrorCode {
    code: "PGC-S17",
    title: "a slot with that name already exists",
    text: "The slot may belong to another client, and its position is not the start position of this source.",
    next: "Choose another slot name, or drop the slot if it is no longer needed.",
};

pub const PUBLICATION_MISSING: ErrorCode = ErrorCode {
    code: "PGC-S18",
    title: "the publication does not exist",
    text: "The slot cannot be decoded without the publication. On PostgreSQL 14 to 17, decoding fails \
           permanently at a change that was written while the publication did not exist, even after the \
           publication is recreated. On 18, those changes are skipped with a warning. Both cases leave a \
           gap.",
    next: "Create the publication before the slot. If the publication was dropped while changes were being \
           written, drop and recreate the slot too.",
};

pub const IDENTITY_MISSING: ErrorCode = ErrorCode {
    code: "PGC-S19",
    title: "a table has no replica identity",
    text: "If a table without a usable replica identity is in a publication that publishes UPDATE and \
           DELETE, the application's own UPDATE and DELETE statements fail. Such a table is therefore \
           never added. On PostgreSQL 18 and later, these statements also fail if the identity is the full \
           row and a generated column is not published. If a published table loses its key, the event \
           triggers give it REPLICA IDENTITY FULL. Without them, the node does so within seconds, with the \
           exceptions in docs/ddl.md.",
    next: "Add a primary key, exclude the table, or run: ALTER TABLE … REPLICA IDENTITY FULL; On PostgreSQL \
           18, a table with generated columns needs a key as its identity.",
};

pub const BINARY_MISSING: ErrorCode = ErrorCode {
    code: "PGC-S20",
    title: "a column type has no binary format",
    text: "PostgreSQL sends columns of such a type as text, and other columns in binary format. However, an \
           array, composite or range that contains such a type only appears to have a binary format, and a \
           single such value ends a binary stream. From then on, PostgreSQL sends every column as text. \
           Common built-in types, and their arrays and ranges, are converted back to binary. Other types, such \
           as composites and arrays of enums, remain text until the source restarts, while dump rows have them \
           in binary format. One value can then have two forms in a consumer or sink, also as a key or a keyed hash.",
    next: "Exclude the named table if others use such types in keys, in hashed columns or in JSON output; then pause \
           and resume the source, and resync its sinks. If a \
           composite contains money, give each replica's database the source's lc_monetary.",
};

pub const CONNECTION_LOST: ErrorCode = ErrorCode {
    code: "PGC-S21",
    title: "the connection to PostgreSQL was lost",
    text: "The server stopped, the network failed, or the connection timed out. Reading resumes from the \
           last durable position.",
    next: "No action is needed; the connection is retried automatically. If the error persists, check the \
           server log.",
};

pub const SERVER_UNAVAILABLE: ErrorCode = ErrorCode {
    code: "PGC-S22",
    title: "PostgreSQL is temporarily unavailable",
    text: "The server is starting, shutting down or recovering, or has run out of connections or memory.",
    next: "Sources and replicas reconnect automatically. If a command has failed, run it again. If the error \
           persists, check the server log and the connection limits.",
};

pub const MESSAGE_TOO_LARGE: ErrorCode = ErrorCode {
    code: "PGC-S23",
    title: "a change is larger than the limit",
    text: "A row in the stream is larger than the configured limit. Skipping it would leave a gap, so the \
           source stops.",
    next: "Raise limits.memory in the node's configuration to 64 MiB plus 16 times the row's size. Raise \
           limits.max_row too, if it is set or the row exceeds 64 MiB. Then restart the node.",
};

pub const PROTOCOL_BROKEN: ErrorCode = ErrorCode {
    code: "PGC-S24",
    title: "PostgreSQL sent an invalid protocol message",
    text: "The received data violates the protocol. An intermediary, such as a proxy or pooler, uses a \
           different protocol, or the server is of an unknown kind.",
    next: "Connect directly to PostgreSQL, not through a connection pooler.",
};

pub const REFUSED: ErrorCode = ErrorCode {
    code: "PGC-S25",
    title: "PostgreSQL rejected a statement",
    text: "The message quotes the server's error.",
    next: "Read the error message. The server log contains the statement.",
};

pub const VERSION_TOO_OLD: ErrorCode = ErrorCode {
    code: "PGC-S26",
    title: "the server is too old",
    text: "pgcapture requires PostgreSQL 14 or newer, because version 14 introduced binary decoding.",
    next: "Upgrade the source.",
};

pub const STANDBY: ErrorCode = ErrorCode {
    code: "PGC-S27",
    title: "the source is a standby",
    text: "Publications cannot be created on a standby. Before PostgreSQL 16, logical slots cannot be \
           created there either.",
    next: "Specify the primary.",
};

pub const OTHER_SERVER: ErrorCode = ErrorCode {
    code: "PGC-S28",
    title: "the source now points to a different server",
    text: "The server's system identifier differs from that of the server that was captured before. This \
           server was created by a different initdb and does not share the captured history.",
    next: "Correct the address with `pgcapture source set NAME --url URL`. If the server was rebuilt or \
           upgraded, continue with it and declare the gap to consumers: pgcapture source resume NAME \
           --accept-gap.",
};

pub const POSITION_AHEAD: ErrorCode = ErrorCode {
    code: "PGC-S29",
    title: "the slot has advanced past the end of the change log",
    text: "The slot's confirmed position is after the end of the change log. Another client has read the \
           slot, or the change log was lost. PostgreSQL would silently skip the changes in between.",
    next: "Restore the change log, or accept the loss and continue after the gap: pgcapture source \
           resume NAME --accept-gap.",
};

pub const CATCH_UP_UNAVAILABLE: ErrorCode = ErrorCode {
    code: "PGC-S30",
    title: "the backlog cannot be read with COPY",
    text: "Catching up with COPY needs a second free slot and the slot functions. The source is read through \
           a walsender instead. This is slower, but nothing is lost.",
    next: "Raise max_replication_slots by one to catch up faster.",
};

pub const WAL_UNAVAILABLE: ErrorCode = ErrorCode {
    code: "PGC-S35",
    title: "the WAL reader cannot be used",
    text: "The WAL reader needs a UTF8 database, a pgoutput slot, and a physical replication connection, \
           which most managed services reject. Changes are decoded through the slot instead. This is \
           slower, but nothing is lost.",
    next: "Add a line `host replication ROLE ADDRESS scram-sha-256` to pg_hba.conf and reload, or choose \
           --reader slot. A managed service rarely allows that line, and capture works without it.",
};

pub const READER_DIFFERS: ErrorCode = ErrorCode {
    code: "PGC-S36",
    title: "the WAL reader's output differs from pgoutput",
    text: "agent.verify_reader found a difference in a sample. Changes are now decoded through the slot \
           until the source is restarted. Changes that the WAL reader has already sent may be wrong.",
    next: "Run `pgcapture source set NAME --reader slot`, dump the tables to the consumers again, and report \
           the bug with the positions and the server version.",
};

pub const STALE_CACHE: ErrorCode = ErrorCode {
    code: "PGC-S37",
    title: "rows may be missing or misnamed after a change to a partitioned table or a schema",
    text: "PostgreSQL's pgoutput does not notice when a partitioned table is renamed or moved. Versions \
           before 18 also miss renamed schemas, and 14 misses attached and detached partitions. pgcapture \
           reconnects to correct this. Without DDL capture, it reconnects only after a few seconds. If the \
           altering transaction wrote to the table both before and after the schema change, the rows that \
           it wrote afterwards cannot be corrected. Neither can the rows of another transaction that was open \
           during the change.",
    next: "Send the table's rows again: `pgcapture dump start NAME --table SCHEMA.TABLE`; check replicas with \
           `pgcapture replica verify NAME`. Commit right after such a statement, and enable DDL capture if it is off. Any restart of \
           the source clears this warning, for example a node restart, or `pgcapture source pause NAME` and \
           `pgcapture source resume NAME`. The warning remains in the node's log output.",
};

pub const OLD_ROW_DEFAULTS: ErrorCode = ErrorCode {
    code: "PGC-S38",
    title: "old rows of a partitioned table may have NULL instead of a default",
    text: "With REPLICA IDENTITY FULL, PostgreSQL 14 sends NULL for a column that was added with a default after \
           the row was written. pgcapture restores the value with the plugin test_decoding on a temporary copy of \
           the slot. That failed, and is retried every minute. New rows are not affected.",
    next: "Install PostgreSQL's contrib modules and keep two of max_replication_slots free. Or run VACUUM FULL on \
           the table, which stores the default in every row. Any restart of the source clears this warning, for \
           example a node restart, or `pgcapture source pause NAME` and `pgcapture source resume NAME`.",
};

pub const UNDECODABLE: ErrorCode = ErrorCode {
    code: "PGC-S39",
    title: "PostgreSQL cannot decode a transaction",
    text: "The server's logical decoding fails at the same transaction on every attempt. One known cause is a \
           PostgreSQL bug with transactions that roll DDL back to a savepoint and then run further DDL. Another is \
           ALTER DATABASE … SET TABLESPACE, after which no earlier transaction can be decoded. All earlier changes are in the change log, and the slot retains all later ones.",
    next: "If the database was moved to another tablespace, move it back and resume the source. If a minor release \
           of PostgreSQL corrects this error, install it and resume the source. Otherwise skip that one transaction and declare it as a gap: pgcapture source resume NAME --accept-gap.",
};

pub const NO_BINARIES: ErrorCode = ErrorCode {
    code: "PGC-S31",
    title: "no PostgreSQL binaries were found",
    text: "A temporary server needs initdb, postgres and pg_ctl.",
    next: "Install PostgreSQL (Debian: apt install postgresql) or set PGCAPTURE_PG_BIN to its \
           bin directory.",
};

pub const LOCAL_SERVER: ErrorCode = ErrorCode {
    code: "PGC-S32",
    title: "the temporary PostgreSQL server failed to start",
    text: "The message includes the server's output.",
    next: "Read the error message. Check that the temporary directory is writable and has about 100 MB free.",
};

pub const PUBLICATION_DROPPED: ErrorCode = ErrorCode {
    code: "PGC-S33",
    title: "the publication was dropped or changed during capture",
    text: "Changes that were written without the publication are missing from the stream.",
    next: "Recreate the publication, then continue with a new slot and declare the gap to consumers: \
           pgcapture source resume NAME --accept-gap.",
};

pub const PIPELINE_REBUILT: ErrorCode = ErrorCode {
    code: "PGC-S34",
    title: "the pipeline was restarted after a component failed",
    text: "An actor or task panicked, or the change log closed. The pipeline restarts from the durable end \
           of the change log, so nothing is lost and nothing is written twice.",
    next: "report the message if it recurs: it indicates a bug in pgcapture",
};

pub const FENCED: ErrorCode = ErrorCode {
    code: "PGC-S50",
    title: "a newer agent of this cluster has taken over the slot",
    text: "The source was reassigned to another node with a newer epoch while this agent was paused or \
           partitioned. This agent has stopped permanently and writes nothing more. The newer agent \
           continues the capture.",
    next: "No action is needed. If this happens repeatedly, check for nodes that are often paused, or for \
           two clusters with the same cluster ID.",
};

pub const WAL_GUARD: ErrorCode = ErrorCode {
    code: "PGC-S51",
    title: "the slot's retained WAL exceeds the wal_guard limit",
    text: "The wal_guard policy determines the action at the limit. alert: the condition is only reported, \
           and the source's disk keeps filling. spill (in a cluster): the slot is advanced, at most to the \
           end of the change log on the node that reads it. Consumers continue from that change log, and \
           get a declared gap if the node is lost before they have read it. drop_with_gap: the slot is \
           dropped, which leaves a gap, and the source halts.",
    next: "Find out why the slot does not advance: a change log that rejects writes, consumers that do not \
           acknowledge, or a long transaction. If the source has halted, continue with a new slot and \
           declare the gap to consumers: pgcapture source resume NAME --accept-gap. To change the limit, \
           run `pgcapture source set NAME --wal-budget SIZE`.",
};

pub const LEASE_LOST: ErrorCode = ErrorCode {
    code: "PGC-S52",
    title: "the node cannot renew its lease on the source",
    text: "The node cannot reach a quorum of the cluster. The agent has disconnected from the slot. It \
           resumes when the lease is renewed, unless another node takes over.",
    next: "No action is needed. If the error persists, check the network between the nodes.",
};

pub const NOT_ATTESTED: ErrorCode = ErrorCode {
    code: "PGC-S53",
    title: "a slot position cannot be committed to the cluster state",
    text: "When durability depends on the slot, the cluster must record the slot's new position before the \
           slot is advanced. The position could not be recorded.",
    next: "Check that the cluster has a quorum. The operation is retried automatically.",
};

pub const PGOUTPUT_VIOLATION: ErrorCode = ErrorCode {
    code: "PGC-S40",
    title: "the stream violates the pgoutput protocol",
    text: "A message was corrupt or arrived out of sequence. No part of it was written. The source \
           reconnects from the durable end of the change log, so nothing is lost or sent twice.",
    next: "No action is needed if this happens once. If it recurs at the same LSN, check for a proxy between \
           pgcapture and PostgreSQL, and check that the server's major version is supported.",
};

pub const ROW_TOO_LARGE: ErrorCode = ErrorCode {
    code: "PGC-S41",
    title: "a row is larger than the limit",
    text: "A row (or logical message) exceeds the source's size limit. The source stops before that row: no \
           change is skipped, and PostgreSQL retains the WAL. With REPLICA IDENTITY FULL, the size of an \
           update includes the old row.",
    next: "Raise limits.memory in the node's configuration to 64 MiB plus 16 times the row's size. Raise \
           limits.max_row too, if it is set or the row exceeds 64 MiB. Then restart the node: nothing is lost.",
};

pub const TEXT_NOT_UTF8: ErrorCode = ErrorCode {
    code: "PGC-S42",
    title: "a text value cannot be converted to UTF-8",
    text: "The database encoding is not UTF-8, and the database contains a text value that PostgreSQL cannot \
           convert. Capture continues: from then on, text is read in the database encoding and converted \
           by the node. A value that cannot be converted is delivered as its original bytes, even in a \
           column of type text. Consumers must expect invalid UTF-8 in such columns.",
    next: "correct the value in the database if a logical replica or a sink rejects its row; consumers need no action",
};

pub const TOO_MANY_RELATIONS: ErrorCode = ErrorCode {
    code: "PGC-S43",
    title: "too many tables on one connection",
    text: "PostgreSQL described more relations than one connection is allowed to hold in memory. The source \
           reconnects, which resets the count.",
    next: "No action is needed if this happens after weeks of creating and dropping tables. Otherwise spread \
           the tables over several publications and sources.",
};

pub const TOO_MANY_CHANGES: ErrorCode = ErrorCode {
    code: "PGC-S44",
    title: "a transaction has more than four billion changes",
    text: "The sequence number within a transaction has 32 bits, for compatibility with older consumers. The \
           source stops in the middle of the transaction.",
    next: "Drop the slot, recreate it after the transaction and dump the table. Split such transactions in \
           the future.",
};

pub const HISTORY_DIVERGED: ErrorCode = ErrorCode {
    code: "PGC-S65",
    title: "the server's history has diverged",
    text: "A lagging standby was promoted, or a data directory was restored, so some captured transactions \
           no longer exist on the server. Consumers are notified which part of the stream was undone, and \
           then receive every change of the new history.",
    next: "Capture needs no action. Consumers may still hold rows that were undone: dump the tables again, \
           and make PostgreSQL wait for its standbys (synchronized_standby_slots, PostgreSQL 17 and later).",
};

pub const HISTORY_NOT_COMMITTED: ErrorCode = ErrorCode {
    code: "PGC-S66",
    title: "the server's new history cannot be committed to the cluster state yet",
    text: "The server was promoted or restored and lacks some captured transactions. Nodes that run an older \
           version would misinterpret the positions after that point, so capture waits until all nodes are \
           upgraded.",
    next: "Finish upgrading the cluster; `pgcapture cluster status` shows which node still needs the upgrade.",
};

pub const FOREIGN_SLOT: ErrorCode = ErrorCode {
    code: "PGC-S70",
    title: "the slot belongs to another installation",
    text: "If two installations read one slot, both lose changes: each receives only the changes that the \
           other has not confirmed yet. The publication's comment identifies the installation that reads \
           the slot. If there is no such comment, the server shows that another client has read the slot. \
           Nothing was read and nothing was changed.",
    next: "To leave the slot to the other installation, run `pgcapture source rm NAME --keep-slot --yes`. If \
           that installation no longer exists, run `pgcapture source set NAME --take-slot`.",
};

pub const OPEN_TRANSACTION: ErrorCode = ErrorCode {
    code: "PGC-S71",
    title: "an open transaction is blocking slot creation",
    text: "To create a logical slot, PostgreSQL waits for every transaction that was already open, in all \
           databases of the server. The application is not affected in the meantime.",
    next: "Wait for the transaction to end, or terminate the process named in the message: SELECT \
           pg_terminate_backend(PID);",
};

pub const POOLER: ErrorCode = ErrorCode {
    code: "PGC-S72",
    title: "the address points to a connection pooler",
    text: "The pooler shares server sessions between its clients, as in transaction mode, so pgcapture's \
           settings and locks would reach the application. Or it rejects pgcapture's startup parameters, or \
           replication connections, as PgBouncer does before 1.23. Or its sessions start with a role that \
           pgcapture cannot override. Nothing was created or changed.",
    next: "Specify PostgreSQL's own host and port, not the pooler's.",
};

pub const WALSENDER_SILENT: ErrorCode = ErrorCode {
    code: "PGC-S73",
    title: "the walsender does not respond",
    text: "The PostgreSQL process that streams the slot sends neither changes nor replies, so changes are \
           delayed. It may be decoding a very large transaction, waiting for a lock, or stopped, or the \
           network may be down. After two minutes of silence the node reconnects. No change is lost.",
    next: "Check the lag with `pgcapture source show NAME`, and the walsender with: SELECT pid, wait_event, \
           pg_blocking_pids(pid) FROM pg_stat_activity WHERE backend_type = 'walsender';",
};

pub const WAL_NOT_MEASURED: ErrorCode = ErrorCode {
    code: "PGC-S74",
    title: "the retained WAL of a paused source is unknown",
    text: "The node measures how much WAL PostgreSQL retains for a paused source. It cannot query the \
           database, or the slot is missing or invalidated. Without a usable slot, the source declares a gap \
           when it is resumed.",
    next: "Check the database and the slot: pgcapture doctor NAME",
};

pub const TABLES_MISSING: ErrorCode = ErrorCode {
    code: "PGC-S80",
    title: "tables that match --tables are not captured",
    text: "The tables are not in the publication. They were removed from it, they were created by a role \
           that pgcapture cannot act as, or publishing them would make the application's UPDATE and DELETE \
           statements fail. Their changes are missing from the stream until they are added. The same holds for \
           an unlogged partition of a captured table, until it is logged. After a switch to another publication, \
           the warning names the tables of which the previous one omitted changes.",
    next: "`pgcapture source show NAME -o json` lists the tables, with the reason and the statement that \
           fixes it. To deliver rows that were written before a table was added, run: pgcapture dump start \
           NAME --table SCHEMA.TABLE. Add tables that should not be captured to --exclude.",
};

pub const PUBLICATION_PARTIAL: ErrorCode = ErrorCode {
    code: "PGC-S81",
    title: "the publication omits some changes of captured tables",
    text: "The publication's publish option lacks INSERT, UPDATE, DELETE or TRUNCATE, or a table has a row \
           filter or a column list. PostgreSQL silently omits the excluded changes.",
    next: "To capture all changes, run the statement shown in the warning.",
};

pub const SYNCHRONOUS: ErrorCode = ErrorCode {
    code: "PGC-S82",
    title: "synchronous_standby_names counts pgcapture as a standby",
    text: "With *, every client that reads WAL counts as a synchronous standby, and commits may wait for it. \
           pgcapture is not a copy of the database. While enough other standbys are connected, it reports \
           no flush position, so commits do not wait for it. Otherwise commits wait until pgcapture has \
           stored their changes or, in a cluster, until consumers have acknowledged them.",
    next: "Instead of *, list the standbys that commits should wait for, or none: ALTER SYSTEM SET \
           synchronous_standby_names = '…'; SELECT pg_reload_conf();",
};

pub const PARTITIONS_RENAMED: ErrorCode = ErrorCode {
    code: "PGC-S83",
    title: "rows of partitioned tables are now delivered under different table names",
    text: "The publication's publish_via_partition_root option was changed. When it is on, rows carry the \
           name of the partitioned table. When it is off, they carry the name of their partition. \
           Consumers that filter on the previous name receive none of these rows.",
    next: "Run the statement shown in the warning, or update the consumers. Then dump the partitioned tables to each consumer \
           that has missed rows. Sinks resync them automatically.",
};

pub const TABLES_UNCHECKED: ErrorCode = ErrorCode {
    code: "PGC-S89",
    title: "the source's tables cannot be checked",
    text: "The node opens a session to check the tables and the slot, and that has failed for 15 seconds. \
           Changes of published tables are still captured. However, the node publishes no new table, and reports \
           no uncaptured table, truncated partition or growth of retained WAL.",
    next: "Remove the cause that the message names, such as a connection limit or a long lock. The node retries automatically.",
};

pub const DETACH_UNFINISHED: ErrorCode = ErrorCode {
    code: "PGC-S85",
    title: "the detach of a partition has not finished",
    text: "DETACH PARTITION … CONCURRENTLY is waiting for older transactions, or was interrupted. The source \
           already leaves the partition out of its parent, while logical replicas do so only when the detach \
           finishes. Until then, the parent can have more rows on a replica, and a TRUNCATE of the parent can \
           empty the partition there.",
    next: "If the statement is no longer running, run the statement shown in the warning. Replicas then copy \
           the partition again.",
};

pub const DDL_OUTDATED: ErrorCode = ErrorCode {
    code: "PGC-S90",
    title: "the event triggers are from an earlier release",
    text: "The node normally updates the event triggers itself, but its role lacks the privileges to do so, \
           or the database's own event triggers make the update too slow. Until they are updated, pg_dump fails for roles that are not superusers, the \
           first rows of new tables are not captured, and replicas cannot check the statements that they \
           replay.",
    next: "Ask a database administrator to run the SQL printed by: pgcapture source ddl install NAME --print.",
};

pub const DDL_MISSING: ErrorCode = ErrorCode {
    code: "PGC-S84",
    title: "the source's DDL is not captured",
    text: "Event triggers record every statement that changes the schema. Only a superuser can create them \
           or, on a managed service, a role that the provider designates. The publication must also \
           include the table pgcapture.ddl_logs, and the setting event_triggers must be on. Rows are \
           still captured, each with the columns that it had when it was written.",
    next: "Ask a database administrator to run the SQL printed by: pgcapture source ddl install NAME --print. \
           If the source does not exist yet, first add it without --ddl require. If you do not need DDL \
           capture, use --ddl off.",
};

pub const BACKUP_DENIED: ErrorCode = ErrorCode {
    code: "PGC-S86",
    title: "some roles cannot back up pgcapture's tables",
    text: "pg_dump fails unless its role may read the tables of DDL capture. pgcapture does not grant that to a \
           role that reads the other tables only through PUBLIC or through several groups.",
    next: "if such a role runs backups, pass --exclude-schema pgcapture to pg_dump, or make the role a member of \
           pg_read_all_data",
};

pub const OPTION_UNSUPPORTED: ErrorCode = ErrorCode {
    code: "PGC-S98",
    title: "this node does not support an option of the source",
    text: "A node with a newer release stored an option, or a value, that this node does not know. The \
           source is not captured, because ignoring the option could change its behaviour. PostgreSQL \
           retains WAL in the meantime.",
    next: "Upgrade this node, or remove the option: pgcapture source set NAME --unset-option OPTION.",
};

pub const TABLES_DROPPED: ErrorCode = ErrorCode {
    code: "PGC-S99",
    title: "the change stops the capture of tables",
    text: "The new patterns no longer match tables that are captured now, or the new publication omits their \
           changes. These changes are never delivered, and no gap is declared. Capturing the tables \
           again does not bring those changes back.",
    next: "If this is not intended, correct the patterns or the publication. If you capture the tables again later, dump them to \
           each consumer, resync each sink, and recopy them on each logical replica.",
};

pub const PARTITION_IDENTITY: ErrorCode = ErrorCode {
    code: "PGC-S88",
    title: "a partition's replica identity differs from its table's key",
    text: "Changes carry the key of the partitioned table, but each partition's replica identity decides which \
           old values PostgreSQL sends. Consumers and sinks can therefore miss a deleted row or a changed key, \
           and a logical replica can halt. REPLICA IDENTITY on a partitioned table does not apply to its \
           partitions.",
    next: "Run the statements shown in the warning, or give each partition an identity index on the table's \
           key. Then resync the table in each sink.",
};

pub const PGLOGICAL_LATE: ErrorCode = ErrorCode {
    code: "PGC-S94",
    title: "a table had rows before pglogical_output began to send it",
    text: "The node adds a new table or partition to the replication set within seconds, or when the source is \
           read again. The plugin does not send the changes from before that moment.",
    next: "Send the table's rows: `pgcapture dump start NAME --table SCHEMA.TABLE`, and \
           `pgcapture sink resync NAME` for each sink. Create partitions before \
           they get rows. Any restart of the source clears this warning, for example a node restart, or \
           `pgcapture source pause NAME` and `pgcapture source resume NAME`.",
};

pub const GENERATED_KEY: ErrorCode = ErrorCode {
    code: "PGC-S91",
    title: "changes lack a generated column of their table's key",
    text: "Before version 18, PostgreSQL sends no generated columns. Consumers and sinks can therefore take different \
           rows for the same one, and a logical replica can halt at an UPDATE or a DELETE.",
    next: "Make a unique index on ordinary columns the table's replica identity, or exclude the table. If all columns \
           of the key are generated, REPLICA IDENTITY FULL is enough. Then resync the table in each sink.",
};
