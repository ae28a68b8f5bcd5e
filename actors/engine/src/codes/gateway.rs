//! Error codes `PGC-G…`: consumers and their gateway sessions.

use super::ErrorCode;

pub const ALL: &[&ErrorCode] = &[
    &UNKNOWN_URI,
    &NO_INIT,
    &SECOND_INIT,
    &BAD_PARAMETER,
    &UNKNOWN_CHECKPOINT,
    &POSITION_REMOVED,
    &REQUEST_TOO_LARGE,
    &TOO_MANY,
    &DRAINING,
    &STREAM_UNAVAILABLE,
    &SUBSCRIPTION_MOVED,
    &STREAM_DAMAGED,
    &CURSOR_NOT_SAVED,
    &SESSION_FAILED,
    &MALFORMED_REQUEST,
    &MODE_DIFFERS,
    &ROWS_LOST,
    &OWNER_CHANGED,
    &OWNER_LOST,
    &ACCIDENTALLY_SHARED,
    &TOO_LARGE_FOR_CONSUMER,
    &SCHEMAS_UNAVAILABLE,
    &EVICTED,
];

pub const UNKNOWN_URI: ErrorCode = ErrorCode {
    code: "PGC-G01",
    title: "unknown uri",
    text: "The uri of a Capture stream is a stream name, or stream/consumer. This node has no stream with \
           that name.",
    next: "list the streams with `pgcapture source ls`, and correct the uri",
};

pub const NO_INIT: ErrorCode = ErrorCode {
    code: "PGC-G02",
    title: "missing init message",
    text: "The first message of a Capture stream must be init. The init message was not sent, arrived too \
           late, or was preceded by another message.",
    next: "send CaptureInit with the uri as the first message",
};

pub const SECOND_INIT: ErrorCode = ErrorCode {
    code: "PGC-G03",
    title: "duplicate init message",
    text: "A Capture stream serves one uri for its whole lifetime.",
    next: "open a separate stream for each uri",
};

pub const BAD_PARAMETER: ErrorCode = ErrorCode {
    code: "PGC-G04",
    title: "invalid parameter",
    text: "A parameter of init is unknown or has an invalid value. No messages were delivered and no \
           subscription was created.",
    next: "correct the parameter named in the message; all parameters are documented in `pgcapture.proto`, \
           under CaptureInit",
};

pub const UNKNOWN_CHECKPOINT: ErrorCode = ErrorCode {
    code: "PGC-G05",
    title: "unknown checkpoint",
    text: "A consumer acknowledged a message that was never delivered on its subscription, so it may be \
           holding messages from another subscription. The session was closed. Its unacknowledged messages \
           are delivered again.",
    next: "echo checkpoints exactly as they were received, on the stream they came from",
};

pub const POSITION_REMOVED: ErrorCode = ErrorCode {
    code: "PGC-G06",
    title: "position removed by retention",
    text: "Retention has removed part of the change log that the consumer had not read. The changes between \
           the consumer's position and the earliest retained position are missing. The gateway never skips \
           changes silently.",
    next: "move the subscription with `pgcapture consumer seek URI --to earliest --yes`, then dump the tables \
           again; increase the retention",
};

pub const REQUEST_TOO_LARGE: ErrorCode = ErrorCode {
    code: "PGC-G07",
    title: "request too large",
    text: "A request exceeds the gateway's size limit. Valid requests are small: one init message, then \
           acknowledgements.",
    next: "send shorter parameters",
};

pub const TOO_MANY: ErrorCode = ErrorCode {
    code: "PGC-G08",
    title: "too many sessions or subscriptions",
    text: "The node has reached its limit on sessions or subscriptions.",
    next: "close sessions, remove unused subscriptions with `pgcapture consumer rm URI`, or \
           raise the limit",
};

pub const DRAINING: ErrorCode = ErrorCode {
    code: "PGC-G09",
    title: "node is draining",
    text: "The node is shutting down. The acknowledgements that it received are durable.",
    next: "reconnect to another node, or to this one after it restarts; delivery resumes from the committed \
           position",
};

pub const STREAM_UNAVAILABLE: ErrorCode = ErrorCode {
    code: "PGC-G10",
    title: "stream unavailable",
    text: "This node cannot read the stream's change log at the moment.",
    next: "check `pgcapture source show NAME` and retry",
};

pub const SUBSCRIPTION_MOVED: ErrorCode = ErrorCode {
    code: "PGC-G11",
    title: "subscription moved",
    text: "An operator moved or removed the subscription while sessions were using it.",
    next: "reconnect; delivery resumes from the new position",
};

pub const STREAM_DAMAGED: ErrorCode = ErrorCode {
    code: "PGC-G12",
    title: "stored data is corrupt",
    text: "A checksum in the change log does not match. No corrupt data was delivered.",
    next: "find the file name in the node's log and restore the file, or declare the gap and reload the tables",
};

pub const CURSOR_NOT_SAVED: ErrorCode = ErrorCode {
    code: "PGC-G13",
    title: "committed position cannot be stored",
    text: "The node's store cannot read or save committed positions. Acknowledgements are not durable until \
           the store recovers.",
    next: "check the free space and the permissions of the data directory",
};

pub const SESSION_FAILED: ErrorCode = ErrorCode {
    code: "PGC-G14",
    title: "session failed",
    text: "A bug ended this session. Its unacknowledged messages are delivered again. Other sessions are not \
           affected.",
    next: "reconnect; if it happens again, report it and include the node's log",
};

pub const MALFORMED_REQUEST: ErrorCode = ErrorCode {
    code: "PGC-G15",
    title: "malformed request",
    text: "The request is not a valid pgcapture.CaptureRequest in a gRPC frame.",
    next: "check the client's version of pgcapture.proto",
};

pub const MODE_DIFFERS: ErrorCode = ErrorCode {
    code: "PGC-G16",
    title: "subscription mode mismatch",
    text: "All sessions of a subscription must use the same mode, either shared or ordered.",
    next: "use the same Mode in all consumers of the uri, or use a different consumer name",
};

pub const ROWS_LOST: ErrorCode = ErrorCode {
    code: "PGC-G17",
    title: "dump range ended early",
    text: "The rows of a dump range stopped arriving before the server reported the end of the range. The \
           range is not marked as complete and is read again.",
    next: "check `pgcapture dump show ID`; if it happens again, report it and include the node's log",
};

pub const OWNER_CHANGED: ErrorCode = ErrorCode {
    code: "PGC-G18",
    title: "subscription owned by another node",
    text: "One node, the subscription owner, tracks all sessions of a subscription. Another node took over \
           the subscription while this node was unreachable. Unacknowledged messages are delivered again.",
    next: "reconnect to any node; delivery resumes from the committed position",
};

pub const OWNER_LOST: ErrorCode = ErrorCode {
    code: "PGC-G19",
    title: "the subscription owner is down or unreachable",
    text: "The session was connected to one node, and another node owned its subscription. The owner became \
           unavailable after it had delivered messages. Unacknowledged messages must be delivered again, \
           so the stream cannot continue without a reconnect.",
    next: "reconnect to any node; delivery resumes from the committed position",
};

pub const TOO_LARGE_FOR_CONSUMER: ErrorCode = ErrorCode {
    code: "PGC-G21",
    title: "a consumer repeatedly disconnects at the same large message",
    text: "By default, gRPC libraries reject messages larger than 4 MiB. The stream ends, and the consumer \
           reconnects and receives the same row again. No later messages are delivered in the meantime.",
    next: "raise the consumer's message size limit: MaxCallRecvMsgSize in Go, \
           grpc.max_receive_message_length in Python and C++, max_decoding_message_size in Rust; or skip \
           the transaction with `pgcapture consumer seek URI --to LSN`, using an LSN after the position in \
           the message",
};

pub const ACCIDENTALLY_SHARED: ErrorCode = ErrorCode {
    code: "PGC-G20",
    title: "different programs share one subscription",
    text: "Sessions that open the same uri share its changes: each change is delivered to only one of them. \
           These sessions have different names or request different tables, so each misses the changes \
           that the others receive.",
    next: "give each program its own subscription: open STREAM/NAME instead of STREAM",
};

pub const SCHEMAS_UNAVAILABLE: ErrorCode = ErrorCode {
    code: "PGC-G22",
    title: "the table schemas cannot be read from the source",
    text: "A session with the option `Schemas` reads a table's schema from the source's catalog before it \
           delivers the table's first row. The node that serves the session could not query the source. \
           Changes from before a cutover or rollback need the upgrade's other database instead. Sinks use this \
           option too. Sessions without it are not affected.",
    next: "make sure that every node can log in to the source, and during an upgrade to both of its databases; a \
           sink then continues, and a consumer resumes from its committed position when it reconnects",
};

pub const EVICTED: ErrorCode = ErrorCode {
    code: "PGC-G23",
    title: "a stalled session was ended to free memory",
    text: "The node was at its memory limit (`limits.memory`). This session held rows in memory, and its \
           consumer had neither read nor acknowledged a message for several seconds. Nothing is lost: \
           unacknowledged messages are delivered again.",
    next: "reconnect; if it happens again, find out why the consumer stalls, or raise `limits.memory`",
};
