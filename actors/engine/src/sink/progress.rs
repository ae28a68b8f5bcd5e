//! What the cluster state records about a running sink: its stale tables and their resync.
//!
//! A dump claims the [`Request`]s that it covers. When it has ended, the sink removes older rows and then the requests.
//!
//! # Invariants
//!
//! - Each request is its own option of a spec, so concurrent requests do not overwrite each other.
//! - Older rows are not removed if another request for their table may have arisen during the dump,
//!   which may then have missed rows.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::{
    event::Event,
    request::{DIFFERS, Hold, Request},
    rules::Rules,
};
use crate::{
    apply::verify::{TableReport, VerifyResult},
    checkpoint::Checkpoint,
    cluster::{Dump, DumpState, OptionChanges, Options},
    delivery::dump_marks::DumpMarks,
    dump::{DumpId, TableName},
    lsn::Lsn,
};

/// The kind of the spec that holds a sink's progress. It has the name of the sink.
pub const PROGRESS_KIND: &str = "sink-progress";

/// More requests than this are merged into one for all tables, because a spec has 64 options.
const REQUESTS_MAX: usize = 40;

/// After this many consecutive dumps that left requests unsatisfied, the requests wait for
/// `sink resync`. The limit exists because each dump appends its rows to the target again.
const DUMPS_MAX: u32 = 10;

/// How many missing tables are remembered. Their fingerprints must fit into one option.
const MISSING_MAX: usize = 200;

const REASON_CHARS_MAX: usize = 200;

const MOVED: &str = "the table was renamed or replaced while a resync was pending";

const REQUEST_PREFIX: &str = "stale-";
const DUMP: &str = "dump";
const WRITTEN: &str = "written";
const OPENED: &str = "opened";
const MISSING: &str = "missing";
const MASK_KEY: &str = "mask-key";

/// The position stored by a target that has dump rows but no change yet. Without a position, the loss of
/// those rows would go unnoticed.
pub const ONLY_DUMP_ROWS: Checkpoint = Checkpoint::new(Lsn::ZERO, 0);

/// Returns the last change of a target with the position `stored`.
#[must_use]
pub fn last_change(stored: Option<Checkpoint>) -> Option<Checkpoint> {
    stored.filter(|it| *it != ONLY_DUMP_ROWS)
}

/// A table that has, or may have, taken the name `name` by a rename or by replacing another table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Moved {
    pub name: TableName,
    pub oid: u32,
    pub former_name: Option<TableName>,
    /// False if the sink had not seen the table, which may be new or unchanged.
    pub is_certain: bool,
}

/// The dump that is running for some requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub dump: DumpId,
    pub requests: BTreeSet<String>,
}

/// The dump to start next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DumpPlan {
    /// `None` for all tables of the sink.
    pub tables: Option<Vec<TableName>>,
    requests: BTreeSet<String>,
    missing: Vec<String>,
}

/// What to do after the claimed dump has ended.
#[derive(Debug)]
pub struct DumpOutcome {
    /// The events to write before `changes` are saved.
    pub ends: Vec<Event>,
    pub changes: OptionChanges,
    /// Why requests remain, which another dump then retries.
    pub problem: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Progress {
    /// By option name.
    pub requests: BTreeMap<String, Request>,
    pub claim: Option<Claim>,
    /// A position that the target has stored. It is saved only now and then.
    pub written: Option<Checkpoint>,
    /// Whether the sink has ever opened its target.
    pub has_opened: bool,
    /// A fingerprint of the key with which the target's values were hashed.
    pub mask_key: Option<String>,
    /// Fingerprints of the table names whose requests were removed because the source had no such table,
    /// newest first. The table may have been renamed at a position that the sink had not reached yet.
    missing: Vec<String>,
}

fn fingerprint(hash: Sha256) -> String {
    hex::encode(hash.finalize()).chars().take(16).collect()
}

fn name_fingerprint(name: &TableName) -> String {
    fingerprint(Sha256::new_with_prefix(name.to_string()))
}

fn json(value: &impl Serialize) -> Option<String> {
    serde_json::to_string(value).ok()
}

fn removals<'a>(names: impl IntoIterator<Item = &'a String>) -> OptionChanges {
    names.into_iter().map(|name| (name.clone(), None)).collect()
}

impl Progress {
    /// Reads the options of a progress spec. An unreadable request counts for all tables.
    #[must_use]
    pub fn parse(options: &Options) -> Self {
        let requests = options
            .iter()
            .filter(|(name, _)| name.starts_with(REQUEST_PREFIX));
        let requests = requests.map(|(name, value)| {
            let request = serde_json::from_str(value).unwrap_or_else(|error| {
                Request::new(
                    None,
                    &format!("a stored request is unreadable: {error}"),
                    Lsn::ZERO,
                    false,
                )
            });
            (name.clone(), request)
        });
        let missing = options
            .get(MISSING)
            .into_iter()
            .flat_map(|it| it.split(','));
        Self {
            requests: requests.collect(),
            claim: options
                .get(DUMP)
                .and_then(|it| serde_json::from_str(it).ok()),
            written: options.get(WRITTEN).and_then(|it| it.parse().ok()),
            has_opened: options.contains_key(OPENED),
            mask_key: options.get(MASK_KEY).cloned(),
            missing: missing.map(str::to_owned).collect(),
        }
    }

    /// Returns the changes that record an opened target and its position.
    #[must_use]
    pub fn opened(position: Option<Checkpoint>) -> OptionChanges {
        let written = position.map(|checkpoint| checkpoint.to_string());
        let opened = Some("true".to_owned());
        [(OPENED.to_owned(), opened), (WRITTEN.to_owned(), written)].into()
    }

    /// Returns why a target with the `stored` position may lack changes that the sink will not
    /// receive again.
    #[must_use]
    pub fn loss(&self, stored: Option<Checkpoint>) -> Option<&'static str> {
        if !self.has_opened && stored.is_some() {
            return Some("the target was last written before the sink was added");
        }
        (stored < self.written).then_some("the target has lost changes that it had stored")
    }

    /// Compares `key`, the key of the `hash` mask, with the previous key. Returns `None` if they are
    /// equal. Otherwise returns whether a previous key existed, and the changes that record `key`.
    #[must_use]
    pub fn new_mask_key(&self, key: &[u8]) -> Option<(bool, OptionChanges)> {
        let fingerprint =
            fingerprint(Sha256::new_with_prefix("pgcapture mask key").chain_update(key));
        let changes = [(MASK_KEY.to_owned(), Some(fingerprint.clone()))].into();
        (self.mask_key != Some(fingerprint)).then_some((self.mask_key.is_some(), changes))
    }

    fn is_claimed(&self, name: &str) -> bool {
        self.claim
            .as_ref()
            .is_some_and(|it| it.requests.contains(name))
    }

    fn unclaimed(&self) -> impl Iterator<Item = (&String, &Request)> {
        self.requests
            .iter()
            .filter(|(name, _)| !self.is_claimed(name))
    }

    /// Returns whether another request with this reason is needless: an approved request covers the
    /// table, or the new request would only wait for `sink resync` like an existing one.
    #[must_use]
    pub fn is_pending(&self, table: &TableName, reason: &str) -> bool {
        let mut covering = self.requests.values().filter(|it| it.covers(Some(table)));
        covering.any(|it| it.is_approved || it.reason == reason || it.is_held())
    }

    /// Returns a request that lists a table as stale without starting a dump. Returns `None` if a
    /// request for the next dump already covers the table.
    #[must_use]
    pub fn listing(&self, table: &TableName, reason: &str) -> Option<Request> {
        // Ignore a `DIFFERS` request, which a running verification may remove, and one that has only holds.
        let lasts =
            |it: &Request| (it.reason != DIFFERS || reason == DIFFERS) && !it.reason.is_empty();
        let is_listed = self
            .unclaimed()
            .any(|(_, it)| it.covers(Some(table)) && lasts(it));
        (!is_listed).then(|| Request::new(Some(table.clone()), reason, Lsn::ZERO, false))
    }

    /// Returns the changes that list the tables in which a verification has found differences, and
    /// that remove such listings of the tables that it has found equal. `nonce` must be random.
    ///
    /// `at_start` is the progress when the verification began. A table that a dump was loading then, or
    /// is loading now, is expected to differ and is not listed.
    #[must_use]
    pub fn after_verification(
        &self,
        at_start: &Self,
        reports: &[TableReport],
        nonce: u64,
    ) -> OptionChanges {
        let with = |result| {
            let reports = reports.iter().filter(move |it| it.result == result);
            reports.map(|it| &it.name)
        };
        let is_settled = |request: &Request| {
            let is_equal = with(VerifyResult::Equal).any(|it| request.table.as_ref() == Some(it));
            is_equal
                && !request.is_approved
                && request.holds.is_empty()
                && request.reason == DIFFERS
        };
        let settled = self.unclaimed().filter(|(_, request)| is_settled(request));
        let mut changes = removals(settled.map(|(name, _)| name));
        let is_loading = |table: &TableName| {
            let mut requests = self.requests.values().chain(at_start.requests.values());
            requests.any(|it| it.is_approved && it.covers(Some(table)))
        };
        let different = with(VerifyResult::Different).filter(|it| !is_loading(it));
        let listings = different.filter_map(|it| self.listing(it, DIFFERS));
        changes.extend(self.add(listings.collect(), nonce));
        changes
    }

    /// Like [`Self::add`], for requests that no user has made. They do not approve the dump of a
    /// table that may lack its masks.
    #[must_use]
    pub fn add_automatic(&self, mut requests: Vec<Request>, nonce: u64) -> OptionChanges {
        let known = self.requests.values().chain(&requests);
        let held: Vec<_> = known.filter(|it| it.is_held()).cloned().collect();
        self.hold(&mut requests, &held);
        self.add(requests, nonce)
    }

    /// Copies the holds of `held` to each of the `requests` that would dump a held table, so that it
    /// waits for approval.
    fn hold(&self, requests: &mut [Request], held: &[Request]) {
        let may_merge = self.requests.len() + requests.len() > REQUESTS_MAX;
        for request in requests {
            let table = request.table.as_ref().filter(|_| !may_merge);
            let covered = held.iter().filter(|it| table.is_none() || it.covers(table));
            let holds: Vec<_> = covered.flat_map(|it| it.holds.iter().copied()).collect();
            request.hold(holds);
        }
    }

    /// Returns the held requests that must still wait for approval once the sink's rules become `rules`.
    fn held_under(&self, rules: &Rules) -> Vec<Request> {
        let has_rule = |it: &Request| it.table.as_ref().is_some_and(|it| !rules.is_exempt(it));
        let held = self.requests.values().filter(|it| it.is_held());
        held.filter(|it| it.holds.contains(&Hold::DetachedPartition) || !has_rule(it))
            .cloned()
            .collect()
    }

    /// Returns whether the resync of `tables` for the new `rules` would wait for `sink resync`. `None` stands for all tables.
    #[must_use]
    pub fn holds_any(&self, tables: &[Option<TableName>], rules: &Rules) -> bool {
        let held = self.held_under(rules);
        tables.iter().any(|table| {
            held.iter()
                .any(|it| table.is_none() || it.covers(table.as_ref()))
        })
    }

    /// Returns the changes that add the `requests` for the new `rules`, and make a running resync start again.
    ///
    /// The running dump began under the old rules. At its end, the sink would empty a table whose rows
    /// the new rules have excluded from the dump.
    #[must_use]
    pub fn restart_with(
        &self,
        mut requests: Vec<Request>,
        rules: &Rules,
        nonce: u64,
    ) -> OptionChanges {
        self.hold(&mut requests, &self.held_under(rules));
        let all = self.requests.values().cloned().chain(requests);
        let mut changes = removals(self.requests.keys().chain([&DUMP.to_owned()]));
        changes.extend(Self::default().add(all.collect(), nonce));
        changes
    }

    /// Returns the changes that add requests. Each replaces the unclaimed requests that it covers.
    /// `nonce` must be random.
    #[must_use]
    pub fn add(&self, requests: Vec<Request>, nonce: u64) -> OptionChanges {
        let (mut after, mut changes) = (self.clone(), OptionChanges::new());
        for (mut request, index) in requests.into_iter().zip(0..) {
            let is_for_all = after
                .unclaimed()
                .any(|(_, it)| it.table.is_none() && (it.is_approved || !request.is_approved));
            if is_for_all || after.requests.len() >= REQUESTS_MAX {
                request.table = None;
            }
            let covered = after
                .unclaimed()
                .filter(|(_, it)| request.covers(it.table.as_ref()));
            let covered: Vec<_> = covered
                .map(|(name, it)| (name.clone(), it.clone()))
                .collect();
            for (name, older) in covered {
                request.absorb(older);
                after.requests.remove(&name);
                changes.insert(name, None);
            }
            request.reason = request.reason.chars().take(REASON_CHARS_MAX).collect();
            let name = format!("{REQUEST_PREFIX}{:016x}", nonce.wrapping_add(index));
            changes.insert(name.clone(), json(&request));
            after.requests.insert(name, request);
        }
        changes
    }

    /// Returns new requests for tables that were renamed or replaced while a resync is pending. The
    /// existing requests and the claimed `dump` may refer to a different table by the same name.
    #[must_use]
    pub fn follow_moves(&self, moved: Vec<Moved>, dump: Option<&Dump>, after: Lsn) -> Vec<Request> {
        let is_resyncing = self.requests.values().any(|request| request.is_approved);
        let requests = moved.into_iter().filter_map(|table| {
            let former = table.former_name.as_ref();
            let was_missing = former.is_some_and(|it| self.missing.contains(&name_fingerprint(it)));
            let mut heaps = dump.iter().flat_map(|it| &it.tables).map(|it| &it.heap);
            let affects_requests = !self.requests.is_empty()
                && (table.is_certain
                    || heaps.any(|it| (it.label == table.name) != (it.oid == table.oid)));
            let is_approved = was_missing || is_resyncing;
            let mut request = Request::new(Some(table.name), MOVED, after, is_approved);
            let held = self
                .requests
                .values()
                .filter(|it| it.is_held() && it.covers(former));
            request.hold(held.flat_map(|it| it.holds.iter().copied()));
            (was_missing || affects_requests).then_some(request)
        });
        requests.collect()
    }

    /// Returns the changes that remove the requests which wait for `sink resync`. A running resync continues.
    #[must_use]
    pub fn dismiss(&self) -> OptionChanges {
        let waiting = self.requests.iter().filter(|(_, it)| !it.is_approved);
        removals(waiting.map(|(name, _)| name))
    }

    /// Returns the changes that forget the claimed dump, and make all requests wait for `sink resync`.
    #[must_use]
    pub fn cancel(&self) -> OptionChanges {
        self.withdraw(|_| true)
    }

    /// Like [`Self::cancel`], but only for the requests of the claimed dump.
    #[must_use]
    pub fn cancel_claimed(&self) -> OptionChanges {
        self.withdraw(|name| self.is_claimed(name))
    }

    fn withdraw(&self, is_chosen: impl Fn(&str) -> bool) -> OptionChanges {
        let chosen = self.requests.iter().filter(|(name, _)| is_chosen(name));
        let waiting = chosen.map(|(name, request)| {
            let request = Request {
                is_approved: false,
                ..request.clone()
            };
            (name.clone(), json(&request))
        });
        waiting.chain([(DUMP.to_owned(), None)]).collect()
    }

    /// Returns the dump to start, if a request is approved and no dump is claimed.
    #[must_use]
    pub fn next_dump(&self) -> Option<DumpPlan> {
        let approved: Vec<_> = self.requests.values().filter(|it| it.is_approved).collect();
        if approved.is_empty() || self.claim.is_some() {
            return None;
        }
        let is_covered = |it: &Request| approved.iter().any(|by| by.covers(it.table.as_ref()));
        let requests = self
            .requests
            .iter()
            .filter(|(_, request)| is_covered(request));
        let tables: Option<BTreeSet<_>> = approved.iter().map(|it| it.table.clone()).collect();
        Some(DumpPlan {
            tables: tables.map(Vec::from_iter),
            requests: requests.map(|(name, _)| name.clone()).collect(),
            missing: self.missing.clone(),
        })
    }

    /// Decides what to do once the claimed `dump` has ended or no longer exists (`None`). Returns `None`
    /// while it runs. `failures` counts consecutive dumps that left requests. `nonce` must be random.
    #[must_use]
    pub fn after_dump(
        &self,
        dump: Option<&Dump>,
        failures: u32,
        nonce: u64,
    ) -> Option<DumpOutcome> {
        let claim = self.claim.as_ref()?;
        if dump.is_some_and(|dump| !dump.has_ended()) {
            return None;
        }
        let marks = DumpMarks::default().ends(dump.as_slice()).into_iter();
        let done = marks.map(|it| {
            let (schema, table) = (it.schema, it.table);
            (TableName { schema, table }, Lsn(it.position))
        });
        let mut done: BTreeMap<_, _> = done.collect();
        let claimed = || {
            claim
                .requests
                .iter()
                .filter_map(|name| self.requests.get(name))
        };
        done.retain(|table, at| claimed().all(|it| !it.covers(Some(table)) || it.after <= *at));
        let is_cancelled = dump.is_some_and(|dump| dump.state == DumpState::Cancelled);
        let mut remaining = Vec::new();
        for request in claimed() {
            let request = Request {
                is_approved: request.is_approved && !is_cancelled && failures + 1 < DUMPS_MAX,
                ..request.clone()
            };
            let Some(dump) = dump else {
                remaining.push(request);
                continue;
            };
            let tables: BTreeSet<_> = dump.tables.iter().map(|it| &it.heap.label).collect();
            let tables = tables.into_iter().filter(|it| !done.contains_key(it));
            remaining.extend(
                tables
                    .filter(|it| request.covers(Some(it)))
                    .map(|table| Request {
                        table: Some(table.clone()),
                        ..request.clone()
                    }),
            );
        }
        let problem = (!remaining.is_empty()).then(|| problem(claim.dump, dump));
        let mut rest = self.clone();
        rest.requests
            .retain(|name, _| !claim.requests.contains(name));
        done.retain(|table, at| {
            let mut others = rest.requests.values().filter(|it| it.covers(Some(table)));
            others.all(|it| !it.is_approved && it.after <= *at)
        });
        let mut changes = removals(claim.requests.iter().chain([&DUMP.to_owned()]));
        changes.extend(rest.add(remaining, nonce));
        let ends = done
            .into_iter()
            .map(|(table, at)| Event::dump_end(table, claim.dump, at));
        Some(DumpOutcome {
            ends: ends.collect(),
            changes,
            problem,
        })
    }
}

fn problem(id: DumpId, dump: Option<&Dump>) -> String {
    let Some(dump) = dump else {
        return format!("dump {id} was removed");
    };
    match dump.tables.iter().find_map(|table| table.failure.as_ref()) {
        Some(failure) => format!("dump {id} failed: {}: {}", failure.code, failure.text),
        None if dump.state == DumpState::Cancelled => format!("dump {id} was cancelled"),
        None => format!("dump {id} was read from a dump source that lagged"),
    }
}

impl DumpPlan {
    /// Returns the changes that record the started `dump`. `None` means that none of the tables is captured any more:
    /// the requests are then removed, and return if the stream shows a table's rename.
    #[must_use]
    pub fn started(self, dump: Option<DumpId>) -> OptionChanges {
        let requests = self.requests;
        match dump {
            Some(dump) => [(DUMP.to_owned(), json(&Claim { dump, requests }))].into(),
            None => {
                let missing = self.tables.iter().flatten().map(name_fingerprint);
                let missing: Vec<_> = missing.chain(self.missing).take(MISSING_MAX).collect();
                let missing = (!missing.is_empty()).then(|| missing.join(","));
                let mut changes = removals(&requests);
                changes.insert(MISSING.to_owned(), missing);
                changes
            }
        }
    }
}

#[cfg(test)]
mod tests;
