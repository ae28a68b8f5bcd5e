//! Error codes `PGC-P…`: change logs stored in an Apache Pulsar topic.

use super::Explanation;

pub const UNREACHABLE: Explanation = Explanation {
    code: "PGC-P01",
    title: "no broker of Pulsar can be reached",
    text: "The log of the source lies in a topic, and no broker that serves it answers. Nothing is lost: \
           nothing is confirmed to PostgreSQL meanwhile, so the source keeps its WAL, and consumers go on \
           where they are once a broker is back.",
    next: "look at the brokers, at the address behind `--log`, and at the addresses that the brokers advertise: \
           every node must reach those",
};

pub const LOGIN: Explanation = Explanation {
    code: "PGC-P02",
    title: "Pulsar refuses the login of this node",
    text: "The broker does not take the token, the password or the certificate of this node's configuration, or \
           its role may not produce to the topic and consume from it.",
    next: "check the section [pulsar] of the node's configuration, and the permissions of its role: produce and \
           consume on the namespace",
};

pub const PARTITIONED: Explanation = Explanation {
    code: "PGC-P03",
    title: "the topic is partitioned",
    text: "A log has one order. A partitioned topic keeps an order in each partition only, so that consumers \
           would see transactions in pieces and out of order.",
    next: "name a topic without partitions; `pulsar-admin topics create TOPIC` creates one",
};

pub const HELD: Explanation = Explanation {
    code: "PGC-P04",
    title: "another producer writes the topic",
    text: "A log has one writer. Another program, or another cluster, holds a producer on the topic, and this one \
           does not throw it out. An older writer of the same cluster is replaced without asking.",
    next: "stop the other producer; the source goes on by itself then. `pulsar-admin topics stats TOPIC` shows \
           who it is",
};

pub const REFUSED: Explanation = Explanation {
    code: "PGC-P05",
    title: "the broker refuses a request",
    text: "The answer stands in the message: a quota that is used up, a topic that may not be created, a \
           namespace that does not exist.",
    next: "mend what the broker names; the source goes on by itself then",
};

pub const FOREIGN: Explanation = Explanation {
    code: "PGC-P06",
    title: "the topic holds something else",
    text: "A message in the topic is no change of a source, or it is damaged. Nothing is written behind it and \
           nothing after it is delivered: a consumer would miss a change without knowing.",
    next: "give the source a topic of its own; if this one was written by pgcapture, look who else has written to \
           it",
};

pub const OCCUPIED: Explanation = Explanation {
    code: "PGC-P07",
    title: "the topic holds the changes of another slot",
    text: "A slot that is made now begins where the server is now. Between the end of the topic and there lies what \
           nobody has read: consumers of the topic would miss it.",
    next: "name a new topic, or delete this one together with TOPIC-pgcapture-state; or name the slot that was read \
           into this one, with --slot and --publication",
};

pub const REMOVES: Explanation = Explanation {
    code: "PGC-P08",
    title: "brokers may remove what consumers lack",
    text: "A message TTL, a backlog quota that evicts, or a namespace without retention lets brokers remove entries of \
           the log. A consumer that still needs them is told of it, and cannot have them any more.",
    next: "look at the retention, message TTL and backlog quota of the topic's namespace: `pulsar-admin namespaces \
           policies TENANT/NAMESPACE`",
};

pub const READ: Explanation = Explanation {
    code: "PGC-P09",
    title: "another program reads the subscription",
    text: "Another gateway is connected to the subscription of this consumer: a gateway of the Go program, or one of \
           ours with another data directory. A subscription is served by one gateway at a time, because two would \
           each deliver every change.",
    next: "connect the consumer to the gateway that serves it, or stop that gateway; about 10 seconds after its last \
           session has ended, any gateway continues where that session stopped",
};

pub const TLS: Explanation = Explanation {
    code: "PGC-P10",
    title: "there is no TLS between this node and a broker",
    text: "Node and broker do not take each other's certificates, or the port behind a pulsar+ssl:// address speaks no \
           TLS. The message says which.",
    next: "check the section [pulsar] of the node's configuration: tls_ca holds the authority that has signed the \
           broker's certificate, tls_cert and tls_key what the broker asks of its clients; and the name of the broker in \
           the address, which its certificate must have",
};

pub const SUBSCRIPTION_FAILED: Explanation = Explanation {
    code: "PGC-P11",
    title: "a subscription of the topic cannot be created or updated",
    text: "Each consumer has a subscription, which makes the broker retain the messages that the consumer still needs. \
           Without it the broker may remove those messages. A subscription that does not advance retains too many.",
    next: "fix the cause in the message: grant the node's role the consume permission, allow or create the \
           subscription, or raise the limit of subscriptions; the node retries automatically",
};

pub const NO_STATE_TOPIC: Explanation = Explanation {
    code: "PGC-P12",
    title: "the state topic cannot be used",
    text: "A source records its progress in a second topic, TOPIC-pgcapture-state. That topic cannot be created, is \
           partitioned, or is closed to the node's role, so progress is written to the data topic as KeepAlive \
           messages. Nothing is lost, but these messages delay Go appliers and make dumps from Go agents fail on an \
           idle database. A backlog quota by age can also stop the capture of an idle database.",
    next: "create the topic without partitions (`pulsar-admin topics create TOPIC-pgcapture-state`), and grant the \
           node's role produce and consume on it; the source uses it within a minute",
};

pub const UNVERIFIED: Explanation = Explanation {
    code: "PGC-P13",
    title: "a reader cannot verify that no change was removed",
    text: "The broker has removed the last message that a reader had processed. This is normal without retention. The \
           first remaining message does not name its predecessor: the Go program wrote it, or its writer found an \
           empty topic and no record of earlier messages. This node has not seen the removed messages, so it cannot \
           tell whether unread messages were removed too. The reader continues, as the Go program's does.",
    next: "if a message TTL, a backlog quota or missing retention can have removed messages while the reader was \
           stopped, compare its data with the source; keep the data directory across restarts, or give the \
           namespace a retention longer than any downtime",
};

pub const POLICIES_UNCHECKED: Explanation = Explanation {
    code: "PGC-P20",
    title: "the policies of the topic could not be checked",
    text: "The node's role may not read the retention, message TTL and backlog quota from Pulsar's admin API. \
           Capture does not need that permission. A TTL or an evicting quota would remove changes that a slow \
           consumer has not received.",
    next: "ask a Pulsar administrator to check `pulsar-admin namespaces policies TENANT/NAMESPACE`, or remove \
           pulsar.admin from the node's configuration",
};

pub const OAUTH2: Explanation = Explanation {
    code: "PGC-P21",
    title: "the OAuth2 issuer returns no access token",
    text: "The node has no valid access token for Pulsar, and the issuer is unreachable or rejects the request. \
           The source keeps its WAL and retries.",
    next: "check the oauth2_ keys in the section [pulsar] of the node's configuration, and that the node can reach \
           the issuer",
};

pub const ALL: &[&Explanation] = &[
    &UNREACHABLE,
    &LOGIN,
    &PARTITIONED,
    &HELD,
    &REFUSED,
    &FOREIGN,
    &OCCUPIED,
    &REMOVES,
    &READ,
    &TLS,
    &SUBSCRIPTION_FAILED,
    &NO_STATE_TOPIC,
    &UNVERIFIED,
    &POLICIES_UNCHECKED,
    &OAUTH2,
];
