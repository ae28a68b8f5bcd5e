//! Error codes `PGC-E01` to `PGC-E19`: dump jobs. The higher `E` codes cover reading a dump's rows.

use super::ErrorCode;

pub const NO_REPLICA: ErrorCode = ErrorCode {
    code: "PGC-E01",
    title: "the source has no replica to read from",
    text: "A dump reads rows from a replica of the source (a dump source), to keep the load off the source. \
           In a small deployment, the source itself can be added as the dump source.",
    next: "add a standby as a dump source: `pgcapture replica add NAME --source SOURCE --url URL`; or let dumps \
           read the source itself, with its own URL: `pgcapture replica add NAME --source SOURCE --kind source \
           --url URL`",
};

pub const PAGES_BACKWARDS: ErrorCode = ErrorCode {
    code: "PGC-E02",
    title: "a page range is reversed",
    text: "The first page of a range is greater than its last page. Ranges are inclusive: 0-999 is the first \
           thousand pages.",
    next: "give the smaller number first",
};

pub const PAGES_BEYOND_END: ErrorCode = ErrorCode {
    code: "PGC-E03",
    title: "a page range begins beyond the end of the table",
    text: "The table has fewer pages on the replica. Pages are numbered from 0, so a table of N pages has \
           pages 0 to N-1.",
    next: "omit --pages to dump the whole table, or specify pages that exist",
};

pub const ALREADY_ACTIVE: ErrorCode = ErrorCode {
    code: "PGC-E04",
    title: "another dump of this uri is still active",
    text: "Two dumps of one table into the same subscription would deliver its rows twice. A Schedule \
           request requires a uri with no active dump.",
    next: "wait for the other dump to finish, or cancel it: pgcapture dump cancel ID",
};

pub const UNKNOWN: ErrorCode = ErrorCode {
    code: "PGC-E05",
    title: "there is no such dump",
    text: "The dump ID was never assigned, or the dump ended so long ago that its record was removed.",
    next: "list the dumps: pgcapture dump ls",
};

pub const WRONG_STATE: ErrorCode = ErrorCode {
    code: "PGC-E06",
    title: "the dump's state does not allow this action",
    text: "A dump that has ended cannot be paused or resumed. Only failed work can be retried.",
    next: "check its state: pgcapture dump show ID; start a new dump if this one has ended",
};

pub const BAD_REQUEST: ErrorCode = ErrorCode {
    code: "PGC-E07",
    title: "the dump request is invalid",
    text: "No table matches, a value is out of range, or there are too many dumps, tables or ranges.",
    next: "correct the value named in the message",
};

pub const REWRITTEN_TOO_OFTEN: ErrorCode = ErrorCode {
    code: "PGC-E08",
    title: "the table was rewritten too often during the dump",
    text: "Each rewrite restarts the dump of the table. After a few restarts the table is marked as failed, \
           because its dump might never finish.",
    next: "wait for the operations that rewrite the table (VACUUM FULL, CLUSTER, TRUNCATE) to finish, then \
           run: pgcapture dump retry ID",
};

pub const DROPPED: ErrorCode = ErrorCode {
    code: "PGC-E09",
    title: "the table was dropped during the dump",
    text: "The table no longer exists, or another table now has its name. The rows already delivered were \
           correct when they were read. The change stream reports the drop.",
    next: "start a new dump if a new table has that name, or if the table is a partition",
};

pub const RANGE_FAILED: ErrorCode = ErrorCode {
    code: "PGC-E10",
    title: "a range of the table could not be read after repeated retries",
    text: "Every attempt failed, with increasing back-off between retries. The dump continues with the other \
           tables, and this table's progress is kept.",
    next: "fix the cause named in the message, then run: pgcapture dump retry ID",
};

pub const CONTROLLER_UNAVAILABLE: ErrorCode = ErrorCode {
    code: "PGC-E11",
    title: "the dump controller is not ready",
    text: "The controller is restarting after a failure, or the node is shutting down. No completed work is \
           lost.",
    next: "retry in a second; use another node if this one is shutting down",
};

pub const PROGRESS_NOT_SAVED: ErrorCode = ErrorCode {
    code: "PGC-E12",
    title: "the progress of a dump could not be recorded",
    text: "The node's store or the cluster did not accept the update. Ranges whose completion was not \
           recorded are read and delivered again.",
    next: "check the store's error (the disk may be full); dumps resume automatically once the store accepts \
           writes",
};

pub const READER_DIED: ErrorCode = ErrorCode {
    code: "PGC-E13",
    title: "the reader of a range stopped unexpectedly",
    text: "This is a bug in pgcapture. The range is read again.",
    next: "report the bug and include the log lines around this message",
};

pub const UNKNOWN_URI: ErrorCode = ErrorCode {
    code: "PGC-E14",
    title: "the uri does not match any stream",
    text: "A dump requires a uri whose stream belongs to a source.",
    next: "list the streams: pgcapture stream ls",
};

pub const UNKNOWN_REPLICA: ErrorCode = ErrorCode {
    code: "PGC-E15",
    title: "there is no such replica",
    text: "A replica is identified by the name that it was added with.",
    next: "list the replicas: pgcapture replica ls",
};

pub const BAD_REPLICA: ErrorCode = ErrorCode {
    code: "PGC-E16",
    title: "the replica cannot be added as requested",
    text: "Another replica has that name, the name is invalid, a value is out of range, or there are too \
           many replicas.",
    next: "correct the value named in the message; to replace a replica, remove the existing one first",
};

pub const PAGES_MOVED: ErrorCode = ErrorCode {
    code: "PGC-E17",
    title: "the table was rewritten during a dump with explicit page ranges",
    text: "VACUUM FULL, CLUSTER, TRUNCATE and some forms of ALTER TABLE move every row to a new file. The \
           requested page numbers refer to different rows in that file, so continuing would skip rows.",
    next: "start a new dump of the whole table, or with page ranges for the rewritten table",
};

pub const READER_UNAVAILABLE: ErrorCode = ErrorCode {
    code: "PGC-E18",
    title: "the node that was reading a range is down or unreachable",
    text: "All nodes that can reach the replica share the ranges of a dump. One of these nodes has stopped, \
           has crashed, or does not respond. Other nodes read its unfinished ranges again. Completed \
           ranges are not read again.",
    next: "no action is needed, the dump continues; to see which node is down, run: pgcapture cluster status",
};

pub const NO_MEMORY: ErrorCode = ErrorCode {
    code: "PGC-E41",
    title: "a range waits for memory for its large rows",
    text: "Other ranges on the same node are reading rows that fill an eighth of limits.memory. This range \
           is read again when they have ended. No row is lost.",
    next: "no action is needed, the dump continues; to read more such ranges at once, raise limits.memory",
};

pub const UPDATES_FILTERED: ErrorCode = ErrorCode {
    code: "PGC-E19",
    title: "the consumer filters out updates, which a dump of this table needs",
    text: "An update can move a row from a page that the dump has not read yet to a page that it has already \
           read. The row is then delivered only as that update, so a consumer that filters out updates \
           would never receive it.",
    next: "include updates in the Operations parameter of every consumer of the uri while the dump runs, \
           then run: pgcapture dump retry ID",
};

pub const ALL: &[&ErrorCode] = &[
    &NO_REPLICA,
    &PAGES_BACKWARDS,
    &PAGES_BEYOND_END,
    &ALREADY_ACTIVE,
    &UNKNOWN,
    &WRONG_STATE,
    &BAD_REQUEST,
    &REWRITTEN_TOO_OFTEN,
    &DROPPED,
    &RANGE_FAILED,
    &CONTROLLER_UNAVAILABLE,
    &PROGRESS_NOT_SAVED,
    &READER_DIED,
    &UNKNOWN_URI,
    &UNKNOWN_REPLICA,
    &BAD_REPLICA,
    &PAGES_MOVED,
    &READER_UNAVAILABLE,
    &UPDATES_FILTERED,
    &NO_MEMORY,
];
