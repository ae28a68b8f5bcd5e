//! Error codes `PGC-V…`: verification of a logical replica against its source.

use super::ErrorCode;

pub const ALL: &[&ErrorCode] = &[
    &DIFFERENT,
    &POSITION_NOT_REACHED,
    &IN_PROGRESS,
    &NO_TABLE,
    &NO_SNAPSHOT,
];

pub const DIFFERENT: ErrorCode = ErrorCode {
    code: "PGC-V01",
    title: "the replica differs from its source",
    text: "At the same change log position, the replica and the source have different rows or schemas, a \
           table could not be compared, or the source does not capture a table that it should. Lag is \
           never the cause. Possible causes are a direct write to the replica, a skipped conflict, or a \
           change on the source that is not in its change log.",
    next: "first correct the replica's schema, and capture or exclude the tables that are not captured; then \
           repair the replica's rows from the source: `pgcapture replica verify NAME --repair`",
};

pub const POSITION_NOT_REACHED: ErrorCode = ErrorCode {
    code: "PGC-V02",
    title: "the replica cannot reach the position to be compared",
    text: "Both databases are compared at the source's current position, so the replica must reach that \
           position. It cannot while it is in its initial copy, paused or halted, or while its source is \
           not being captured.",
    next: "find the cause with `pgcapture replica show NAME`, and verify again once the replica is applying \
           changes; use --wait to give a lagging replica more time",
};

pub const IN_PROGRESS: ErrorCode = ErrorCode {
    code: "PGC-V03",
    title: "the replica is already being verified",
    text: "Each verification briefly pauses the replica at a specific position, so only one can run at a time.",
    next: "wait for the other command to finish, or stop it with Ctrl-C",
};

pub const NO_TABLE: ErrorCode = ErrorCode {
    code: "PGC-V04",
    title: "no table of the replica matches",
    text: "Use the table names that consumers see. Only tables that are replicated to the replica are compared.",
    next: "correct --tables; `pgcapture source show NAME` lists the captured tables",
};

pub const NO_SNAPSHOT: ErrorCode = ErrorCode {
    code: "PGC-V05",
    title: "verification is waiting for open transactions on the source",
    text: "A snapshot with a known position can start only after every earlier write transaction has ended.",
    next: "end the transaction named in the message, or check the network if none is named. Then verify again",
};
