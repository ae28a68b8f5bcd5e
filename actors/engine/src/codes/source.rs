//! Error codes `PGC-S…`: sources, including their PostgreSQL server, slot and publication.

use super::Explanation;

pub const ALL: &[&Explanation] = &[
    &BAD_URL,
    &UNREACHABLE,
    &LOGIN_REFUSED,
    &TLS_FAILED,
    &DATABASE_MISSING,
    &READ_ONLY,
    &WAL_LEVEL,
    &NO_REPLICATION_RIGHT,
    &PRIVILEGE_MISSING,
    &NO_FREE_SLOT,
    &NO_FREE_WALSENDER,
    &SLOT_IN_USE,
    &SLOT_MISSING,
    &SLOT_INVALIDATED,
    &SLOT_OTHER_PLUGIN,
    &PGLOGICAL_UNUSABLE,
    &PGLOGICAL_TABLES,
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
    &SLOT_OF_ANOTHER,
    &OPEN_TRANSACTION,
    &POOLER,
    &HISTORY_DIVERGED,
    &HISTORY_UNKEPT,
    &TABLES_MISSING,
    &PUBLICATION_PARTIAL,
    &SYNCHRONOUS,
    &PARTITIONS_RENAMED,
    &DDL_MISSING,
    &DDL_OUTDATED,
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
    FENCED.code,
];

/// Codes with which an agent halts at a declared gap, which an operator can then accept.
pub const GAP: &[&str] = &[
    SLOT_MISSING.code,
    SLOT_INVALIDATED.code,
    POSITION_AHEAD.code,
    PUBLICATION_DROPPED.code,
    WAL_GUARD.code,
    OTHER_SERVER.code,
];

/// Placeholder for the source name in the next steps of the [`GAP`] codes. A running agent replaces
/// it with its source's name.
pub const NAME: &str = "NAME";

pub const BAD_URL: Explanation = Explanation {
    code: "PGC-S01",
    title: "the URL of a source cannot be read",
    text: "A source is named by a URL as libpq reads them. Nothing was connected and nothing \
           changed.",
    next: "Write it as postgres://user@host:5432/database and give the password by reference \
           (env: or file:).",
};

pub const UNREACHABLE: Explanation = Explanation {
    code: "PGC-S02",
    title: "PostgreSQL cannot be reached",
    text: "No host of the URL took a connection in time. The slot keeps the WAL meanwhile, so \
           nothing is lost, but the source's disk fills.",
    next: "Check host, port and firewall, and that PostgreSQL listens there \
           (listen_addresses). A captured source whose server has moved: \
           `pgcapture source set NAME --url URL`.",
};

pub const LOGIN_REFUSED: Explanation = Explanation {
    code: "PGC-S03",
    title: "PostgreSQL refused the login",
    text: "Wrong password, unknown user, or no line of pg_hba.conf allows this user, database \
           and address. Replication connections that name a database match the lines of that \
           database.",
    next: "Check user, password and pg_hba.conf on the server. A captured source takes \
           a new password by `pgcapture source set NAME --url URL`; a password file that is corrected is read again by \
           itself.",
};

pub const TLS_FAILED: Explanation = Explanation {
    code: "PGC-S04",
    title: "no trusted TLS with PostgreSQL",
    text: "The URL asks for TLS and the server has none, or its certificate is not trusted or \
           is for another host.",
    next: "Check sslmode, sslrootcert and the server's ssl settings.",
};

pub const DATABASE_MISSING: Explanation = Explanation {
    code: "PGC-S05",
    title: "the database does not exist",
    text: "The server is there; the database of the URL is not.",
    next: "Correct the database in the URL. A source that is captured already: `pgcapture source set NAME \
           --url URL`; if the database was dropped for good: `pgcapture source rm NAME --keep-slot --yes`.",
};

pub const READ_ONLY: Explanation = Explanation {
    code: "PGC-S06",
    title: "the server is read-only",
    text: "It is a standby, or every session there is read-only; slots are made and advanced \
           on a primary. An address may lead to a standby for a moment: it is tried again by itself.",
    next: "If it lasts, name the primary, or all hosts of the cluster.",
};

pub const WAL_LEVEL: Explanation = Explanation {
    code: "PGC-S07",
    title: "wal_level is not logical",
    text: "Without wal_level = logical the WAL does not hold what decoding needs.",
    next: "Run this on the source and restart PostgreSQL: ALTER SYSTEM SET wal_level = logical;",
};

pub const NO_REPLICATION_RIGHT: Explanation = Explanation {
    code: "PGC-S08",
    title: "the role may not replicate",
    text: "A slot can be read only by a role with the attribute REPLICATION (or a superuser).",
    next: "Run as a superuser: ALTER ROLE … REPLICATION; On managed services grant their \
           replication role (rds_replication, …).",
};

pub const PRIVILEGE_MISSING: Explanation = Explanation {
    code: "PGC-S09",
    title: "a privilege is missing",
    text: "PostgreSQL refuses a statement that the role has no right to.",
    next: "Grant what the message names, or run the printed SQL as the owner.",
};

pub const NO_FREE_SLOT: Explanation = Explanation {
    code: "PGC-S10",
    title: "no replication slot is free",
    text: "All max_replication_slots are taken. A slot that nobody uses also keeps WAL for \
           ever.",
    next: "Drop a slot that nobody needs (pg_replication_slots), or raise \
           max_replication_slots and restart PostgreSQL.",
};

pub const NO_FREE_WALSENDER: Explanation = Explanation {
    code: "PGC-S11",
    title: "no walsender is free",
    text: "All max_wal_senders are taken.",
    next: "Close replication connections that nobody needs (pg_stat_replication), or raise \
           max_wal_senders and restart PostgreSQL.",
};

pub const SLOT_IN_USE: Explanation = Explanation {
    code: "PGC-S12",
    title: "the slot is in use",
    text: "One client at a time may read a slot. The message names the process that has it.",
    next: "Stop the other client; if nobody needs it: SELECT pg_terminate_backend(PID);",
};

pub const SLOT_MISSING: Explanation = Explanation {
    code: "PGC-S13",
    title: "the slot does not exist",
    text: "It was never made, was dropped, or the server was rebuilt. Whatever was committed \
           since the last confirmed position and is no longer in a slot cannot be read: a new \
           slot starts later.",
    next: "Go on with a new slot, the gap declared to consumers: pgcapture source resume NAME \
           --accept-gap. A source that has captured nothing yet is removed and added again.",
};

pub const SLOT_INVALIDATED: Explanation = Explanation {
    code: "PGC-S14",
    title: "the slot was invalidated",
    text: "The server threw away WAL that the slot still needed (max_slot_wal_keep_size, \
           idle_replication_slot_timeout, rows removed on a standby). The changes in it \
           cannot be read any more: this is a gap.",
    next: "Go on with a new slot, the gap declared to consumers: pgcapture source resume NAME \
           --accept-gap; then fill the gap from the tables.",
};

pub const SLOT_OTHER_PLUGIN: Explanation = Explanation {
    code: "PGC-S15",
    title: "the slot belongs to another output plugin",
    text: "pgcapture reads slots of pgoutput and pglogical_output. The slot was made for something \
           else and that client's position would be lost.",
    next: "Choose another slot name.",
};

pub const PGLOGICAL_UNUSABLE: Explanation = Explanation {
    code: "PGC-S95",
    title: "pglogical_output cannot be used in this database",
    text: "The plugin must be installed, pglogical be in shared_preload_libraries, and the database be \
           in UTF8 and a pglogical node. A slot that is there needs the replication set that was made \
           with it. The build that comes with the Go program needs no set, and a database that is no node.",
    next: "Use pgoutput, which needs none of this. Or preload pglogical, then: CREATE EXTENSION \
           pglogical; SELECT pglogical.create_node('provider', 'dbname=' || current_database());",
};

pub const PGLOGICAL_TABLES: Explanation = Explanation {
    code: "PGC-S96",
    title: "pglogical_output treats tables otherwise than the publication says",
    text: "It sends the tables of a replication set, which is kept equal to the publication. A set takes \
           only tables whose replica identity is an index, and DROP TABLE needs CASCADE for them. The \
           build that comes with the Go program sends every table.",
    next: "Use pgoutput where that matters. A table that is not taken needs a primary key and REPLICA \
           IDENTITY DEFAULT, or is left out with --exclude.",
};

pub const TYPE_UNKNOWN: Explanation = Explanation {
    code: "PGC-S97",
    title: "the type of a column is not known any more",
    text: "pglogical_output sends no types, so they are looked up when a change is read. The column was \
           dropped, renamed or given another type since. Its values are delivered with type OID 0.",
    next: "Dump the table if consumers need these values. Let the source catch up before such a change \
           of the schema, or use pgoutput.",
};

pub const SLOT_OTHER_DATABASE: Explanation = Explanation {
    code: "PGC-S16",
    title: "the slot belongs to another database",
    text: "A logical slot sees the changes of one database only.",
    next: "Choose another slot name, or correct the database in the URL.",
};

pub const SLOT_EXISTS: Explanation = Explanation {
    code: "PGC-S17",
    title: "a slot of that name exists",
    text: "It may belong to somebody else, and its position is not at the start of this \
           source.",
    next: "Choose another slot name, or drop the slot if nobody needs it.",
};

pub const PUBLICATION_MISSING: Explanation = Explanation {
    code: "PGC-S18",
    title: "the publication does not exist",
    text: "The slot cannot be decoded without it. On PostgreSQL 14 to 17 a slot that has to \
           decode a change from a moment without publication fails there for ever, even after \
           the publication is made again; on 18 those changes are left out with a warning. \
           Both are gaps.",
    next: "Make the publication before the slot; if it was dropped while changes were \
           written, drop and make the slot too.",
};

pub const IDENTITY_MISSING: Explanation = Explanation {
    code: "PGC-S19",
    title: "a table has no replica identity",
    text: "A table in a publication of UPDATE and DELETE without usable replica identity \
           makes the application's own UPDATE and DELETE fail, so it is never added. From \
           PostgreSQL 18 on they fail as well where the identity is the full row and a generated \
           column of it is not published.",
    next: "Add a primary key, exclude the table, or run: ALTER TABLE … REPLICA IDENTITY FULL; With \
           generated columns on 18 the identity must be a key.",
};

pub const BINARY_MISSING: Explanation = Explanation {
    code: "PGC-S20",
    title: "a column type has no binary form",
    text: "PostgreSQL sends a column of such a type as text, and the others in binary form. But an \
           array, composite or range that holds such a type has a binary form by name only, and one \
           value of it ends a stream in binary form. From there on PostgreSQL sends every column as \
           text; common types get their binary form back, others stay text until the source starts \
           again.",
    next: "Nothing; exclude the table if you need the binary form of rare types elsewhere.",
};

pub const CONNECTION_LOST: Explanation = Explanation {
    code: "PGC-S21",
    title: "the connection to PostgreSQL was lost",
    text: "The server ended, the network broke, or nothing was heard in time. Reading starts \
           again at the last durable position.",
    next: "Nothing; it is tried again by itself. If it lasts, look into the server's log.",
};

pub const SERVER_UNAVAILABLE: Explanation = Explanation {
    code: "PGC-S22",
    title: "PostgreSQL cannot serve now",
    text: "It starts, stops, recovers or is out of connections or memory.",
    next: "Nothing; it is tried again by itself. If it lasts, look into the server's log.",
};

pub const MESSAGE_TOO_LARGE: Explanation = Explanation {
    code: "PGC-S23",
    title: "a change is larger than the limit",
    text: "One row of the stream is larger than the configured limit. It cannot be left out \
           without a gap, so the source stands still.",
    next: "Raise limits.max_row in the node's configuration and restart the node.",
};

pub const PROTOCOL_BROKEN: Explanation = Explanation {
    code: "PGC-S24",
    title: "PostgreSQL sent what cannot be understood",
    text: "The bytes do not follow the protocol: something between (a proxy, a pooler) speaks \
           another one, or the server is of an unknown kind.",
    next: "Connect to PostgreSQL itself, not through a connection pooler.",
};

pub const REFUSED: Explanation = Explanation {
    code: "PGC-S25",
    title: "PostgreSQL refused a statement",
    text: "The message is the server's own.",
    next: "Read the message; the server's log has the statement.",
};

pub const VERSION_TOO_OLD: Explanation = Explanation {
    code: "PGC-S26",
    title: "the server is too old",
    text: "pgcapture reads PostgreSQL 14 and newer: binary decoding came with it.",
    next: "Upgrade the source.",
};

pub const STANDBY: Explanation = Explanation {
    code: "PGC-S27",
    title: "the source is a standby",
    text: "A standby takes neither publications nor (before 16) logical slots.",
    next: "Name the primary.",
};

pub const OTHER_SERVER: Explanation = Explanation {
    code: "PGC-S28",
    title: "this is another server than before",
    text: "The system identifier differs from the one that the source was read from: it was made by \
           another initdb, and has nothing of what was captured.",
    next: "Correct the address: `pgcapture source set NAME --url URL`; if the server was rebuilt or upgraded, \
           go on with it, the gap declared to consumers: pgcapture source resume NAME --accept-gap.",
};

pub const POSITION_AHEAD: Explanation = Explanation {
    code: "PGC-S29",
    title: "the slot has moved past the log",
    text: "The server's confirmed position is later than the log's end: another client has \
           read the slot, or the log was lost. PostgreSQL would skip the changes between \
           without a word.",
    next: "Restore the log, or go on with a new slot, the gap declared to consumers: pgcapture \
           source resume NAME --accept-gap.",
};

pub const CATCH_UP_UNAVAILABLE: Explanation = Explanation {
    code: "PGC-S30",
    title: "the backlog cannot be read by COPY",
    text: "Catching up needs a second free slot and the slot functions. The source is \
           followed by walsender instead: slower, nothing is lost.",
    next: "Raise max_replication_slots by one to catch up faster.",
};

pub const WAL_UNAVAILABLE: Explanation = Explanation {
    code: "PGC-S35",
    title: "the log reader cannot be used",
    text: "It needs a physical replication connection, which most managed services refuse, a database in UTF8 \
           and a slot of pgoutput. The slot decodes instead: slower, nothing is lost.",
    next: "Add a line `host replication ROLE ADDRESS scram-sha-256` to pg_hba.conf and reload, or choose \
           --reader slot.",
};

pub const READER_DIFFERS: Explanation = Explanation {
    code: "PGC-S36",
    title: "the log reader and pgoutput differ",
    text: "agent.verify_reader has compared a sample. The slot decodes from now on, until the source is started \
           anew; changes that the log reader has sent may be wrong.",
    next: "Run `pgcapture source set NAME --reader slot`, have consumers get the existing rows again, and report \
           it with the positions and the server's version.",
};

pub const STALE_CACHE: Explanation = Explanation {
    code: "PGC-S37",
    title: "rows may be missing or misnamed after a change to a partitioned table or a schema",
    text: "PostgreSQL's pgoutput does not notice when a partitioned table is renamed or moved. Versions before 18 \
           also miss renamed schemas, and 14 misses attached and detached partitions. pgcapture reconnects to correct this. \
           Without DDL capture it can do so only some seconds later. Rows that the altering transaction itself \
           wrote after the change cannot be corrected if it also wrote to the table before the change.",
    next: "Send the table's rows again: `pgcapture dump start NAME --table SCHEMA.TABLE`; check replicas with \
           `pgcapture replica verify NAME`. Enable DDL capture, and commit after such a statement. `pgcapture source pause NAME` \
           and `pgcapture source resume NAME` clear this warning.",
};

pub const OLD_ROW_DEFAULTS: Explanation = Explanation {
    code: "PGC-S38",
    title: "old rows of a partitioned table may have NULL instead of a default",
    text: "With REPLICA IDENTITY FULL, PostgreSQL 14 sends NULL for a column that was added with a default after \
           the row was written. pgcapture restores the value with the plugin test_decoding on a temporary copy of \
           the slot. That failed, and is retried every minute. New rows are not affected.",
    next: "Install PostgreSQL's contrib modules and keep two of max_replication_slots free. Or run VACUUM FULL on \
           the table, which stores the default in every row. `pgcapture source pause NAME` and \
           `pgcapture source resume NAME` clear this warning.",
};

pub const NO_BINARIES: Explanation = Explanation {
    code: "PGC-S31",
    title: "no PostgreSQL programs were found",
    text: "A throw-away server needs initdb, postgres and pg_ctl.",
    next: "Install PostgreSQL (Debian: apt install postgresql) or set PGCAPTURE_PG_BIN to its \
           bin directory.",
};

pub const LOCAL_SERVER: Explanation = Explanation {
    code: "PGC-S32",
    title: "the throw-away PostgreSQL does not start",
    text: "The message carries what the server wrote.",
    next: "Read the message; see that the temporary directory is writable and has some 100 MB \
           free.",
};

pub const PUBLICATION_DROPPED: Explanation = Explanation {
    code: "PGC-S33",
    title: "the publication was dropped or changed under way",
    text: "Changes that were written without it are not in the stream.",
    next: "Make the publication again, then go on with a new slot, the gap declared to consumers: \
           pgcapture source resume NAME --accept-gap.",
};

pub const PIPELINE_REBUILT: Explanation = Explanation {
    code: "PGC-S34",
    title: "a part of the pipeline failed and all of it was built again",
    text: "An actor or task panicked, or the log closed. The pipeline is built again from the durable \
           end of the log, so nothing is lost and nothing is written twice.",
    next: "report the message if it comes again: it is a defect of pgcapture",
};

pub const FENCED: Explanation = Explanation {
    code: "PGC-S50",
    title: "a newer agent of this cluster reads the slot",
    text: "The source was given to another node, under a newer epoch, while this agent was paused or \
           cut off. It has stopped for good and writes nothing more; the newer one goes on.",
    next: "Nothing. If it happens again and again, look for nodes that are often paused, or for two \
           clusters with the same identity.",
};

pub const WAL_GUARD: Explanation = Explanation {
    code: "PGC-S51",
    title: "the source keeps more WAL for the slot than wal_guard allows",
    text: "What happens at the limit is its policy. alert: it is told only, and the source's disk fills \
           further. spill, in a cluster: the slot is let go as far as the log of the node that reads it \
           goes; consumers read on from there, and get a declared gap if that node is lost before they \
           have. drop_with_gap: the slot is let go, which is a gap, and the source halts.",
    next: "See why the slot does not move: a log that takes nothing, consumers that do not \
           acknowledge, a long transaction. When the source has halted, go on with a new slot, the gap \
           declared to consumers: pgcapture source resume NAME --accept-gap. Another limit: \
           `pgcapture source set NAME --wal-budget SIZE`.",
};

pub const LEASE_LOST: Explanation = Explanation {
    code: "PGC-S52",
    title: "the node cannot prove its right to the source",
    text: "It does not hear from the majority of the cluster. The agent has let go of the slot and \
           goes on when the right is back, or another node does.",
    next: "Nothing; check the network between the nodes if it lasts.",
};

pub const NOT_ATTESTED: Explanation = Explanation {
    code: "PGC-S53",
    title: "a position of the slot cannot be agreed on",
    text: "Where the slot is the durable truth, the cluster has to know how far it was let go before \
           it is. That could not be recorded.",
    next: "Check that the cluster has a majority; it is tried again by itself.",
};

pub const PGOUTPUT_VIOLATION: Explanation = Explanation {
    code: "PGC-S40",
    title: "the stream does not follow the pgoutput protocol",
    text: "A message was damaged or came where it cannot come. Nothing of it was written. The \
           source connects again from the durable end of the log, so nothing is lost or sent twice.",
    next: "Nothing, if it happens once. If it comes again at the same LSN, look for a proxy between \
           pgcapture and PostgreSQL and compare the server's major version with the supported ones.",
};

pub const ROW_TOO_LARGE: Explanation = Explanation {
    code: "PGC-S41",
    title: "a row is larger than the limit",
    text: "One row (or logical message) takes more bytes than the source allows. The source stops \
           before it: nothing is left out, and PostgreSQL keeps the WAL.",
    next: "Raise limits.max_row in the node's configuration above the size in the message and \
           restart the node: nothing is lost.",
};

pub const TEXT_NOT_UTF8: Explanation = Explanation {
    code: "PGC-S42",
    title: "a text has no translation to UTF-8",
    text: "The database has another encoding than UTF-8, and holds a text that PostgreSQL cannot \
           convert. Nothing stops: from there on texts are read as they are stored and translated \
           by the node. One without translation is delivered as its bytes, unchanged, also where \
           the type is text; a consumer must expect bytes that are no UTF-8 there.",
    next: "Nothing, or correct the text in the database.",
};

pub const TOO_MANY_RELATIONS: Explanation = Explanation {
    code: "PGC-S43",
    title: "too many tables on one connection",
    text: "PostgreSQL described more relations than a connection may hold in memory. The source \
           connects again, which starts the count anew.",
    next: "Nothing, if it happens after weeks of creating and dropping tables. Otherwise spread the \
           tables over several publications and sources.",
};

pub const TOO_MANY_CHANGES: Explanation = Explanation {
    code: "PGC-S44",
    title: "a transaction has more than four billion changes",
    text: "A position inside a transaction is a number of 32 bits, as old consumers expect it. The \
           source stops inside the transaction.",
    next: "Drop the slot, create it again after the transaction and dump the table; split such \
           transactions from then on.",
};

pub const HISTORY_DIVERGED: Explanation = Explanation {
    code: "PGC-S65",
    title: "the history of the server is another one",
    text: "A standby was promoted that lacked something, or a data directory was restored: transactions \
           that were captured are not there any more. Consumers are told which part of the stream was \
           undone, and get every change of the new history after that.",
    next: "Nothing for the capture. Rows that were undone may still be with consumers: dump the tables \
           again, and have PostgreSQL wait for its standbys (synchronized_standby_slots, from 17 on).",
};

pub const HISTORY_UNKEPT: Explanation = Explanation {
    code: "PGC-S66",
    title: "the new history of the server cannot be agreed on yet",
    text: "The server was promoted or restored and lacks what was captured. Nodes of an older version \
           would misread the positions after that, so nothing is read before all nodes have the new one.",
    next: "Finish the upgrade of the cluster; `pgcapture cluster status` shows which node keeps it back.",
};

pub const SLOT_OF_ANOTHER: Explanation = Explanation {
    code: "PGC-S70",
    title: "the slot belongs to another installation",
    text: "A slot that is read by two loses changes for both: each gets what the other one has not \
           confirmed yet. The comment of the publication names the installation that reads the slot; \
           where there is none, the server knows that somebody has read it. Nothing was read and nothing \
           changed.",
    next: "Leave the slot to the other installation: `pgcapture source rm NAME --keep-slot --yes`. If that \
           one is gone for good: `pgcapture source set NAME --take-slot`.",
};

pub const OPEN_TRANSACTION: Explanation = Explanation {
    code: "PGC-S71",
    title: "an open transaction holds up the making of the slot",
    text: "PostgreSQL makes a logical slot only once every transaction has ended that was open when it \
           began, in all databases of the server. The application is not disturbed meanwhile.",
    next: "Wait for the transaction to end, or end the process that the message names: SELECT \
           pg_terminate_backend(PID);",
};

pub const POOLER: Explanation = Explanation {
    code: "PGC-S72",
    title: "the address leads to a connection pooler",
    text: "It passes SQL on and refuses replication, as pgbouncer does before 1.23. Nobody could read \
           a slot made through it, and it would keep WAL for ever: nothing was made.",
    next: "Name PostgreSQL's own host and port, not those of the pooler.",
};

pub const TABLES_MISSING: Explanation = Explanation {
    code: "PGC-S80",
    title: "tables that match --tables are not captured",
    text: "The publication does not hold them: somebody took them out, they were made by a role that \
           pgcapture may not act for, or their UPDATE and DELETE would fail in the application. Their \
           changes are missing from the stream until they are added.",
    next: "`pgcapture source show NAME -o json` lists them with the reason and the statement that helps. \
           Rows that were written before a table was added come with: pgcapture dump start NAME --table \
           SCHEMA.TABLE. What is not to be captured belongs into --exclude.",
};

pub const PUBLICATION_PARTIAL: Explanation = Explanation {
    code: "PGC-S81",
    title: "the publication leaves out changes of captured tables",
    text: "Its option publish lacks INSERT, UPDATE, DELETE or TRUNCATE, or a table has a row filter or a \
           list of columns. PostgreSQL sends the rest only, and says so to nobody.",
    next: "Run the statement that the warning shows, if all changes are wanted.",
};

pub const SYNCHRONOUS: Explanation = Explanation {
    code: "PGC-S82",
    title: "synchronous_standby_names counts pgcapture as a standby",
    text: "With * every client that reads WAL counts, and a commit may wait for it. pgcapture is no copy of \
           the database. While enough other standbys are there it reports no flushed position, so that \
           nobody waits for it; without them commits wait until it has stored their changes, in a cluster \
           until consumers have acknowledged them.",
    next: "Name the standbys that commits shall wait for, without *, or none: \
           ALTER SYSTEM SET synchronous_standby_names = '…'; SELECT pg_reload_conf();",
};

pub const PARTITIONS_RENAMED: Explanation = Explanation {
    code: "PGC-S83",
    title: "rows of partitioned tables come under other names than before",
    text: "Somebody has changed the publication's option publish_via_partition_root. With it rows carry the \
           name of the partitioned table, without it that of their partition: consumers that look for the \
           other name get none of them.",
    next: "Run the statement that the warning shows, or change the consumers.",
};

pub const DDL_OUTDATED: Explanation = Explanation {
    code: "PGC-S90",
    title: "the event triggers are those of an earlier release",
    text: "The node updates the event triggers itself, but its role may not do so in this database. Until they are \
           updated, pg_dump fails for roles that are not superusers, the first rows of new tables are not captured, and \
           replicas cannot check the statements that they replay.",
    next: "Have an administrator of the database run what this prints: pgcapture source ddl install NAME --print.",
};

pub const DDL_MISSING: Explanation = Explanation {
    code: "PGC-S84",
    title: "the source's DDL is not in its stream",
    text: "Event triggers record every statement that changes the schema. Only a superuser may make them, or on \
           managed services a role that the provider names; and the publication must hold the table \
           pgcapture.ddl_logs. Rows are captured all the same, each with the columns that it had.",
    next: "Have an administrator of the database run what this prints: pgcapture source ddl install NAME --print. \
           Whoever needs no DDL says --ddl off.",
};
