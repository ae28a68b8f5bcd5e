//! Removes the error texts that may quote a row, for callers who may monitor but not read.
//!
//! A conflict quotes a key, a target quotes the value that it rejects, and a consumer chooses the
//! reason of a requeue. The error code and its general description stay.

use pgcapture_engine::codes;
use pgcapture_proto::admin::v1::{Dump, Replica, Sink, Trouble, Upgrade};

const HIDDEN: &str = "details need the read role for all streams";

/// A response that can contain row values in its error texts.
pub trait Redact {
    fn redact(&mut self);
}

impl Redact for Trouble {
    fn redact(&mut self) {
        let known = codes::find(&self.code);
        let title = known.map_or("an error occurred", |it| it.title);
        self.text = format!("{title}; {HIDDEN}");
        known.map_or("", |it| it.next).clone_into(&mut self.next);
    }
}

impl<T: Redact> Redact for Option<T> {
    fn redact(&mut self) {
        self.iter_mut().for_each(T::redact);
    }
}

impl<T: Redact> Redact for Vec<T> {
    fn redact(&mut self) {
        self.iter_mut().for_each(T::redact);
    }
}

impl Redact for Sink {
    fn redact(&mut self) {
        self.error.redact();
        self.resync_error.redact();
        // Many services have their secret in the path of a webhook.
        let path = self.destination.match_indices('/').nth(2);
        if let Some((start, _)) = path.filter(|_| self.kind == "webhook") {
            self.destination.replace_range(start.., "/…");
        }
        for stale in &mut self.stale {
            stale.reason = "hidden".to_owned();
        }
    }
}

impl Redact for Replica {
    fn redact(&mut self) {
        self.trouble.redact();
    }
}

impl Redact for Upgrade {
    fn redact(&mut self) {
        self.replica.redact();
        if let Some(switchover) = &mut self.switchover {
            switchover.failure.redact();
            switchover.warnings.redact();
        }
    }
}

impl Redact for Dump {
    fn redact(&mut self) {
        self.trouble.redact();
        for table in &mut self.table_progress {
            table.trouble.redact();
        }
        for retry in &mut self.retries {
            HIDDEN.clone_into(&mut retry.reason);
        }
    }
}
