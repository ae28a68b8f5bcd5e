//! Error codes `PGC-A01` to `PGC-A22`: applying a change log to a logical replica.

use super::ErrorCode;

pub const ALL: &[&ErrorCode] = &[
    &SECOND_APPLIER,
    &NO_POSITION,
    &NO_PRIVILEGE,
    &GAP,
    &BROKEN_LOG,
    &ROW_MISSING,
    &ROW_EXISTS,
    &VALUES_REJECTED,
    &TABLE_DIFFERS,
    &DDL_FAILED,
    &FOREIGN_POSITION,
    &DDL_OUTCOME_DIFFERS,
    &DDL_WOULD_DROP,
    &RECOPY_REJECTED,
    &SUBSCRIPTION_RESERVED,
    &EVICTED,
    &BLOCKED,
    &POSITION_CHANGED,
    &UNVERIFIED,
    &UNTRUSTED_OWNER,
    &SCHEMA_DRIFT,
    &SCHEMA_UNCHECKED,
    &ROWS_DIFFER,
    &ROWS_UNCHECKED,
];

pub const SECOND_APPLIER: ErrorCode = ErrorCode {
    code: "PGC-A01",
    title: "another applier is writing to the database",
    text: "A database can have only one applier, whether from this pgcapture or from the Go pgcapture. The \
           applier holds an advisory lock for the duration of its session. After a failover, the new owner \
           terminates the previous owner's applier, unless that node ran release 0.2.0 or earlier. An applier also waits \
           for a transaction that has run DDL while the replica was paused.",
    next: "end that transaction, stop the other applier, or specify another database; `SELECT * FROM pg_stat_activity` \
           shows the process named in the message",
};

pub const NO_POSITION: ErrorCode = ErrorCode {
    code: "PGC-A02",
    title: "the database has no position in this change log",
    text: "`pgcapture.sources` has no row for the change log, so the applier cannot determine which changes \
           the tables already contain. Starting from a guessed position could skip changes or apply them \
           twice.",
    next: "first copy the source into an empty database, which records a position; or specify the start \
           position if you know it",
};

pub const NO_PRIVILEGE: ErrorCode = ErrorCode {
    code: "PGC-A03",
    title: "the role lacks the privilege to apply changes",
    text: "Triggers and foreign keys have already run on the source and must not run again, so the applier \
           sets `session_replication_role` to `replica`. This requires a superuser, or the SET privilege \
           on that parameter (PostgreSQL 15 and later).",
    next: "connect as a superuser, or run: GRANT SET ON PARAMETER session_replication_role TO ROLE; On a \
           managed service, connect as the provider's administrator role (docs/managed-postgres.md)",
};

pub const GAP: ErrorCode = ErrorCode {
    code: "PGC-A04",
    title: "the change log has a gap",
    text: "Changes were lost before they reached the change log, or the source was reverted to an earlier \
           state. Applying changes after the gap would make the database silently diverge from its source.",
    next: "copy the source into an empty database again",
};

pub const BROKEN_LOG: ErrorCode = ErrorCode {
    code: "PGC-A05",
    title: "the change log contains an incomplete transaction",
    text: "The change log contains changes without the BEGIN of their transaction, or an entry that is not a \
           valid change. No part of the transaction was applied.",
    next: "check whether another program writes to the change log; if none does, copy the source into an \
           empty database again",
};

pub const ROW_MISSING: ErrorCode = ErrorCode {
    code: "PGC-A06",
    title: "the row to change is missing or not unique",
    text: "An UPDATE or DELETE from the source matches no row in the database, or more than one. Another \
           client has written to the table, or the table was not copied completely.",
    next: "correct the row named in the message, or choose another conflict rule",
};

pub const ROW_EXISTS: ErrorCode = ErrorCode {
    code: "PGC-A07",
    title: "a new row conflicts with an existing row",
    text: "A row from the source cannot be written, because the database has a row with the same key, or \
           with the same value in another unique column. Another client has written to the table. \
           The conflict policy `overwrite` replaces only a row that has the key of an inserted row.",
    next: "delete the conflicting row on the replica",
};

pub const VALUES_REJECTED: ErrorCode = ErrorCode {
    code: "PGC-A08",
    title: "the database rejected the values of a change",
    text: "The column has a different type than on the source, or a constraint that the source does not have. \
           A constraint that both have can also reject the row here, for example if it reads the clock or another \
           table, or writes to one.",
    next: "alter the table to match the source's table; if it matches, drop the named constraint from this database",
};

pub const TABLE_DIFFERS: ErrorCode = ErrorCode {
    code: "PGC-A09",
    title: "the database lacks a table or column that a change needs",
    text: "The table or a column is missing. Schema changes are applied only if the source captures DDL.",
    next: "alter the table to match the source's table",
};

pub const DDL_FAILED: ErrorCode = ErrorCode {
    code: "PGC-A10",
    title: "a schema change could not be replayed",
    text: "The statement succeeded on the source but fails on the replica, would use another object there, or its text is unknown. All \
           earlier transactions were applied. No part of this transaction was applied. After a cutover \
           the statement also applies to rows that only the old database has, in unlogged tables or \
           because of `--partial`.",
    next: "do what the message says, or fix the cause that it names on the replica, such as a missing role, privilege, extension \
           or setting",
};

pub const FOREIGN_POSITION: ErrorCode = ErrorCode {
    code: "PGC-A11",
    title: "the database's position belongs to another source",
    text: "The position stored under this name in `pgcapture.sources` is beyond the end of the change log, \
           but its commit time is well before the change log's last transaction. The position was \
           therefore recorded for another server. Resuming from it would skip changes.",
    next: "apply the change log that originally populated the database, or copy this source into an empty \
           database",
};

pub const DDL_OUTCOME_DIFFERS: ErrorCode = ErrorCode {
    code: "PGC-A12",
    title: "a schema change has a different result on the replica",
    text: "After each replayed statement, the affected objects are compared with a fingerprint from the \
           source. The message lists the definitions that the replica would lack. Common causes are a \
           generated name that is already in use on the replica, and a literal such as 'now' in a \
           constraint or view. No part of the transaction is applied.",
    next: "fix the cause on the replica; or accept the difference with `pgcapture replica skip NAME` and \
           correct the object manually",
};

pub const DDL_WOULD_DROP: ErrorCode = ErrorCode {
    code: "PGC-A13",
    title: "a schema change would drop objects that the source has kept",
    text: "A replayed statement may drop only the objects that it dropped on the source. On the replica it \
           would drop more: objects that exist only on the replica depend on the dropped object, or \
           objects have a different owner there. No part of the transaction is applied.",
    next: "to keep the objects named in the message, run `pgcapture replica skip NAME`; if they should go, drop them \
           or change their owner, then run `pgcapture replica resume NAME`",
};

pub const RECOPY_REJECTED: ErrorCode = ErrorCode {
    code: "PGC-A14",
    title: "the replica's table rejects the source's rows",
    text: "The table cannot be copied again, because its columns, types or constraints differ from the \
           source's. This is common after a statement was skipped. The table keeps its previous rows.",
    next: "alter the table on the replica to match the source's table, unless the message names other steps",
};

pub const SUBSCRIPTION_RESERVED: ErrorCode = ErrorCode {
    code: "PGC-A15",
    title: "the subscription belongs to a logical replica",
    text: "The subscription retains the changes that the replica has not applied yet. A session, a seek or a \
           removal could make the replica lose them.",
    next: "use another consumer name, or manage the replica with the `replica` commands; `pgcapture replica ls` \
           lists the replicas",
};

pub const EVICTED: ErrorCode = ErrorCode {
    code: "PGC-A16",
    title: "a logical replica was interrupted to free memory",
    text: "The replica's database took several seconds for a large row, while other replicas or sinks waited for \
           that memory. The uncommitted changes are applied again, with twice as much time. Nothing is lost.",
    next: "if it happens again, look for locks on the replica in `pg_stat_activity`, or raise `limits.memory`",
};

pub const BLOCKED: ErrorCode = ErrorCode {
    code: "PGC-A17",
    title: "a logical replica waits for a lock",
    text: "Another session in the replica's database holds a lock that the next change needs. A long query can \
           hold up replayed DDL in this way. The replica continues as soon as the lock is released.",
    next: "find that process in `pg_stat_activity` on the replica, and end its transaction or wait for it",
};

pub const POSITION_CHANGED: ErrorCode = ErrorCode {
    code: "PGC-A18",
    title: "another session changed the position of a logical replica",
    text: "The row in `pgcapture.sources` is not the one that the applier stored. A backup of the replica was probably \
           restored into its database. The applier starts again from the position that it finds, and halts if there is none yet.",
    next: "if the restore was not a single transaction, run `pgcapture replica verify NAME` when it has ended; pause a \
           replica before you restore it",
};

pub const UNVERIFIED: ErrorCode = ErrorCode {
    code: "PGC-A19",
    title: "a logical replica may differ from its source",
    text: "The source's DDL was not captured for a time, `replica skip` or the conflict policy `skip` has omitted a change, a restore \
           or failover of the replica may have undone a recopy or repair, or a publication omitted changes and the replica could not \
           be asked to copy those tables again. The replica continues to apply changes. The warning stays until a \
           verification of all tables and the schema finds no difference.",
    next: "run any missing DDL on the replica, then `pgcapture replica verify NAME --repair`; resync the sinks that were dumped from it meanwhile",
};

pub const UNTRUSTED_OWNER: ErrorCode = ErrorCode {
    code: "PGC-A20",
    title: "an untrusted role owns the schema pgcapture or one of its objects",
    text: "Replicas and upgrades keep their state in this schema. The owner of an object there could run its code with the \
           privileges of pgcapture's role, so pgcapture does not use the schema. This error can also occur if the database's \
           owner has restored a backup, or if pgcapture now connects as a different PostgreSQL role. Do not drop the table \
           `sources` of a replica, because it holds the position.",
    next: "review the object, and drop it if it is not pgcapture's; if an administrator installed it for DDL capture, \
           keep its owner and see docs/security.md; otherwise transfer it to the role that applies the changes, and \
           connect as that role",
};

pub const SCHEMA_DRIFT: ErrorCode = ErrorCode {
    code: "PGC-A21",
    title: "the schema of a logical replica differs from its source's",
    text: "The periodic schema check has found that the replica lacks an object or has another definition. Typical causes \
           are DDL that was not captured, a skipped statement, and a change made on the replica. The replica continues \
           to apply changes. The warning ends within a minute after the schemas are equal again.",
    next: "list the differences with `pgcapture replica verify NAME`, and correct them on the replica; if they are \
           intended, run `pgcapture replica set NAME --schema-check off`",
};

pub const SCHEMA_UNCHECKED: ErrorCode = ErrorCode {
    code: "PGC-A22",
    title: "the schema of a logical replica cannot be checked",
    text: "The periodic schema check has failed 12 times in a row, so a difference could go unnoticed. The usual cause is \
           a table that stays locked. The replica continues to apply changes.",
    next: "end the transaction or fix the error that the message names; to do without the check, run \
           `pgcapture replica set NAME --schema-check off`",
};

pub const ROWS_DIFFER: ErrorCode = ErrorCode {
    code: "PGC-A23",
    title: "the rows of a logical replica differ from its source's",
    text: "A verification or the periodic row check has found tables whose rows differ. Typical causes are a write on the \
           replica, a skipped conflict, and a generated column that the replica computes differently. The replica \
           continues to apply changes. The warning ends when these tables are recopied, or when a verification without \
           --rows-only repairs them or finds them equal. A repair cannot correct a generated column. Update its input \
           columns on the source instead, and verify the table again.",
    next: "list the rows with `pgcapture replica verify NAME`, and add --repair to replace them (for a generated \
           column, see `pgcapture explain PGC-A23`); if the differences are intended, run `pgcapture replica set NAME --row-check off`",
};

pub const ROWS_UNCHECKED: ErrorCode = ErrorCode {
    code: "PGC-A24",
    title: "the rows of a logical replica cannot be checked",
    text: "The periodic row check has failed 5 times for a table, or 12 times in a row as a whole, or it has waited 15 \
           minutes for the replica to catch up. A difference could go unnoticed. Typical causes are long write \
           transactions, no free replication slot, and a large table that is often locked. The replica continues to apply changes.",
    next: "fix the cause that the message names, or run `pgcapture replica verify NAME` at a quiet time; to do without the \
           check, run `pgcapture replica set NAME --row-check off`",
};
