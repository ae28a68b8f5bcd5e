//! Error codes `PGC-A01` to `PGC-A19`: applying a change log to a logical replica.

use super::Explanation;

pub const ALL: &[&Explanation] = &[
    &SECOND_APPLIER,
    &NO_POSITION,
    &NO_RIGHT,
    &GAP,
    &BROKEN_LOG,
    &ROW_MISSING,
    &ROW_EXISTS,
    &VALUES_REFUSED,
    &TABLE_DIFFERS,
    &DDL_FAILED,
    &FOREIGN_POSITION,
    &DDL_OUTCOME_DIFFERS,
    &DDL_WOULD_DROP,
    &RECOPY_REFUSED,
];

pub const SECOND_APPLIER: Explanation = Explanation {
    code: "PGC-A01",
    title: "another applier writes to the database",
    text: "One applier serves a database, of this program or of the Go one. It holds an advisory lock for as long \
           as its session lasts.",
    next: "stop the other one, or name another database; `SELECT * FROM pg_stat_activity` shows the process that \
           the message names",
};

pub const NO_POSITION: Explanation = Explanation {
    code: "PGC-A02",
    title: "the database has no position in this log",
    text: "`pgcapture.sources` has no row for the log, so nobody knows which changes the tables have already. \
           Applying from a guess would miss changes or apply them twice.",
    next: "copy the source into an empty database first, which leaves a position; or say where to begin if you know",
};

pub const NO_RIGHT: Explanation = Explanation {
    code: "PGC-A03",
    title: "the role may not apply changes",
    text: "Triggers and foreign keys have done their work on the source and must not do it again, so the applier sets \
           `session_replication_role` to `replica`. That takes a superuser, or the right to set it (from \
           PostgreSQL 15 on).",
    next: "connect as a superuser, or: GRANT SET ON PARAMETER session_replication_role TO ROLE;",
};

pub const GAP: Explanation = Explanation {
    code: "PGC-A04",
    title: "the log has a gap",
    text: "Changes of the source were lost before they reached the log, or the source was set back. A database that \
           is applied to beyond that place would differ from its source without anybody knowing.",
    next: "copy the source into an empty database again",
};

pub const BROKEN_LOG: Explanation = Explanation {
    code: "PGC-A05",
    title: "the log does not hold whole transactions",
    text: "Changes stand there without the begin of their transaction, or what should be a change is none. Nothing \
           of the transaction was applied.",
    next: "look who else writes to the log; if nobody does, copy the source into an empty database again",
};

pub const ROW_MISSING: Explanation = Explanation {
    code: "PGC-A06",
    title: "the row of a change is not there once",
    text: "An UPDATE or DELETE of the source is to be applied, and the database has no row with that key, or several. \
           Somebody else has written to the table, or it was not copied whole.",
    next: "correct the row that the message names, or choose another rule for conflicts",
};

pub const ROW_EXISTS: Explanation = Explanation {
    code: "PGC-A07",
    title: "another row is in the place of a new one",
    text: "A row of the source is to be written, and the database has one with the same key, or with the same value in \
           another unique column. Somebody else has written to the table.",
    next: "delete the conflicting row, or choose another rule for conflicts",
};

pub const VALUES_REFUSED: Explanation = Explanation {
    code: "PGC-A08",
    title: "the database does not take the values of a change",
    text: "The column has another type than on the source, or a constraint that the source has not.",
    next: "alter the table so that it is like the source's",
};

pub const TABLE_DIFFERS: Explanation = Explanation {
    code: "PGC-A09",
    title: "the database has no place for a change",
    text: "The table or a column is missing. Changes of the schema are \
           applied only where the source records them.",
    next: "alter the table so that it is like the source's",
};

pub const DDL_FAILED: Explanation = Explanation {
    code: "PGC-A10",
    title: "a change of the schema could not be repeated",
    text: "The statement ran on the source and fails here, or its text is not known. Everything before its transaction is \
           applied, nothing of it.",
    next: "fix the cause that the message names on the replica, such as a missing role, right, extension or setting",
};

pub const FOREIGN_POSITION: Explanation = Explanation {
    code: "PGC-A11",
    title: "the database's position belongs to another source",
    text: "`pgcapture.sources` has a position under this name that lies beyond the end of the log, and yet was committed \
           well before the log's last transaction. It was written for another server. Going on from it would pass over \
           changes.",
    next: "apply the log that the database was filled from, or copy this source into an empty database",
};

pub const DDL_OUTCOME_DIFFERS: Explanation = Explanation {
    code: "PGC-A12",
    title: "a schema change has another outcome on the replica",
    text: "After each replayed statement the objects that it touched are compared with a fingerprint from the source. \
           The message lists what the replica would lack. Common causes are a generated name that is taken on the \
           replica, and a literal such as 'now' in a constraint or view. Nothing of the transaction is applied.",
    next: "remove the cause on the replica; or accept the difference with `pgcapture replica skip` and \
           correct the object by hand",
};

pub const DDL_WOULD_DROP: Explanation = Explanation {
    code: "PGC-A13",
    title: "a schema change would drop objects that the source has kept",
    text: "A replayed statement may drop only what it dropped on the source. Here it would drop more: objects that only \
           the replica has depend on the dropped one, or objects have another owner on the replica. Nothing of the \
           transaction is applied.",
    next: "drop the objects that the message names, or change their owner, and start again; or leave the statement out \
           with `pgcapture replica skip`",
};

pub const RECOPY_REFUSED: Explanation = Explanation {
    code: "PGC-A14",
    title: "the replica's table refuses the source's rows",
    text: "The table is to be copied again, but its columns, types or constraints differ from the source's. That is \
           usual after a statement was skipped. The table keeps its earlier rows.",
    next: "alter the table on the replica so that it is like the source's",
};
