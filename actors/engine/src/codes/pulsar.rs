//! Error codes `PGC-P…`: change logs stored in an Apache Pulsar topic.

use super::ErrorCode;

pub const UNREACHABLE: ErrorCode = ErrorCode {
    code: "PGC-P01",
    title: "no Pulsar broker is reachable",
    text: "The source's change log is stored in a topic, and no broker that serves the topic responds. \
           Nothing is lost: no position is confirmed to PostgreSQL in the meantime, so the source retains \
           its WAL. Consumers resume from their current position once a broker is available.",
    next: "check the brokers, the address given with `--log`, and the brokers' advertised addresses, which \
           every node must be able to reach",
};

pub const LOGIN: ErrorCode = ErrorCode {
    code: "PGC-P02",
    title: "Pulsar rejected this node's login",
    text: "The broker does not accept the token, password or certificate in this node's configuration, or \
           the node's role lacks permission to produce to and consume from the topic.",
    next: "check the [pulsar] section of the node's configuration, and the permissions of the node's role: \
           it needs produce and consume on the namespace",
};

pub const PARTITIONED: ErrorCode = ErrorCode {
    code: "PGC-P03",
    title: "the topic is partitioned",
    text: "A change log is totally ordered. A partitioned topic preserves order only within each partition, \
           so consumers would receive transactions split up and out of order.",
    next: "specify a non-partitioned topic; `pulsar-admin topics create TOPIC` creates one",
};

pub const OTHER_PRODUCER: ErrorCode = ErrorCode {
    code: "PGC-P04",
    title: "another producer is writing to the topic",
    text: "A change log has a single writer. Another program or another cluster has a producer on the topic, \
           and this node does not disconnect it. Only an older writer from the same cluster is replaced \
           automatically.",
    next: "stop the other producer, and the source resumes automatically. `pulsar-admin topics stats TOPIC` \
           identifies the producer",
};

pub const REFUSED: ErrorCode = ErrorCode {
    code: "PGC-P05",
    title: "the broker rejected a request",
    text: "The message quotes the broker's response. Typical causes are an exhausted quota, a topic that may \
           not be created, or a namespace that does not exist.",
    next: "fix the error that the broker reports; the source then resumes automatically",
};

pub const FOREIGN_MESSAGE: ErrorCode = ErrorCode {
    code: "PGC-P06",
    title: "the topic contains an unrecognized message",
    text: "A message in the topic is not a change from a source, or is corrupt. No messages are written or \
           delivered after it, because a consumer could silently miss a change.",
    next: "give the source its own topic; if pgcapture wrote this topic, check which other producers have \
           written to it",
};

pub const OTHER_SLOT: ErrorCode = ErrorCode {
    code: "PGC-P07",
    title: "the topic contains changes from another slot",
    text: "A new slot starts at the server's current position. The changes between the end of the topic and \
           that position were never captured, so consumers of the topic would miss them.",
    next: "specify a new topic, or delete this topic together with TOPIC-pgcapture-state; or use --slot and \
           --publication to specify the slot that was captured into this topic",
};

pub const UNSAFE_RETENTION: ErrorCode = ErrorCode {
    code: "PGC-P08",
    title: "brokers may remove messages that consumers have not received",
    text: "A message TTL, an evicting backlog quota, or a namespace without retention lets brokers remove \
           change log entries. A consumer that still needs those entries is notified, but can no longer \
           receive them.",
    next: "check the retention, message TTL and backlog quota of the topic's namespace: `pulsar-admin \
           namespaces policies TENANT/NAMESPACE`",
};

pub const SUBSCRIPTION_IN_USE: ErrorCode = ErrorCode {
    code: "PGC-P09",
    title: "another gateway is reading the subscription",
    text: "Another gateway is connected to this consumer's subscription: a gateway of the Go pgcapture, or a \
           gateway of this implementation with a different data directory. Only one gateway at a time can \
           serve a subscription, because two gateways would each deliver every change.",
    next: "connect the consumer to the gateway that serves it, or stop that gateway; about 10 seconds after its last \
           session has ended, any gateway continues where that session stopped",
};

pub const TLS: ErrorCode = ErrorCode {
    code: "PGC-P10",
    title: "the TLS connection between this node and a broker failed",
    text: "The node or the broker rejects the other's certificate, or the port in a pulsar+ssl:// address \
           does not use TLS. The message gives the cause.",
    next: "check the [pulsar] section of the node's configuration: tls_ca must contain the CA that signed \
           the broker's certificate, and tls_cert and tls_key the client certificate and key that the \
           broker requires; also check that the broker's host name in the address matches its certificate",
};

pub const SUBSCRIPTION_FAILED: ErrorCode = ErrorCode {
    code: "PGC-P11",
    title: "a subscription of the topic cannot be created or updated",
    text: "Each consumer has a subscription, which makes the broker retain the messages that the consumer still needs. \
           Without it the broker may remove those messages. A subscription that does not advance retains too many.",
    next: "fix the cause in the message: grant the node's role the consume permission, allow or create the \
           subscription, or raise the limit of subscriptions; the node retries automatically",
};

pub const NO_STATE_TOPIC: ErrorCode = ErrorCode {
    code: "PGC-P12",
    title: "the state topic cannot be used",
    text: "A source records its progress in a second topic, TOPIC-pgcapture-state. That topic cannot be \
           created, is partitioned, or is not accessible to the node's role, so progress is written to the \
           data topic as KeepAlive messages. Nothing is lost, but these messages delay Go appliers and \
           make dumps from Go agents fail on an idle database. A time-based backlog quota can also stop \
           the capture of an idle database.",
    next: "create the topic without partitions (`pulsar-admin topics create TOPIC-pgcapture-state`), and grant the \
           node's role produce and consume on it; the source uses it within a minute",
};

pub const UNVERIFIED: ErrorCode = ErrorCode {
    code: "PGC-P13",
    title: "a reader cannot verify that no change was removed",
    text: "The broker has removed the last message that a reader had processed. This is normal without retention. The \
           first remaining message does not name its predecessor: the Go program wrote it, or its writer found an \
           empty topic and no record of earlier messages. This node has not seen the removed messages, so it cannot \
           tell whether unread messages were removed too. The reader continues, as the Go program's does.",
    next: "if a message TTL, a backlog quota or missing retention could have removed messages while the \
           reader was stopped, compare its data with the source; keep the data directory across restarts, \
           or give the namespace a retention longer than any downtime",
};

pub const POLICIES_UNCHECKED: ErrorCode = ErrorCode {
    code: "PGC-P20",
    title: "the policies of the topic could not be checked",
    text: "The node's role lacks permission to read the retention, message TTL and backlog quota from \
           Pulsar's admin API. Capture does not need that permission. A TTL or an evicting quota would \
           remove changes that a slow consumer has not received.",
    next: "ask a Pulsar administrator to check `pulsar-admin namespaces policies TENANT/NAMESPACE`, or remove \
           pulsar.admin from the node's configuration",
};

pub const OAUTH2: ErrorCode = ErrorCode {
    code: "PGC-P21",
    title: "the OAuth2 issuer returns no access token",
    text: "The node has no valid access token for Pulsar, and the issuer is unreachable or rejects the \
           request. The source retains its WAL and retries.",
    next: "check the oauth2_ keys in the [pulsar] section of the node's configuration, and that the node can \
           reach the issuer",
};

pub const ALL: &[&ErrorCode] = &[
    &UNREACHABLE,
    &LOGIN,
    &PARTITIONED,
    &OTHER_PRODUCER,
    &REFUSED,
    &FOREIGN_MESSAGE,
    &OTHER_SLOT,
    &UNSAFE_RETENTION,
    &SUBSCRIPTION_IN_USE,
    &TLS,
    &SUBSCRIPTION_FAILED,
    &NO_STATE_TOPIC,
    &UNVERIFIED,
    &POLICIES_UNCHECKED,
    &OAUTH2,
];
