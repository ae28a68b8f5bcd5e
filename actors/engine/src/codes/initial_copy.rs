//! Error codes `PGC-I…`: the initial copy of a logical replica.

use super::Explanation;

pub const ALL: &[&Explanation] = &[
    &NO_TOOLS,
    &NOT_EMPTY,
    &SCHEMA_REFUSED,
    &REWRITTEN,
    &ENCODING,
    &NOT_WRITABLE,
    &EXTENSION_MISSING,
    &SAME_DATABASE,
    &NOTHING_TO_COPY,
    &SNAPSHOT_WAITS,
    &SCHEMA_UNREADABLE,
    &LOG_TOO_YOUNG,
    &ROLE_MISSING,
    &REFERS_TO_UNCAPTURED,
    &DATABASE_RIGHTS,
];

pub const NO_TOOLS: Explanation = Explanation {
    code: "PGC-I01",
    title: "no pg_dump and pg_restore for the source's version",
    text: "The schema is copied by PostgreSQL's own programs, on the node that runs the source. They must be of \
           the source's major version or a newer one: an older pg_dump refuses the server.",
    next: "install PostgreSQL's client programs of that major on every node, on Debian and Ubuntu the package \
           postgresql-client-MAJOR; PGCAPTURE_PG_BIN names their directory where they lie elsewhere",
};

pub const NOT_EMPTY: Explanation = Explanation {
    code: "PGC-I02",
    title: "the replica's database has something of that name already",
    text: "A copy makes the tables itself, with what they need, and never writes into one that somebody else has \
           made: its rows would be mixed with those of the source.",
    next: "name an empty database in the url, or drop or rename what is named here",
};

pub const SCHEMA_REFUSED: Explanation = Explanation {
    code: "PGC-I03",
    title: "the replica refuses the schema of the source",
    text: "A statement that makes a type, a table, an index or a constraint failed on the replica. Everything of \
           that step was undone.",
    next: "mend what PostgreSQL names; the copy is tried again by itself, at once after `pgcapture replica resume`",
};

pub const REWRITTEN: Explanation = Explanation {
    code: "PGC-I04",
    title: "a table was rewritten while it was copied",
    text: "TRUNCATE, VACUUM FULL, CLUSTER or an ALTER TABLE gave the table a new file, in which the snapshot of \
           the copy may find nothing. The copy begins again with a new snapshot.",
    next: "nothing: the copy begins again by itself; leave such statements until it is through",
};

pub const ENCODING: Explanation = Explanation {
    code: "PGC-I05",
    title: "the replica's database has an encoding that cannot hold every text of the source",
    text: "A database takes texts of its own encoding, and UTF8 those of every other. Rows with a character that \
           has no place there would stop the copy, or later the changes.",
    next: "make the replica's database anew: CREATE DATABASE … ENCODING … TEMPLATE template0, with the encoding \
           that is named here",
};

pub const NOT_WRITABLE: Explanation = Explanation {
    code: "PGC-I06",
    title: "the replica's role cannot make tables there",
    text: "The server is a standby or read only, or the role of the url may not create in the database or in a \
           schema. The copy makes tables, and a schema pgcapture for its own notes.",
    next: "name the primary in the url, or let the role make tables: GRANT CREATE ON DATABASE NAME TO ROLE; \
           GRANT CREATE ON SCHEMA NAME TO ROLE;",
};

pub const EXTENSION_MISSING: Explanation = Explanation {
    code: "PGC-I07",
    title: "the replica's server lacks an extension",
    text: "A captured table has a column, a default or an index that an extension of the source brings, and the \
           extension is not installed on the replica's server.",
    next: "install the extension's package on the replica's server; CREATE EXTENSION is run by the copy",
};

pub const SAME_DATABASE: Explanation = Explanation {
    code: "PGC-I08",
    title: "the replica is the source's own database",
    text: "A replica that follows gets every change written into it. In the source's own database that would \
           change the rows that are captured.",
    next: "name another database or another server in the url",
};

pub const NOTHING_TO_COPY: Explanation = Explanation {
    code: "PGC-I09",
    title: "no captured table matches",
    text: "A replica holds the tables that its source captures, or those of them that --tables names. There is none.",
    next: "`pgcapture source show NAME` lists what is captured; correct --tables, or capture more with \
           `pgcapture source set`",
};

pub const SNAPSHOT_WAITS: Explanation = Explanation {
    code: "PGC-I10",
    title: "the copy waits for transactions that are open on the source",
    text: "The snapshot of a copy begins once every transaction has ended that was writing before. One that stays \
           open holds it up; nothing else waits for it.",
    next: "end the transaction that is named here; the copy is tried again by itself",
};

pub const SCHEMA_UNREADABLE: Explanation = Explanation {
    code: "PGC-I11",
    title: "pg_dump cannot read the schema of the source",
    text: "The program ended with the error that is quoted. It logs in as the source's role does, and must be able \
           to read the captured tables.",
    next: "mend what pg_dump names; the copy is tried again by itself, at once after `pgcapture replica resume`",
};

pub const LOG_TOO_YOUNG: Explanation = Explanation {
    code: "PGC-I12",
    title: "the source's log does not reach back to the copy",
    text: "Changes are applied from the copy's snapshot on, and the log of the source begins later, or has a gap \
           there. Applied all the same, the replica would lack changes without knowing.",
    next: "nothing, when the source was just added: the copy is tried again by itself; else look at \
           `pgcapture source show NAME`",
};

pub const ROLE_MISSING: Explanation = Explanation {
    code: "PGC-I13",
    title: "the replica's server lacks a role of the source",
    text: "The whole schema comes with its owners, grants and policies. Roles belong to a server, not to a database, \
           and are not copied.",
    next: "make the roles on the replica's server: `pg_dumpall --roles-only` on the source prints them",
};

pub const REFERS_TO_UNCAPTURED: Explanation = Explanation {
    code: "PGC-I14",
    title: "a captured table refers to one that is not captured",
    text: "With the whole schema a table that is not captured is made empty, and a foreign key to it would not hold.",
    next: "capture the other table too, with `pgcapture source set`; or leave out --whole-schema",
};

pub const DATABASE_RIGHTS: Explanation = Explanation {
    code: "PGC-I15",
    title: "a role has fewer rights on the replica's database than on the source's",
    text: "DDL is replayed as its author. The owner and the grants of the database are not copied, so the replica \
           halts when the role creates a schema, or from PostgreSQL 15 on when the owner creates a table in public.",
    next: "run the statements that the warning names on the replica",
};
