//! Error codes `PGC-N…`: the node and its CLI.

use super::ErrorCode;

pub const DATA_DIR_IN_USE: ErrorCode = ErrorCode {
    code: "PGC-N01",
    title: "the data directory is in use by another node",
    text: "A node holds a lock on node.lock in its data directory. Two nodes that shared a directory would \
           write to the same change log.",
    next: "stop the other node, or give this one its own [node] data_dir",
};

pub const NEWER_STORE: ErrorCode = ErrorCode {
    code: "PGC-N02",
    title: "the data directory was written by a newer pgcapture",
    text: "Storage formats cannot be downgraded: an older binary would misread data written by a newer one. \
           Nothing was changed.",
    next: "run the newer version again. To return to this version, stop every node, move the data \
           directories away, and restore a backup from before the upgrade with `pgcapture cluster restore \
           BACKUP -c FILE`; consumers may then receive a gap",
};

pub const DATA_DIR_UNWRITABLE: ErrorCode = ErrorCode {
    code: "PGC-N03",
    title: "the data directory cannot be written",
    text: "The directory cannot be created, is on a read-only file system, or belongs to another \
           user.",
    next: "check the owner and mount options of [node] data_dir, or specify another directory",
};

pub const STORE_FAILED: ErrorCode = ErrorCode {
    code: "PGC-N04",
    title: "the node's store cannot be written",
    text: "The data directory's disk is full or has failed. Until it accepts writes again, acknowledgements \
           are not durable and sources cannot be changed. No confirmed data is lost.",
    next: "free space under [node] data_dir, and the node resumes automatically; if the disk has failed, \
           replace it and restart the node",
};

pub const STORE_DAMAGED: ErrorCode = ErrorCode {
    code: "PGC-N05",
    title: "the node's store is corrupt",
    text: "node.redb does not contain the data that the node wrote: a page fails its checksum, the file is \
           truncated, or a durable write is missing, as in an older copy of the file (node.attested counts \
           the writes). None of its data was used. A cluster member must not run after losing Raft state, \
           because it could vote twice. The change log is stored separately and is not affected.",
    next: "in a cluster, run on another node: pgcapture cluster remove NAME; then move the data directory \
           away and start the node, which rejoins and gets its state from the other nodes. On a single \
           node: move node.redb, node.attested and snapshots/ out of the data directory, and run \
           `pgcapture cluster restore BACKUP -c FILE --keep-logs`. Without a backup, move the whole data \
           directory away and add the sources again with --take-slot; consumers then lose their committed \
           positions and the changes that only the change log had",
};

pub const ADDRESS_IN_USE: ErrorCode = ErrorCode {
    code: "PGC-N06",
    title: "the node cannot listen on an address",
    text: "Another process is listening on the address, or the address does not belong to this machine.",
    next: "choose another [node] listen or metrics address, or stop the other process",
};

pub const UNREACHABLE: ErrorCode = ErrorCode {
    code: "PGC-N07",
    title: "the node is unreachable",
    text: "The connection to the endpoint failed, or the node did not respond within --timeout.",
    next: "check that the node is running (for the systemd service: `systemctl status pgcapture`); start one \
           with `pgcapture dev` or `pgcapture start`, or give its address with --endpoint",
};

pub const DENIED: ErrorCode = ErrorCode {
    code: "PGC-N08",
    title: "access denied",
    text: "The node requires a token, and the request had no token or an invalid one.",
    next: "pass --token-file FILE or set PGCAPTURE_TOKEN_FILE",
};

pub const NEEDS_YES: ErrorCode = ErrorCode {
    code: "PGC-N09",
    title: "the command is destructive and was not confirmed",
    text: "The command printed what it would do and changed nothing.",
    next: "run the command again with --yes",
};

pub const NOT_FOUND: ErrorCode = ErrorCode {
    code: "PGC-N10",
    title: "no object has that name",
    text: "The node has no source, stream, slot or consumer with that name.",
    next: "list the existing names with `pgcapture source ls`, `pgcapture stream ls` or `pgcapture consumer ls`",
};

pub const CONFLICT: ErrorCode = ErrorCode {
    code: "PGC-N11",
    title: "the change conflicts with an existing object",
    text: "A source, stream or slot with that name already exists with a different definition, or the \
           consumer to be moved has open sessions.",
    next: "inspect the object with `pgcapture source show NAME` or `pgcapture consumer show URI`, then \
           choose another name or stop the clients that use it",
};

pub const BAD_REQUEST: ErrorCode = ErrorCode {
    code: "PGC-N12",
    title: "the request is invalid",
    text: "A name, position, pattern or url in the request has invalid syntax.",
    next: "correct the value named in the message; `--help` shows the syntax of every argument",
};

pub const NO_POSTGRES: ErrorCode = ErrorCode {
    code: "PGC-N13",
    title: "PostgreSQL could not be started",
    text: "`pgcapture dev` starts its own PostgreSQL server from the installed binaries, but found no \
           working installation.",
    next: "install PostgreSQL 14 or newer (Debian: apt install postgresql), or pass --pg-bin DIR, \
           or use a running server with --pg URL",
};

pub const UNCLEAN_STOP: ErrorCode = ErrorCode {
    code: "PGC-N14",
    title: "graceful shutdown timed out",
    text: "Sessions or agents did not stop before the shutdown timeout and were terminated. Nothing is lost: \
           the next start resumes from the durable state.",
    next: "check the preceding log lines to see which sessions or agents did not stop",
};

pub const LOG_DAMAGED: ErrorCode = ErrorCode {
    code: "PGC-N15",
    title: "a source's change log cannot be opened",
    text: "Durable data in the change log is corrupt or missing. Capture of the source is stopped until an \
           operator intervenes. Its slot retains WAL in the meantime.",
    next: "stop the node, move logs/NAME out of the data directory and start the node; if the source then \
           halts at a gap, resume it with `pgcapture source resume NAME --accept-gap`. A cluster backup has \
           no change logs. Do not remove the source: that drops its slot and its consumers' committed \
           positions",
};

pub const NO_DEV: ErrorCode = ErrorCode {
    code: "PGC-N16",
    title: "no `pgcapture dev` cluster is running on that port",
    text: "`pgcapture dev --nodes 3` listens on a socket in the temporary directory, named after the port of \
           its first node. No socket exists for that port, or another user owns it.",
    next: "run `pgcapture dev --nodes 3`, or specify the first node's port with --port",
};

pub const DEV_NODE: ErrorCode = ErrorCode {
    code: "PGC-N17",
    title: "a `pgcapture dev` node is in the wrong state for this command",
    text: "There is no such node, the node is already down, frozen or up, or it failed to start.",
    next: "`pgcapture dev status` shows all nodes",
};

pub const NO_PULSAR: ErrorCode = ErrorCode {
    code: "PGC-N20",
    title: "Apache Pulsar could not be started",
    text: "`pgcapture dev --pulsar` starts its own Apache Pulsar from an unpacked distribution, but found no \
           working distribution or no Java 17.",
    next: "run `deploy/quickstart run --pulsar`, which downloads both, or set PGCAPTURE_PULSAR_HOME to an \
           unpacked distribution",
};

pub const OWNER_UNREACHABLE: ErrorCode = ErrorCode {
    code: "PGC-N18",
    title: "the node responsible for the request is unreachable",
    text: "Only one node can handle this request: the node that runs the source's agent, the subscription \
           owner, or the cluster leader. That node did not respond to the node that received the request. \
           If it is down, another node takes over the source or the leadership within seconds. A node that \
           is asked to change a subscription takes it over once the owner refuses connections or has been \
           unreachable for a few seconds.",
    next: "retry in a few seconds; `pgcapture cluster status` shows which nodes are up",
};

pub const NOT_HEALTHY: ErrorCode = ErrorCode {
    code: "PGC-N19",
    title: "the cluster is not healthy",
    text: "A cluster is healthy when it has a known leader, every member is up, and every source that is not \
           paused is being read by its owner.",
    next: "check the preceding output; to wait until the cluster is healthy, run `pgcapture cluster health \
           --until healthy`",
};

pub const CONSOLE_REJECTED: ErrorCode = ErrorCode {
    code: "PGC-N21",
    title: "the console rejected the request",
    text: "The console and /api/v1 accept only host names that the node knows, and only requests from their own \
           pages. Otherwise another web site could use a browser to reach the node. From another machine, they also \
           require TLS and a token or a client certificate.",
    next: "open the console at the node's own address, or add the name to [console] hosts",
};

pub const MEMORY_TOO_SMALL: ErrorCode = ErrorCode {
    code: "PGC-N22",
    title: "limits.memory is too small for the node's work",
    text: "Each source, sink and logical replica needs some memory that back-pressure cannot reduce. A request that \
           adds one is rejected if a quorum of nodes with this limit could not run them all. A node that stays above \
           its limit for 30 seconds reports this code as a warning of its sources.",
    next: "raise limits.memory and the container's limit, add nodes, or remove sources, sinks or logical replicas",
};

pub const ALL: &[&ErrorCode] = &[
    &DATA_DIR_IN_USE,
    &NEWER_STORE,
    &DATA_DIR_UNWRITABLE,
    &STORE_FAILED,
    &STORE_DAMAGED,
    &ADDRESS_IN_USE,
    &UNREACHABLE,
    &DENIED,
    &NEEDS_YES,
    &NOT_FOUND,
    &CONFLICT,
    &BAD_REQUEST,
    &NO_POSTGRES,
    &UNCLEAN_STOP,
    &LOG_DAMAGED,
    &NO_DEV,
    &DEV_NODE,
    &NO_PULSAR,
    &OWNER_UNREACHABLE,
    &NOT_HEALTHY,
    &CONSOLE_REJECTED,
    &MEMORY_TOO_SMALL,
];
