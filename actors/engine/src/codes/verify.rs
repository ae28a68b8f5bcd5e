//! Error codes `PGC-V…`: verification of a logical replica against its source.

use super::Explanation;

pub const ALL: &[&Explanation] = &[&DIFFERENT, &NOT_THERE, &UNDER_WAY, &NO_TABLE, &NO_SNAPSHOT];

pub const DIFFERENT: Explanation = Explanation {
    code: "PGC-V01",
    title: "the replica differs from its source",
    text: "At one position of the log the two have different rows or schemas, a table could not be compared, or the source \
           does not capture a table that it should. Lag is never the reason: somebody wrote to the replica, a conflict was \
           skipped, or the source changed without a change in its log.",
    next: "give the replica the rows of the source: `pgcapture replica verify NAME --repair`; first correct its schema, \
           and capture or exclude the tables that are not captured",
};

pub const NOT_THERE: Explanation = Explanation {
    code: "PGC-V02",
    title: "the replica does not reach the position of the comparison",
    text: "Both sides are compared at the source's present position, so the replica must get there. One that is \
           being copied, is paused or has halted does not, nor one whose source is not captured now.",
    next: "see why with `pgcapture replica show NAME`, and verify again once it follows; --wait gives one that is \
           far behind more time",
};

pub const UNDER_WAY: Explanation = Explanation {
    code: "PGC-V03",
    title: "the replica is being verified already",
    text: "A comparison stops the replica at a position of its own for a moment, so only one runs at a time.",
    next: "wait for the other command, or end it with Ctrl-C",
};

pub const NO_TABLE: Explanation = Explanation {
    code: "PGC-V04",
    title: "no table of the replica matches",
    text: "Tables are named as consumers see them, and only those that the replica follows are compared.",
    next: "correct --tables; `pgcapture source show NAME` lists what is captured",
};

pub const NO_SNAPSHOT: Explanation = Explanation {
    code: "PGC-V05",
    title: "the comparison waits for transactions that are open on the source",
    text: "A snapshot with a known position begins once every transaction has ended that was writing before.",
    next: "end the transaction that is named here, and verify again",
};
