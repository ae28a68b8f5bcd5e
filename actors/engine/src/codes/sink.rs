//! Error codes `PGC-K01` to `PGC-K29`: sinks.

use super::ErrorCode;

pub const ALL: &[&ErrorCode] = &[
    &INVALID_OPTION,
    &NOT_ALLOWED,
    &NOT_FOUND,
    &EXISTS,
    &UNAVAILABLE,
    &DENIED,
    &TARGET_MISSING,
    &TARGET_FULL,
    &INCOMPATIBLE,
    &SECOND_WRITER,
    &FENCED,
    &ROW_REJECTED,
    &RULE_MISMATCH,
    &TRUNCATED,
    &NO_STREAM,
    &RETRIES_EXHAUSTED,
    &STALE,
    &NOT_RUNNING,
    &SUBSCRIPTION_RESERVED,
    &DIFFERENT,
    &NOT_VERIFIED,
];

pub const INVALID_OPTION: ErrorCode = ErrorCode {
    code: "PGC-K01",
    title: "a sink option is invalid",
    text: "An option is unknown, has an invalid value, or does not apply to this kind of target.",
    next: "correct the option that the message names; docs/sinks.md and the page of the target list the options",
};

pub const NOT_ALLOWED: ErrorCode = ErrorCode {
    code: "PGC-K02",
    title: "the node does not allow this destination",
    text: "A sink makes a node connect to a host or write to a directory. It may therefore use only \
           destinations that start with an entry of `[sinks] allow`, which is empty by default.",
    next: "add the destination to `[sinks] allow` in the configuration file of every node, and reload or restart \
           the nodes",
};

pub const NOT_FOUND: ErrorCode = ErrorCode {
    code: "PGC-K03",
    title: "no sink has this name",
    text: "The sink was never added, or it was removed, possibly together with its source.",
    next: "list the sinks with `pgcapture sink ls`",
};

pub const EXISTS: ErrorCode = ErrorCode {
    code: "PGC-K04",
    title: "a sink with this name already exists",
    text: "The existing sink has another source or other options. It was not changed.",
    next: "choose another name, or change the existing sink with `pgcapture sink set NAME OPTION=VALUE`",
};

pub const UNAVAILABLE: ErrorCode = ErrorCode {
    code: "PGC-K05",
    title: "the sink's target is unavailable",
    text: "The target cannot be reached, did not respond in time, or reported a temporary error. Or \
           the sink was evicted, because it held a large row for too long. The sink retries with \
           back-off. Its changes wait in the change log.",
    next: "check the target and the network between it and the node, unless the message has other advice",
};

pub const DENIED: ErrorCode = ErrorCode {
    code: "PGC-K06",
    title: "the sink's target denied access",
    text: "The credentials are wrong, cannot be read, or lack a privilege. The sink reads its secrets \
           again for each retry. Its changes wait in the change log.",
    next: "correct the secret or grant the privilege that the message names",
};

pub const TARGET_MISSING: ErrorCode = ErrorCode {
    code: "PGC-K07",
    title: "a topic, bucket or database of the sink does not exist",
    text: "The sink cannot create it, or is set not to. The sink retries with back-off. Its changes wait \
           in the change log.",
    next: "create the object that the message names",
};

pub const TARGET_FULL: ErrorCode = ErrorCode {
    code: "PGC-K08",
    title: "the sink's target is out of space",
    text: "The target's disk is full, or a quota is used up. The sink retries with back-off. Its changes \
           wait in the change log.",
    next: "free space on the target",
};

pub const INCOMPATIBLE: ErrorCode = ErrorCode {
    code: "PGC-K09",
    title: "the sink cannot use the target as it is",
    text: "A table, topic, file or endpoint of the target cannot take the source's rows. The sink has \
           halted, and its changes wait in the change log.",
    next: "correct or remove the object that the message names, or exclude the table; if the sink \
           has halted, then run `pgcapture sink resume NAME`",
};

pub const SECOND_WRITER: ErrorCode = ErrorCode {
    code: "PGC-K10",
    title: "another sink writes to this target",
    text: "The target stores the position of a sink with another name or source. Two sinks would \
           overwrite each other's rows and positions.",
    next: "choose another destination; if the other sink no longer exists, add this one with \
           `--take-over`",
};

pub const FENCED: ErrorCode = ErrorCode {
    code: "PGC-K11",
    title: "a newer instance of the sink has taken over the target",
    text: "The sink's source has moved to another node, which now writes to the target. This node stops \
           the sink as soon as it learns of the move.",
    next: "nothing after a failover; if the error persists, check for a copy of this cluster that runs \
           the same sink",
};

pub const ROW_REJECTED: ErrorCode = ErrorCode {
    code: "PGC-K12",
    title: "the sink cannot write a row",
    text: "The row is too large, has a value that the target cannot hold, or was refused by the target. \
           The sink has halted before this row, and its changes wait in the change log.",
    next: "remove the cause and run `pgcapture sink resume NAME`; or set the option dead_letter to a \
           destination that accepts such rows",
};

pub const RULE_MISMATCH: ErrorCode = ErrorCode {
    code: "PGC-K13",
    title: "a column rule or row filter does not apply to its table",
    text: "A rule names a column that the table does not have, would remove or blank a key column, or \
           compares a type that filters do not support. The sink halts instead of ignoring the rule, \
           because a renamed column would otherwise be written without its mask. \
           It also halts when a table or a column gets a name that its rules do not match.",
    next: "correct the rule; for an existing sink, use `pgcapture sink set NAME OPTION=VALUE`; \
           after a rename, list both names in the form `*.TABLE.COLUMN`",
};

pub const TRUNCATED: ErrorCode = ErrorCode {
    code: "PGC-K14",
    title: "the sink halted at a TRUNCATE",
    text: "The source truncated a table, and the sink's option truncate is `halt`.",
    next: "set truncate to `apply` to empty the table in the target, or to `ignore` to keep its rows",
};

pub const NO_STREAM: ErrorCode = ErrorCode {
    code: "PGC-K15",
    title: "the sink cannot read its stream or save its progress",
    text: "The change log, the source's catalog or the cluster state is unavailable. The sink retries \
           with back-off.",
    next: "follow the advice of the error that the message quotes; `pgcapture cluster health` shows \
           other problems",
};

pub const RETRIES_EXHAUSTED: ErrorCode = ErrorCode {
    code: "PGC-K16",
    title: "the sink halted after retrying for too long",
    text: "An error lasted longer than the option retry_for allows. The sink's changes wait in the \
           change log.",
    next: "remove the cause that the message names, then run `pgcapture sink resume NAME`",
};

pub const STALE: ErrorCode = ErrorCode {
    code: "PGC-K17",
    title: "tables in the sink's target need a resync",
    text: "The target may differ from the source, for example after a gap or a statement that rewrote \
           rows. A resync dumps the tables again and then removes older rows. It needs a dump source.",
    next: "an approved resync is retried automatically; otherwise run `pgcapture sink resync NAME`, after adding a dump source if there is none \
           (PGC-E01), and after correcting any rows that the sink rejects (PGC-K12); or accept the difference with `pgcapture sink resync NAME --dismiss`, \
           after `--cancel` if the resync has been approved",
};

pub const NOT_RUNNING: ErrorCode = ErrorCode {
    code: "PGC-K18",
    title: "no node runs the sink",
    text: "A sink runs on the node that owns its source. That node is down or unreachable, or has a \
           release without sinks.",
    next: "check the source's node with `pgcapture cluster health`",
};

pub const SUBSCRIPTION_RESERVED: ErrorCode = ErrorCode {
    code: "PGC-K19",
    title: "the subscription belongs to a sink",
    text: "Another session, a seek or a removal would make the sink miss changes.",
    next: "use another consumer name, or manage the sink with the `sink` commands; `pgcapture sink ls` lists \
           the sinks",
};

pub const DIFFERENT: ErrorCode = ErrorCode {
    code: "PGC-K20",
    title: "the sink's target differs from the source",
    text: "At the same position, the target and the source have different rows, or a table could not be \
           compared. Lag is never the cause. Possible causes are a sink that was added without --dump, a \
           resync that has not finished, dead letters, or a direct write to the target.",
    next: "repair the tables with `pgcapture sink resync NAME`, and verify again",
};

pub const NOT_VERIFIED: ErrorCode = ErrorCode {
    code: "PGC-K21",
    title: "the sink cannot be verified",
    text: "Only ClickHouse sinks can be verified, one command at a time. The sink must reach the source's \
           current position. It cannot while it is paused or halted, or while its source is not captured.",
    next: "check the sink with `pgcapture sink show NAME`, and verify again when it is running; use --wait \
           to give a lagging sink more time",
};
