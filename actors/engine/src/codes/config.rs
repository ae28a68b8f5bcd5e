//! Error codes `PGC-C…`: configuration, TLS and authorization.

use super::Explanation;

pub const UNREADABLE: Explanation = Explanation {
    code: "PGC-C001",
    title: "the configuration file cannot be read",
    text: "The file that was named with -c does not exist, or this user may not read it.",
    next: "check the path and its permissions; `pgcapture config show` prints the defaults",
};

pub const SYNTAX: Explanation = Explanation {
    code: "PGC-C002",
    title: "the configuration is not valid TOML",
    text: "The marked place does not follow the grammar of TOML; nothing after it was read.",
    next: "correct the marked place and run `pgcapture config check` again",
};

pub const BAD_VALUE: Explanation = Explanation {
    code: "PGC-C003",
    title: "a value cannot be used",
    text: "The key exists, but its value is of another kind or out of range. Sizes are written as \
           \"8GiB\", durations as \"30s\", addresses as \"127.0.0.1:7700\".",
    next: "write the value as the message says; `pgcapture config schema` lists every key",
};

pub const RELATION: Explanation = Explanation {
    code: "PGC-C004",
    title: "two values cannot work together",
    text: "Each value is fine alone, together they cannot work: a threshold above its limit, a \
           segment larger than the space it lies in.",
    next: "change one of the two values as the message says",
};

pub const UNKNOWN_KEY: Explanation = Explanation {
    code: "PGC-C005",
    title: "unknown key",
    text: "A key that is not known is an error and not ignored, so that a typing mistake never \
           silently leaves a default in force.",
    next: "use the suggested key, or remove it; `pgcapture config schema` lists every key",
};

pub const INSECURE_LISTEN: Explanation = Explanation {
    code: "PGC-C006",
    title: "the node would listen beyond loopback without protection",
    text: "Whoever reaches the port could read every captured row and remove sources. Without TLS, and \
           a token or certificates of clients, the node therefore only listens on 127.0.0.1 or ::1.",
    next: "make certificates with `pgcapture cert init` and `pgcapture cert issue NAME --host HOST` and \
           set [tls]; or listen on 127.0.0.1, or pass --insecure if the network is trusted",
};

pub const SECRET: Explanation = Explanation {
    code: "PGC-C007",
    title: "a secret cannot be taken from where it is said to be",
    text: "Secrets are given by reference: env:NAME for an environment variable, file:/path for a \
           file. The reference leads nowhere, or the secret itself stands in the configuration.",
    next: "write env:NAME or file:/path and make sure that the node's user may read it",
};

pub const TLS: Explanation = Explanation {
    code: "PGC-C008",
    title: "certificate or key cannot be used",
    text: "The files named in [tls] cannot be read, are not PEM, or do not belong together.",
    next: "make them with `pgcapture cert init` and `pgcapture cert issue NAME --host HOST`, or check \
           them with `openssl x509 -in CERT -noout -text`",
};

pub const UNTRUSTED: Explanation = Explanation {
    code: "PGC-C009",
    title: "a certificate is not trusted",
    text: "With [tls] client_ca both sides of a connection show a certificate. Each refuses one that \
           another authority has made, that is for another host, or that has expired; and a node refuses \
           who shows none.",
    next: "make the certificate with the cluster's own authority: `pgcapture cert issue NAME --host HOST`, \
           for a client with --client; then pass --ca, --cert and --key",
};

pub const NOT_NAMED: Explanation = Explanation {
    code: "PGC-C010",
    title: "a command may not name this secret",
    text: "Whoever adds a source says which server gets the password, so a command could have any file of the \
           node sent anywhere. Only what [node] secrets in the node's own configuration allows is read for a \
           command, and nothing that is the node's own: its data, key and token. A password that belongs to a \
           source goes to another server only if that one proves by SCRAM that it knows it. What the nodes \
           have agreed on already goes on, and a [source.NAME] of the configuration may name anything.",
    next: "put the secret where [node] secrets allows it, or add its place to [node] secrets on every node and \
           start them again",
};

pub const ONE_SIDED_TLS: Explanation = Explanation {
    code: "PGC-C011",
    title: "one side of the connection speaks TLS, and the other does not",
    text: "A node whose [tls] names a certificate answers only calls that come over TLS; one without it speaks none. \
           Commands speak TLS when they are given --ca or an address with https://.",
    next: "for a node with TLS pass --ca, and --cert and --key if it asks for a certificate; for one without leave \
           them out, with PGCAPTURE_CA and the others, and write http:// or the bare address",
};

pub const CLEAR_TOKEN: Explanation = Explanation {
    code: "PGC-C012",
    title: "a token is not sent without TLS",
    text: "Whoever sees the connection could read the token and use it. So it goes out only over TLS, or to an \
           address of this machine, which it does not leave.",
    next: "pass --ca FILE, the authority of the node's certificate (`pgcapture cert init` makes one), or leave \
           --token-file out",
};

pub const NO_ROLE: Explanation = Explanation {
    code: "PGC-C013",
    title: "the caller's roles do not allow this",
    text: "The file of [auth] roles on the node says what each certificate and token may do: read (the streams \
           named beside it), dump, operate, node.",
    next: "use another certificate or token, or add the role or the stream to its section in the file of [auth] \
           roles on every node; it holds within seconds",
};

pub const EXPIRING: Explanation = Explanation {
    code: "PGC-C014",
    title: "a certificate ends soon",
    text: "After its last day nobody takes a certificate any more: nodes do not reach each other, and clients are \
           refused. A new one is taken up as soon as it lies in the place of the old one; no restart is needed.",
    next: "make a new one with `pgcapture cert issue NAME --host HOST --force` and put both files in the place of \
           the old ones",
};

pub const ALL: &[&Explanation] = &[
    &UNREADABLE,
    &SYNTAX,
    &BAD_VALUE,
    &RELATION,
    &UNKNOWN_KEY,
    &INSECURE_LISTEN,
    &SECRET,
    &TLS,
    &UNTRUSTED,
    &NOT_NAMED,
    &ONE_SIDED_TLS,
    &CLEAR_TOKEN,
    &NO_ROLE,
    &EXPIRING,
];
