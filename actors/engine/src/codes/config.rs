//! Error codes `PGC-C…`: configuration, TLS and authorization.

use super::ErrorCode;

pub const UNREADABLE: ErrorCode = ErrorCode {
    code: "PGC-C001",
    title: "the configuration file cannot be read",
    text: "The file given with -c does not exist, or this user lacks permission to read it.",
    next: "check the path and its permissions; `pgcapture config show` prints the defaults",
};

pub const SYNTAX: ErrorCode = ErrorCode {
    code: "PGC-C002",
    title: "the configuration is not valid TOML",
    text: "The configuration file has a TOML syntax error at the marked location. The rest of the file was \
           not read.",
    next: "fix the syntax error and run `pgcapture config check` again",
};

pub const BAD_VALUE: ErrorCode = ErrorCode {
    code: "PGC-C003",
    title: "a configuration value is invalid",
    text: "The key exists, but its value has the wrong type or is out of range. Sizes are written as \
           \"8GiB\", durations as \"30s\", addresses as \"127.0.0.1:7700\".",
    next: "correct the value as described in the message; `pgcapture config schema` lists every key",
};

pub const CONFLICTING_VALUES: ErrorCode = ErrorCode {
    code: "PGC-C004",
    title: "a configuration value is out of range or conflicts with another",
    text: "The value has the right format, but is outside its limits or does not work with another value. \
           Examples are a threshold above its limit, or a segment larger than the space that must hold it.",
    next: "change the value as described in the message",
};

pub const UNKNOWN_KEY: ErrorCode = ErrorCode {
    code: "PGC-C005",
    title: "unknown key",
    text: "Unknown keys are rejected rather than ignored, so that a typo never silently leaves a default in \
           effect.",
    next: "use the suggested key, or remove the unknown key; `pgcapture config schema` lists every key",
};

pub const INSECURE_LISTEN: ErrorCode = ErrorCode {
    code: "PGC-C006",
    title: "the node would listen on a non-loopback address without protection",
    text: "Any client that can reach the port could read every captured row and remove sources. The node \
           therefore listens only on 127.0.0.1 or ::1, unless it has both TLS and authentication (a token \
           or client certificates).",
    next: "create certificates with `pgcapture cert init` and `pgcapture cert issue NAME --host HOST` and \
           set [tls]; or listen on 127.0.0.1, or pass --insecure if the network is trusted",
};

pub const SECRET: ErrorCode = ErrorCode {
    code: "PGC-C007",
    title: "a secret reference cannot be resolved",
    text: "Secrets are given by reference: env:NAME for an environment variable, file:/path for a file. The \
           variable or file cannot be read, or the configuration contains the secret itself instead of a \
           reference.",
    next: "use env:NAME or file:/path, and make sure that the node's user can read the secret",
};

pub const TLS: ErrorCode = ErrorCode {
    code: "PGC-C008",
    title: "a certificate or key cannot be used",
    text: "The files named in [tls] cannot be read, are not in PEM format, or do not match each other.",
    next: "create the files with `pgcapture cert init` and `pgcapture cert issue NAME --host HOST`, or check \
           them with `openssl x509 -in CERT -noout -text`",
};

pub const UNTRUSTED: ErrorCode = ErrorCode {
    code: "PGC-C009",
    title: "a certificate is not trusted",
    text: "With [tls] client_ca, both sides of a connection present a certificate (mutual TLS). Each side \
           rejects a certificate that was issued by another CA, is for another host, or has expired. A \
           node also rejects clients that present no certificate.",
    next: "issue the certificate from the cluster's own CA with `pgcapture cert issue NAME --host HOST`, \
           adding --client for a client; then pass --ca, --cert and --key",
};

pub const SECRET_NOT_ALLOWED: ErrorCode = ErrorCode {
    code: "PGC-C010",
    title: "a command is not allowed to reference this secret",
    text: "The user who adds a source chooses the server that receives the password, so an unrestricted \
           command could send any file on the node to any server. A command can therefore reference only \
           secrets in the [node] secrets allowlist of the node's own configuration, and never the node's \
           own data, key or token. A source's password is used with another server only if that server \
           proves through SCRAM that it knows the password. References already in the cluster state keep \
           working, and a [source.NAME] section in the configuration file can reference any secret.",
    next: "move the secret to a location that [node] secrets allows, or add its location to [node] secrets \
           on every node and reload or restart the nodes",
};

pub const ONE_SIDED_TLS: ErrorCode = ErrorCode {
    code: "PGC-C011",
    title: "only one side of the connection uses TLS",
    text: "A node with a certificate in [tls] accepts only TLS connections. A node without one does not use \
           TLS. Commands use TLS when they are given --ca or an address with https://.",
    next: "for a node with TLS, pass --ca, and also --cert and --key if it requires a client certificate; \
           for a node without TLS, omit these flags, unset PGCAPTURE_CA and the related variables, and use \
           http:// or the bare address",
};

pub const CLEAR_TOKEN: ErrorCode = ErrorCode {
    code: "PGC-C012",
    title: "a token cannot be sent without TLS",
    text: "Anyone who can observe the connection could read the token and use it. The token is therefore \
           sent only over TLS, or to an address of the local machine.",
    next: "pass --ca FILE with the CA of the node's certificate (`pgcapture cert init` creates one), or omit \
           --token-file",
};

pub const NO_ROLE: ErrorCode = ErrorCode {
    code: "PGC-C013",
    title: "the caller's roles do not allow this operation",
    text: "The [auth] roles file on the node grants roles to each certificate and token: read (for the \
           listed streams), monitor, dump, operate and node.",
    next: "use another certificate or token, or add the role or stream to the caller's section of the [auth] \
           roles file on every node; the change takes effect within seconds",
};

pub const EXPIRING: ErrorCode = ErrorCode {
    code: "PGC-C014",
    title: "a certificate expires soon",
    text: "An expired certificate is rejected: nodes cannot connect to each other, and clients cannot \
           connect to nodes. The node loads a new certificate as soon as it replaces the old one on disk. \
           No restart is needed.",
    next: "issue a new certificate with `pgcapture cert issue NAME --host HOST --force` and replace both old \
           files",
};

pub const ALL: &[&ErrorCode] = &[
    &UNREADABLE,
    &SYNTAX,
    &BAD_VALUE,
    &CONFLICTING_VALUES,
    &UNKNOWN_KEY,
    &INSECURE_LISTEN,
    &SECRET,
    &TLS,
    &UNTRUSTED,
    &SECRET_NOT_ALLOWED,
    &ONE_SIDED_TLS,
    &CLEAR_TOKEN,
    &NO_ROLE,
    &EXPIRING,
];
