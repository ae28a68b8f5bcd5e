//! Error codes `PGC-S…`: installing, monitoring and removing DDL capture.

use super::ErrorCode;

pub const ALL: &[&ErrorCode] = &[
    &SLOW_EVENT_TRIGGERS,
    &NOT_REMOVED,
    &STATE_UNCHECKED,
    &DDL_ALTERED,
];

pub const SLOW_EVENT_TRIGGERS: ErrorCode = ErrorCode {
    code: "PGC-S45",
    title: "the database's event triggers slow down the installation of DDL capture",
    text: "The installation runs several hundred DDL statements, and the database's own event triggers run \
           for each of them. source add extends its timeout by twice the estimated duration, and by 10 \
           minutes at most. Other commands do not extend their timeout.",
    next: "If the command times out, run it again with a longer --timeout. If you do not need DDL capture, \
           use --ddl off.",
};

pub const NOT_REMOVED: ErrorCode = ErrorCode {
    code: "PGC-S46",
    title: "DDL capture was not removed with its source",
    text: "The source's slot was dropped, but its event triggers or the objects in schema pgcapture remain. \
           A running pg_dump is the usual cause, because it locks pgcapture's tables. The source stays \
           paused, so that the removal can be repeated.",
    next: "Remove the cause and run the command again. To leave the objects in the database, add --keep-slot.",
};

pub const STATE_UNCHECKED: ErrorCode = ErrorCode {
    code: "PGC-S47",
    title: "the state of the event triggers could not be checked",
    text: "A crash or failover of PostgreSQL empties the table pgcapture.ddl_state. Whenever capture starts, the node \
           rebuilds that state if necessary. The server has rejected that step, usually because the table was locked. \
           Capture continues, but after a crash or failover the stream can lack the report of a recent type change.",
    next: "Remove the cause, then run `pgcapture source pause NAME` and `pgcapture source resume NAME`. If PostgreSQL has \
           just crashed or failed over, also verify each replica.",
};

pub const DDL_ALTERED: ErrorCode = ErrorCode {
    code: "PGC-S87",
    title: "pgcapture's event triggers were altered",
    text: "One of the event triggers of DDL capture was dropped, or ALTER EVENT TRIGGER has changed it. While a \
           trigger is missing or disabled, the stream can lack DDL statements, the first rows of new tables, and \
           the reports of tables that DDL has rewritten. The warning stays until the triggers are installed again.",
    next: "Run `pgcapture source ddl install NAME`. Then verify each replica, and run any missing DDL on it. If \
           tables were created or rewritten in the meantime, dump them to each consumer and resync each sink.",
};
