//! Error codes `PGC-I…`: the initial copy of a logical replica.

use super::ErrorCode;

pub const ALL: &[&ErrorCode] = &[
    &NO_TOOLS,
    &NOT_EMPTY,
    &SCHEMA_REJECTED,
    &REWRITTEN,
    &ENCODING,
    &NOT_WRITABLE,
    &EXTENSION_MISSING,
    &SAME_DATABASE,
    &NOTHING_TO_COPY,
    &SNAPSHOT_WAITS,
    &SCHEMA_UNREADABLE,
    &LOG_STARTS_TOO_LATE,
    &ROLE_MISSING,
    &REFERS_TO_UNCAPTURED,
    &DATABASE_PRIVILEGES,
    &SUPERUSER_CODE,
    &SCHEMA_CHANGED,
    &OID_COLUMNS,
    &PROMOTED_ROLE,
    &NO_STAND_INS,
    &OTHER_ENCODING,
    &DEFINITION_NOT_UTF8,
    &SNAPSHOT_UNCERTAIN,
    &OTHER_LOCALE,
    &PARTLY_PUBLISHED,
    &ENUM_HASH,
    &OTHER_WRITERS,
    &OPEN_TRANSACTION,
    &OPENS_SCHEMA,
    &UNUSED_OMITTED,
];

pub const NO_TOOLS: ErrorCode = ErrorCode {
    code: "PGC-I01",
    title: "pg_dump and pg_restore were not found for the source's version",
    text: "The schema is copied with pg_dump and pg_restore, on the node that runs the source. Their major \
           version must be the same as the source's or newer, because pg_dump refuses to dump a newer \
           server.",
    next: "install the PostgreSQL client tools of that major version on every node (on Debian and Ubuntu, \
           the package postgresql-client-MAJOR); if they are in a non-standard directory, set \
           PGCAPTURE_PG_BIN to it",
};

pub const NOT_EMPTY: ErrorCode = ErrorCode {
    code: "PGC-I02",
    title: "an object with that name already exists in the replica's database",
    text: "The initial copy creates the tables and their dependencies itself. It never writes to a table \
           that it did not create, because the existing rows would be mixed with the source's rows. The copy also \
           fails if an untrusted role owns an extension's object, because that role could make the copy run its code.",
    next: "specify an empty database in the url, or drop or rename the object named in the message",
};

pub const SCHEMA_REJECTED: ErrorCode = ErrorCode {
    code: "PGC-I03",
    title: "the replica rejected the source's schema",
    text: "A statement that creates a type, table, index or constraint failed on the replica. The whole step \
           was rolled back. Without --whole-schema, a function that only another function's body names is \
           not copied: create it on the replica, or add the replica with --whole-schema.",
    next: "fix the error that PostgreSQL reports; the copy is retried automatically, or immediately after \
           `pgcapture replica resume NAME`",
};

pub const REWRITTEN: ErrorCode = ErrorCode {
    code: "PGC-I04",
    title: "a table was rewritten during the initial copy",
    text: "TRUNCATE, VACUUM FULL, CLUSTER or an ALTER TABLE moved the table to a new file, which may appear \
           empty to the copy's snapshot. Or a column was renamed or dropped. The copy restarts with a new snapshot.",
    next: "the copy restarts automatically; if this repeats, stop such statements until the copy has finished, or \
           leave the table out with --tables",
};

pub const ENCODING: ErrorCode = ErrorCode {
    code: "PGC-I05",
    title: "the replica's database encoding cannot represent all of the source's text",
    text: "The replica's database must have the source's encoding, or UTF8, which can represent every other \
           encoding except SQL_ASCII. Otherwise a row with an unsupported character would stop the initial copy, \
           or stop replication later. A name must also fit into 63 bytes in the replica's encoding.",
    next: "recreate the replica's database: CREATE DATABASE … ENCODING … TEMPLATE template0, with the \
           source's encoding",
};

pub const NOT_WRITABLE: ErrorCode = ErrorCode {
    code: "PGC-I06",
    title: "the role cannot create tables on the replica",
    text: "The server is a standby or is read-only, or the role in the url lacks the CREATE privilege on the \
           database or on a schema. The initial copy creates tables, and a schema named pgcapture for its \
           own metadata. With --whole-schema, the role must also be a superuser or a member of the source's \
           owners. A definition that evaluates code is restored as its owner, who must be allowed to create it.",
    next: "specify the primary in the url, and grant the membership or privilege that the message names, for \
           example: GRANT CREATE ON DATABASE NAME TO ROLE; GRANT CREATE ON SCHEMA NAME TO ROLE;",
};

pub const EXTENSION_MISSING: ErrorCode = ErrorCode {
    code: "PGC-I07",
    title: "the replica's server lacks an extension",
    text: "A column, default or index of a captured table depends on an extension that is not installed on \
           the replica's server.",
    next: "install the extension's package on the replica's server; the initial copy runs CREATE EXTENSION \
           itself",
};

pub const SAME_DATABASE: ErrorCode = ErrorCode {
    code: "PGC-I08",
    title: "the replica is the source's own database",
    text: "Every captured change is written to a logical replica. Writing to the source's own database would \
           modify the rows that are being captured.",
    next: "specify another database or server in the url",
};

pub const NOTHING_TO_COPY: ErrorCode = ErrorCode {
    code: "PGC-I09",
    title: "no captured table matches",
    text: "A replica contains the tables that its source captures, or the subset that --tables selects. No \
           table qualifies.",
    next: "`pgcapture source show NAME` lists the captured tables; correct --tables, or capture more tables \
           with `pgcapture source set NAME --tables PATTERNS`",
};

pub const SNAPSHOT_WAITS: ErrorCode = ErrorCode {
    code: "PGC-I10",
    title: "the initial copy is waiting for open transactions on the source",
    text: "The copy's snapshot can be created only after all earlier write transactions have ended. A \
           transaction that stays open blocks the copy, but nothing else.",
    next: "end the transaction named in the message; the copy is retried automatically",
};

pub const SCHEMA_UNREADABLE: ErrorCode = ErrorCode {
    code: "PGC-I11",
    title: "pg_dump cannot read the source's schema",
    text: "pg_dump failed with the error quoted in the message. It connects as the source's role, which must \
           be able to read the captured tables.",
    next: "fix the error that pg_dump reports; the copy is retried automatically, or immediately after \
           `pgcapture replica resume NAME`",
};

pub const LOG_STARTS_TOO_LATE: ErrorCode = ErrorCode {
    code: "PGC-I12",
    title: "the source's change log does not reach back to the copy's snapshot",
    text: "Changes are applied starting at the copy's snapshot, but the source's change log begins later or \
           has a gap there. Applying it anyway would leave the replica silently missing changes.",
    next: "no action is needed if the source was just added: the copy is retried automatically; otherwise \
           check `pgcapture source show NAME`",
};

pub const ROLE_MISSING: ErrorCode = ErrorCode {
    code: "PGC-I13",
    title: "a role of the source does not exist on the replica's server",
    text: "A whole-schema copy includes owners, grants and policies. Roles belong to the server rather than \
           to a database, and are not copied.",
    next: "create the roles on the replica's server; `pg_dumpall --roles-only` on the source prints the \
           statements",
};

pub const REFERS_TO_UNCAPTURED: ErrorCode = ErrorCode {
    code: "PGC-I14",
    title: "a captured table references a table that is not captured",
    text: "A whole-schema copy creates uncaptured tables without rows, so a foreign key that references one \
           would be violated.",
    next: "capture the other table too, with `pgcapture source set NAME --tables PATTERNS`; or omit \
           --whole-schema",
};

pub const DATABASE_PRIVILEGES: ErrorCode = ErrorCode {
    code: "PGC-I15",
    title: "a role has different privileges on the replica's database than on the source's",
    text: "DDL is replayed as the role that originally ran it. The database's owner and grants are not \
           copied, so the replica halts when that role creates a schema. On PostgreSQL 15 and later, it \
           also halts when the owner creates a table in schema public.",
    next: "run the statements shown in the warning on the replica",
};

pub const SUPERUSER_CODE: ErrorCode = ErrorCode {
    code: "PGC-I16",
    title: "copying an object would run another role's code as a superuser",
    text: "The replica's role is a superuser. Creating or filling the named objects evaluates code that a role \
           without that privilege controls, such as a function or a domain check. pgcapture normally runs \
           such code as the object's owner, but here the owner is a superuser or cannot run the statement. \
           The code has not run.",
    next: "on the source, give the object to the named role: ALTER TABLE NAME OWNER TO ROLE; or review the \
           tables, domains and functions of that role that it uses, and give them to a superuser; for a \
           constraint, follow the message; the copy is retried automatically",
};

pub const SCHEMA_CHANGED: ErrorCode = ErrorCode {
    code: "PGC-I17",
    title: "the source's schema changed while the initial copy read it",
    text: "An object was altered or dropped between the copy's snapshot and the end of pg_dump. pg_dump may \
           then print definitions that the snapshot does not have, and that pgcapture has not checked for \
           code. The copy restarts with a new snapshot.",
    next: "no action is needed: the copy restarts automatically; if this repeats, pause the source's DDL \
           until the replica has started to copy rows",
};

pub const OID_COLUMNS: ErrorCode = ErrorCode {
    code: "PGC-I18",
    title: "a column stores OIDs, which differ on the replica",
    text: "A value of regclass or a similar type is the OID of an object. The initial copy transfers the \
           object's name, but later changes carry the OID, which identifies another object or none on the \
           replica.",
    next: "store the names as text, or run `pgcapture replica recopy NAME TABLE` after such a column changes",
};

pub const PROMOTED_ROLE: ErrorCode = ErrorCode {
    code: "PGC-I19",
    title: "a role is a superuser on the replica, but not on its source",
    text: "A replica with the whole schema runs a role's DDL, and the code in its objects, as the role with the \
           same name. To keep the source's role from gaining privileges, its objects and members are not \
           copied, and its DDL halts the replica. After a cutover, the old database is the replica.",
    next: "make the role NOSUPERUSER on the replica; or, if everyone who can act as it on the source may be a \
           superuser on the replica, run there: ALTER ROLE NAME SET pgcapture.replay_as_superuser = on;",
};

pub const NO_STAND_INS: ErrorCode = ErrorCode {
    code: "PGC-I20",
    title: "the source's DDL and code run with all privileges of the replica's role",
    text: "Without --whole-schema, each role of the source normally acts on the replica through its own \
           stand-in role. The replica's role cannot create and manage such roles, so it owns all objects and \
           runs all DDL itself. Any role that can create a view or a function on the source can then use the \
           privileges of the replica's role.",
    next: "give the replica's role CREATEROLE, and the ownership or ADMIN OPTION that the message names; then \
           pause and resume a running replica; or add the replica with --whole-schema; otherwise give that \
           role no privileges beyond the replicated tables",
};

pub const OTHER_ENCODING: ErrorCode = ErrorCode {
    code: "PGC-I21",
    title: "the replica's database has a different encoding from the source",
    text: "Text keeps its characters, but not its bytes. For text that is not ASCII, the replica therefore gets \
           different results from md5, octet_length, casts to bytea, byte escapes in literals, and the hash function \
           of a partitioned table. A role whose name is not ASCII logs in with the name's bytes in UTF8.",
    next: "give the replica's database the source's encoding; or check the objects that the message names, and run \
           `pgcapture replica verify NAME` after the copy and after migrations",
};

pub const DEFINITION_NOT_UTF8: ErrorCode = ErrorCode {
    code: "PGC-I22",
    title: "a definition in the source cannot be converted to UTF-8",
    text: "The schema is transferred as UTF-8. A name, default, comment or function body in the source has a byte \
           that is not valid UTF-8 in a SQL_ASCII database, or that has no Unicode character in another encoding. \
           The copy is retried, and continues when the definition is corrected.",
    next: "find the bytes that the message names in the output of `pg_dump --schema-only`, and correct that \
           definition on the source",
};

pub const SNAPSHOT_UNCERTAIN: ErrorCode = ErrorCode {
    code: "PGC-I23",
    title: "the source's server may have lost transactions that the initial copy contains",
    text: "The server restarted or failed over before its changes had been captured up to the copy's snapshot. The copy \
           is repeated with a new snapshot. After a restart, it keeps the pieces that have not changed.",
    next: "no action is needed",
};

pub const OTHER_LOCALE: ErrorCode = ErrorCode {
    code: "PGC-I24",
    title: "the replica's database has a different locale from the source",
    text: "Text is sorted differently there, and functions such as lower() can give other results. A generated column \
           can then get other values. In a table that is partitioned by ranges of text, a row can belong to another \
           partition. That stops the copy, or loses the row when a partition is later dropped or detached.",
    next: "create the replica's database from template0 with the source's locale; or check the objects that depend on \
           the locale",
};

pub const PARTLY_PUBLISHED: ErrorCode = ErrorCode {
    code: "PGC-I25",
    title: "the publication omits operations, columns or referenced rows of a copied table",
    text: "The replica gets the source's whole table definition. An unpublished column gets its default there, or NULL, \
           and `replica verify` does not compare it. The copy fails if that violates NOT NULL, or if a foreign key \
           references a row that a row filter omits. An unpublished operation, such as DELETE, never reaches the replica.",
    next: "publish the operations, columns and rows, or leave the table out with --tables; otherwise do not use these columns on \
           the replica",
};

pub const ENUM_HASH: ErrorCode = ErrorCode {
    code: "PGC-I26",
    title: "a table is partitioned by the hash of an enum",
    text: "The hash of an enum's label depends on its OID, which differs on the replica. The rows would belong to other \
           partitions there, so the partitions cannot be copied.",
    next: "partition the table by a list of labels or by another column, or leave it out with --tables",
};

pub const OTHER_WRITERS: ErrorCode = ErrorCode {
    code: "PGC-I27",
    title: "other roles could read or replace the replicated tables",
    text: "The initial copy uses the schemas and stand-in roles that already exist on the replica. Unless the replica's \
           role is a superuser, a schema's owner can drop and recreate any table in it. A role that can act as a stand-in \
           owns that stand-in's tables.",
    next: "if these roles must not have such access, change the schema's owner, revoke the role's membership in the \
           stand-in, or make the stand-in NOLOGIN",
};

pub const OPEN_TRANSACTION: ErrorCode = ErrorCode {
    code: "PGC-I28",
    title: "another role has an open transaction in the replica's database",
    text: "During a copy, event triggers keep other roles from changing the copied objects. A transaction that \
           began earlier could still change them, and so make its own code run as a superuser. The copy is retried.",
    next: "end the transaction that the message names",
};

pub const OPENS_SCHEMA: ErrorCode = ErrorCode {
    code: "PGC-I29",
    title: "the source's roles will get access to an existing schema",
    text: "The initial copy puts objects into a schema that already has other objects. The source's code can then call \
           each function in it that PUBLIC may execute. If the replica's role owns the schema, the source's DDL can also \
           rename it.",
    next: "move the objects that must stay private to another schema, or leave that schema's tables out with --tables",
};

pub const UNUSED_OMITTED: ErrorCode = ErrorCode {
    code: "PGC-I30",
    title: "the replica will lack an object that later DDL may need",
    text: "The source has an extension, enum, sequence or routine that no captured table uses yet, and the initial copy \
           cannot create it on the replica. The replica can halt when a migration first uses it in a captured table.",
    next: "if a migration may use the object, install or move the extension so that it is in the same schema as on the source, \
           or rename the replica's conflicting object",
};
