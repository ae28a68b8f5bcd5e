//! Turns the messages of a sink's session into batches of events.
//!
//! # Invariants
//!
//! - A change at or before the target's position produces no event.
//! - A dump row that is older than the target's position produces no event, and its range is
//!   rejected. The changes that would correct the row are skipped.
//! - Work ends only after a whole message, so its acknowledgement covers nothing unwritten.
//! - After a failure, the work before the failing message is still handed out, and nothing else.

mod keys;
mod options;
mod preview;
mod renames;
mod resyncs;
mod tables;

use std::{
    collections::{BTreeSet, HashSet, VecDeque},
    mem,
    sync::Arc,
    time::Duration,
};

use hmac::KeyInit as _;
use pgcapture_proto::{
    admin::v1::TypeLayout,
    pgcapture::{CaptureMessage, table_schema::Origin},
};

pub use self::options::Collecting;
use self::{
    resyncs::former_name,
    tables::{Carrier, Difference, Tables},
};
use super::{
    error::SinkError,
    event::{Batch, Batching, Body, DeadLetter, Event, Operation, Row, dump_version},
    former_rules,
    frames::{Delivery, Message},
    mapping::{Growth, HashKey, Mapped, Mapping},
    progress::Moved,
    request::{Hold, Request},
    rules::Rules,
    settings::OnTruncate,
    table::Table,
};
use crate::{
    apply::{
        change::Change,
        change_parser::ChangeParser,
        effects::{StaleTable, stale_message},
    },
    checkpoint::Checkpoint,
    codes::sink,
    decode::relations,
    delivery::{
        filter::is_ddl_row,
        ledger::{ALL_ROWS, Ack, AckKind, Capacity},
        schemas::{Recorded, Statement},
    },
    dump::{DumpId, TableName},
    lsn::{Lsn, PgTime},
    tables::coverage::OWN_SCHEMA,
};

/// A batch also ends after this many messages times its row limit. Begin and Commit count as messages.
const MESSAGES_PER_ROW: usize = 3;

/// The maximum flush interval of a batch with dump rows, because their range holds a snapshot open.
const DUMP_FLUSH_INTERVAL: Duration = Duration::from_secs(1);

/// Bounds on a row's allowed growth: the bytes by which its text may exceed twice its size. Within these
/// bounds, the allowed growth is the memory for one batch.
const GROWTH_MIN: usize = 1 << 20;
const GROWTH_MAX: usize = 256 << 20;

/// Logical messages with this prefix are pgcapture's own.
const OWN_PREFIX: &str = "pgcapture.";

/// Appended to the reason of a resync request while the gap that caused it still halts the source.
pub const UNACCEPTED_GAP: &str = "accept it on the source before a resync";

/// The sink's next unit of work. Its fields are handled in the order of their declaration.
#[derive(Debug, Default)]
pub struct Work {
    /// Resync requests to store durably.
    pub requests: Vec<Request>,
    /// Table names that may now refer to a different table. A running resync must dump these tables again.
    pub moved: Vec<Moved>,
    /// Tables that have rows which the stream lacks, from the given position on. A name may be that
    /// of a partition, or of a table that the sink does not select.
    pub rewritten: Vec<(StaleTable, Lsn)>,
    /// Tables with a row that may have entered the row filter without its unchanged TOASTed values.
    pub incomplete: BTreeSet<TableName>,
    pub dead_letters: Vec<DeadLetter>,
    pub batch: Batch,
    pub ack: Option<Ack>,
    /// The commit time of the first change in `batch`.
    pub oldest_commit_time: Option<PgTime>,
}

#[derive(Debug)]
pub struct Collector {
    options: Collecting,
    /// The memory that the node allows for one batch. The configured size of a batch may be lower.
    batch_memory: usize,
    hash_key: Option<HashKey>,
    tables: Tables,
    /// The commit time that determines which removed rules (former rules) still apply. `None` for a dump row.
    rules_time: Option<PgTime>,
    /// The checkpoint of the last change that the target has stored or that was added to a `Work`.
    position: Option<Checkpoint>,
    transaction_id: Option<u32>,
    /// The newest dump of the subscription. Its begin marks precede its rows.
    dump: DumpId,
    /// The capacity that the batch after a full one gets with its first row. Growing it step by step would copy its events.
    expected_events: usize,
    open: OpenWork,
    sealed: VecDeque<Work>,
    last_rejected_range: Option<u32>,
    rejected_ranges: Vec<u32>,
    failure: Option<SinkError>,
    /// The commit time of the message that caused `failure`.
    failed_commit_time: Option<PgTime>,
}

#[derive(Debug, Default)]
struct OpenWork {
    work: Work,
    message_count: usize,
    bytes: usize,
    due: Option<Duration>,
    tables: HashSet<TableName>,
    /// The mapping of the last row, which `tables` already lists.
    last: Option<Arc<Mapping>>,
}

/// What consecutive messages of one delivery share.
struct Scan<'a> {
    frames: &'a [u8],
    parser: ChangeParser<'a>,
    /// The last row's mapping, until a schema arrives or a row has another shape.
    mapping: Option<Arc<Mapping>>,
}

/// Returns the unacknowledged capacity that keeps a sink busy: one batch being written and one being
/// filled. With less, a batch could not fill and would wait for the flush interval.
#[must_use]
pub const fn window(batching: &Batching) -> Capacity {
    Capacity {
        messages: 2 * MESSAGES_PER_ROW * batching.rows,
        bytes: 2 * batching.bytes,
    }
}

fn malformed() -> SinkError {
    let message = "a row of the stream is malformed or does not match its schema";
    SinkError::new(&sink::NO_STREAM, message)
}

impl Collector {
    /// Creates a collector for a target that has every change up to `position`.
    #[must_use]
    pub fn new(options: Collecting, position: Option<Checkpoint>) -> Self {
        let key = options.mask_key.as_deref();
        Self {
            hash_key: key.and_then(|key| HashKey::new_from_slice(key).ok()),
            options,
            batch_memory: GROWTH_MIN,
            tables: Tables::default(),
            rules_time: None,
            position,
            transaction_id: None,
            dump: DumpId::default(),
            expected_events: 0,
            open: OpenWork::default(),
            sealed: VecDeque::new(),
            last_rejected_range: None,
            rejected_ranges: Vec::new(),
            failure: None,
            failed_commit_time: None,
        }
    }

    /// Forgets all tables and types if `delivery` comes from another database than the earlier messages. The session then sends
    /// each schema again. Returns the incarnation of that database.
    pub fn follow_switchover(&mut self, delivery: &Delivery) -> u16 {
        if let Some(incarnation) = delivery
            .incarnation()
            .filter(|it| *it != self.tables.incarnation)
        {
            self.seal();
            self.tables = Tables::of(incarnation);
        }
        self.tables.incarnation
    }

    /// Returns whether the caller must call [`Self::add_types`] before it pushes `delivery`.
    #[must_use]
    pub fn lacks_types(&self, delivery: &Delivery) -> bool {
        let mut others = delivery.messages.iter().filter_map(|it| it.rest.as_ref());
        others.any(|rest| {
            // A table is also reported as stale when one of its composite types has changed.
            let stale = rest
                .logical
                .as_ref()
                .and_then(|it| stale_message(&it.prefix, &it.content));
            stale.is_some_and(|it| it.publication.is_empty())
                || rest.schemas.iter().any(|it| self.tables.lacks_types(it))
        })
    }

    /// Adds the user-defined types of the source's catalog.
    pub fn add_types(&mut self, layouts: Vec<TypeLayout>) {
        self.tables.add_types(layouts);
    }

    /// Sets the memory for one batch. It caps the size at which a batch is full, and how much a row may
    /// grow as text.
    pub fn limit_batch_bytes(&mut self, bytes_max: usize) {
        self.batch_memory = bytes_max;
        let batching = &mut self.options.batching;
        batching.bytes = batching.bytes.min(bytes_max);
    }

    fn growth_max(&self) -> usize {
        self.batch_memory.clamp(GROWTH_MIN, GROWTH_MAX)
    }

    /// Returns whether the caller should read more messages.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.sealed.is_empty() && self.failure.is_none()
    }

    /// Returns the dump ranges that must be requeued before any of their rows is acknowledged.
    pub fn take_rejected_ranges(&mut self) -> Vec<u32> {
        mem::take(&mut self.rejected_ranges)
    }

    /// Returns the time from which [`Self::take`] returns the batch that is being filled.
    #[must_use]
    pub const fn due(&self) -> Option<Duration> {
        self.open.due
    }

    /// Returns the commit time of the oldest change that [`Self::take`] has not returned yet.
    #[must_use]
    pub fn oldest_commit_time(&self) -> Option<PgTime> {
        let mut works = self.sealed.iter().chain([&self.open.work]);
        let collected = works.find_map(|work| work.oldest_commit_time);
        collected.or(self.failed_commit_time)
    }

    /// Returns the next work that is due.
    ///
    /// # Errors
    ///
    /// Returns the failure of a message, once all earlier work has been taken.
    pub fn take(&mut self, now: Duration) -> Result<Option<Work>, SinkError> {
        if self.sealed.is_empty() && self.open.due.is_some_and(|due| due <= now) {
            self.seal();
        }
        match (self.sealed.pop_front(), &self.failure) {
            (None, Some(failure)) => Err(failure.clone()),
            (work, _) => Ok(work),
        }
    }

    /// Ends the batch that is being filled.
    pub fn seal(&mut self) {
        if self.open.work.ack.is_some() {
            let mut work = mem::take(&mut self.open).work;
            work.batch.position = self.position;
            self.sealed.push_back(work);
        }
    }

    /// Adds the next messages of the session.
    pub fn push(&mut self, delivery: &Delivery, now: Duration) {
        self.dump = self.dump.max(delivery.dump);
        let mut scan = Scan {
            frames: &delivery.frames,
            parser: ChangeParser::default(),
            mapping: None,
        };
        for message in &delivery.messages {
            self.push_message(message, &mut scan, now);
        }
    }

    fn push_message(&mut self, message: &Message, scan: &mut Scan<'_>, now: Duration) {
        if self.failure.is_some() {
            return;
        }
        let is_barrier = match self.add(message, scan) {
            Ok(is_barrier) => is_barrier,
            Err(failure) => {
                self.seal();
                (self.failure, self.failed_commit_time) = (Some(failure), message.commit_time);
                return;
            }
        };
        let Batching {
            rows,
            bytes,
            mut flush_interval,
        } = self.options.batching;
        if message.dump_position.is_some() {
            flush_interval = flush_interval.min(DUMP_FLUSH_INTERVAL);
        } else {
            self.position = self.position.max(Some(message.ack.checkpoint));
        }
        let open = &mut self.open;
        let needs_resync = !open.work.requests.is_empty() || !open.work.rewritten.is_empty();
        if message.ack.kind == AckKind::UpToRow(ALL_ROWS) || needs_resync {
            flush_interval = Duration::ZERO;
        }
        if open.work.oldest_commit_time.is_none() {
            let last = open.work.batch.events.last();
            open.work.oldest_commit_time = last.and_then(|event| event.commit_time);
        }
        open.work.ack = Some(message.ack);
        open.message_count += 1;
        open.bytes += message.size;
        let due = now + flush_interval;
        open.due = Some(open.due.map_or(due, |earlier| earlier.min(due)));
        let is_full = open.work.batch.events.len() >= rows
            || open.message_count >= MESSAGES_PER_ROW * rows
            || open.bytes >= bytes;
        let count = open.work.batch.events.len();
        if is_barrier || is_full {
            self.seal();
        }
        if is_full {
            self.expected_events = count + count / 16;
        }
    }

    /// Adds a message's events to the open work. Returns whether the work must end after them.
    fn add(&mut self, message: &Message, scan: &mut Scan<'_>) -> Result<bool, SinkError> {
        if self.tables.is_full() {
            let message = "the session has seen too many tables, and restarts to forget them";
            return Err(SinkError::new(&sink::NO_STREAM, message));
        }
        self.choose_rules(message, scan);
        let is_new = self.is_new(message);
        let (mut change, mut statement) = (None, None);
        if let Some(place) = message.change.clone() {
            let encoded = scan.frames.get(place).ok_or_else(malformed)?;
            let parsed = scan.parser.parse(encoded).map_err(|_| malformed())?;
            if !parsed.has_same_shape {
                scan.mapping = None;
            }
            if !is_ddl_row(parsed.change) {
                change = Some(parsed.change);
            } else if is_new {
                let query = parsed.change.text("query").unwrap_or_default();
                let statement = statement.insert(Statement::parse(&query, Vec::new()));
                let settings = &self.options.settings;
                let former = settings.former_rules.at(self.rules_time);
                renames::check_statement(&settings.rules, former, statement, parsed.change)?;
                self.hold_detached(message, statement, parsed.change)?;
            }
        }
        let mut is_barrier = false;
        if let Some(rest) = &message.rest {
            if !rest.schemas.is_empty() {
                scan.mapping = None;
            }
            let operation = change.as_ref().map(|change| change.operation);
            is_barrier = self.add_schemas(message, operation, statement.as_ref(), is_new)?;
            is_barrier |= self.add_other(message, rest, is_new)?;
        }
        if let Some(change) = change.filter(|_| is_new) {
            let carrier = Carrier::of_row(change.operation);
            let is_same_table = scan.mapping.is_some();
            let (mapping, is_new_mapping) = match scan.mapping.take() {
                Some(same) => (same, false),
                None => self.mapping((change.schema, change.table), carrier)?,
            };
            // Check the filter's enum labels, because the rename of a label may have been lost in a gap.
            if message.dump_position.is_some() && !is_same_table {
                mapping.check_labels()?;
            }
            let mapped = mapping.apply(change, message.dump_position.is_some(), self.growth_max());
            let (mapped, growth) = mapped.map_err(|_| malformed())?;
            self.note_table(&mapping, is_new_mapping);
            scan.mapping = Some(mapping);
            self.open.bytes += growth;
            self.add_rows(message, mapped)?;
        }
        Ok(is_barrier)
    }

    /// Adds a resync request that waits for approval, for the parent of a detached partition. This is
    /// only needed if the statement recorded no complete schemas, which would report the detach.
    fn hold_detached(
        &mut self,
        message: &Message,
        statement: &Statement,
        row: &Change<'_>,
    ) -> Result<(), SinkError> {
        let Statement::Detach { parent } = statement else {
            return Ok(());
        };
        let has_schemas = Recorded::of(row).is_some_and(|it| !it.is_incomplete);
        if has_schemas || message.schemas().iter().any(|it| it.lost_partition) {
            return Ok(());
        }
        let tables = renames::selected_tables(&self.options.settings.rules, row)?;
        let parents = tables.into_iter().filter(|it| it.table == parent.table);
        let after = message.ack.checkpoint.lsn;
        let held = parents.map(|it| Request::held(it, Hold::DetachedPartition, after));
        self.open.work.requests.extend(held);
        Ok(())
    }

    /// Selects the removed rules (former rules) for a message. They apply only to changes committed
    /// before their removal, and never to dump rows.
    fn choose_rules(&mut self, message: &Message, scan: &mut Scan<'_>) {
        let time = message
            .commit_time
            .or(self.rules_time)
            .filter(|_| message.dump_position.is_none());
        let (former, before) = (
            &self.options.settings.former_rules,
            mem::replace(&mut self.rules_time, time),
        );
        if time != before && former.at(time).len() != former.at(before).len() {
            self.tables.forget_mappings();
            scan.mapping = None;
        }
    }

    /// Returns whether the target needs this message, and rejects the range of an outdated dump row.
    fn is_new(&mut self, message: &Message) -> bool {
        let Some(dumped_at) = message.dump_position else {
            return Some(message.ack.checkpoint) > self.position;
        };
        if self
            .position
            .is_none_or(|position| position.lsn < dumped_at)
        {
            return true;
        }
        let range = message.ack.checkpoint.seq;
        if self.last_rejected_range.replace(range) != Some(range) {
            self.rejected_ranges.push(range);
        }
        false
    }

    fn mapping(
        &mut self,
        name: (&str, &str),
        carrier: Carrier,
    ) -> Result<(Arc<Mapping>, bool), SinkError> {
        let (settings, key) = (&self.options.settings, self.hash_key.as_ref());
        let build = |table: Table, lists_all_columns| {
            let former = settings.former_rules.at(self.rules_time);
            if former.is_empty() {
                return Mapping::new(table, lists_all_columns, &settings.rules, key);
            }
            let with = |rules: &Rules| Mapping::new(table.clone(), lists_all_columns, rules, key);
            let rules =
                former_rules::combine(&settings.rules, former, &table.name, |it| with(it).is_ok());
            let mapping = with(&rules)?;
            mapping.check_hash_key().map(|()| mapping)
        };
        self.tables
            .mapping(name, carrier, build)?
            .ok_or_else(malformed)
    }

    /// Ends the batch if it has rows of this table with another schema.
    fn note_table(&mut self, mapping: &Arc<Mapping>, is_new_mapping: bool) {
        if self
            .open
            .last
            .as_ref()
            .is_some_and(|last| Arc::ptr_eq(last, mapping))
        {
            return;
        }
        let name = &mapping.table.name;
        if is_new_mapping && self.open.tables.contains(name) {
            self.seal();
        }
        if !self.open.tables.contains(name) {
            self.open.tables.insert(name.clone());
        }
        self.open.last = Some(Arc::clone(mapping));
    }

    fn event(&self, message: &Message, body: Body) -> Event {
        let dumped = message
            .dump_position
            .map(|lsn| dump_version(self.dump, lsn));
        Event {
            version: dumped.unwrap_or(message.ack.checkpoint),
            commit_time: message.commit_time.filter(|_| dumped.is_none()),
            transaction_id: self.transaction_id.filter(|_| dumped.is_none()),
            body,
        }
    }

    fn add_rows(&mut self, message: &Message, mapped: Mapped) -> Result<(), SinkError> {
        let (first, row) = match mapped {
            Mapped::Nothing => return Ok(()),
            Mapped::One(row) => (None, row),
            Mapped::KeyChange([delete, insert]) => (Some(delete), insert),
            Mapped::Incomplete(delete, row) => {
                let incomplete = &mut self.open.work.incomplete;
                let is_handled =
                    self.options.fills_unchanged || self.options.settings.rejects_unchanged;
                if !is_handled && !incomplete.contains(&row.table.name) {
                    incomplete.insert(row.table.name.clone());
                }
                (delete, row)
            }
            Mapped::Undecided(row) => {
                let reason = "the row filter needs an unchanged TOASTed value; set the table to \
                              REPLICA IDENTITY FULL";
                return self.reject(message, row, reason);
            }
            Mapped::Withheld(name) => {
                let (requests, after) = (&mut self.open.work.requests, message.ack.checkpoint.lsn);
                // An automatic resync would end the report, although Kafka keeps the row.
                let reason = "a delete was not written, because the deleted row lacks a column of the filter; a resync \
                              repairs every target except Kafka";
                let request = Request::new(Some(name), reason, after, false);
                if requests.last() != Some(&request) {
                    requests.push(request);
                }
                return Ok(());
            }
            Mapped::TooLong(row, growth) => {
                return self.reject(message, row, &self.too_long(&growth));
            }
        };
        let is_rejected = self.options.settings.rejects_unchanged
            && row.operation != Operation::Delete
            && row.new.has_absent();
        let mut row = Some(row);
        if let Some(row) = row.take_if(|_| is_rejected) {
            let reason = "the row has an unchanged TOASTed value; set the table to REPLICA \
                          IDENTITY FULL";
            self.reject(message, row, reason)?;
        }
        self.add_row(message, first);
        self.add_row(message, row);
        Ok(())
    }

    #[inline]
    fn add_row(&mut self, message: &Message, row: Option<Row>) {
        if let Some(row) = row {
            let event = self.event(message, Body::Row(row));
            let events = &mut self.open.work.batch.events;
            events.reserve(mem::take(&mut self.expected_events));
            events.push(event);
        }
    }

    /// Returns the reason for rejecting a row whose text would not fit in memory.
    fn too_long(&self, growth: &Growth) -> String {
        let factor = growth.bytes.div_ceil(self.batch_memory.max(1));
        let raise = format!("make `limits.memory` {factor} times as large");
        let omit = "exclude the column or mask it with null";
        let advice = match (growth.is_key, growth.bytes <= GROWTH_MAX) {
            (false, true) => format!("{omit}, or {raise}"),
            (false, false) => omit.to_owned(),
            (true, true) => raise,
            (true, false) => "exclude the table from the sink".to_owned(),
        };
        let format = match self.options.settings.dead_letter {
            Some(_) => {
                "; this event has long values in PostgreSQL's binary format, and omits hashed ones"
            }
            None => "",
        };
        format!(
            "its text would not fit in memory, mostly because of the column \"{}\"; {advice}{format}",
            growth.column
        )
    }

    fn reject(&mut self, message: &Message, row: Row, reason: &str) -> Result<(), SinkError> {
        let letter = DeadLetter {
            event: self.event(message, Body::Row(row)),
            reason: reason.to_owned(),
        };
        if self.options.settings.dead_letter.is_none() {
            return Err(letter.to_error());
        }
        self.open.work.dead_letters.push(letter);
        Ok(())
    }

    /// A gap arrives first without its end (`to` is zero), and again once the source continues. A dump
    /// before the end would have to be repeated, so the first message only lists the tables as stale.
    fn request_after_gap(&mut self, cause: &str, at: Lsn, to: Lsn) {
        let reason = format!("the stream has a gap ({cause})");
        let is_automatic = self.options.settings.resyncs_automatically;
        self.open.work.requests.push(match to == Lsn::ZERO {
            true => Request::new(None, &format!("{reason}; {UNACCEPTED_GAP}"), at, false),
            false => Request::new(None, &reason, at.max(to), is_automatic),
        });
    }

    /// Starts new work with `bodies`. Returns whether there are any.
    fn add_barrier(&mut self, message: &Message, bodies: Vec<Body>) -> bool {
        if bodies.is_empty() {
            return false;
        }
        self.seal();
        let events = bodies.into_iter().map(|body| self.event(message, body));
        self.open.work.batch.events = events.collect();
        true
    }

    fn add_schemas(
        &mut self,
        message: &Message,
        row: Option<relations::Operation>,
        statement: Option<&Statement>,
        is_new: bool,
    ) -> Result<bool, SinkError> {
        let mut bodies = Vec::new();
        for schema in message.schemas() {
            let name = TableName {
                schema: schema.schema.clone(),
                table: schema.table.clone(),
            };
            let known_name = self.tables.name_of(schema.oid).cloned();
            renames::check_table(&self.options.settings.rules, known_name.as_ref(), &name)?;
            let carrier = match row {
                None if schema.origin() == Origin::Ddl => Carrier::Statement,
                None => Carrier::Other,
                Some(operation) => Carrier::of_row(operation),
            };
            let rules = &self.options.settings.rules;
            let previous = self.tables.schema(&name);
            let is_refiltered = previous.is_some_and(|it| rules.has_new_filter_column(it, schema));
            let mut difference = self.tables.set(schema, carrier);
            if is_refiltered && matches!(difference, Difference::Other | Difference::Rekeyed) {
                difference = Difference::Refiltered;
            }
            if !is_new {
                continue;
            }
            renames::check_table(
                &self.options.settings.rules,
                former_name(schema).as_ref(),
                &name,
            )?;
            // A sink that follows schemas handles the rename of a key column itself.
            let is_followed = |it: &Statement| {
                self.options.follows_schemas && matches!(it, Statement::RenameColumn { .. })
            };
            if let Some(statement) = statement.filter(|it| !is_followed(it))
                && self
                    .tables
                    .replaces_unknown_key(statement, schema, difference)
            {
                difference = Difference::MaybeRekeyed;
            }
            let is_statement = carrier == Carrier::Statement;
            let after = message.ack.checkpoint.lsn;
            let former_name = former_name(schema).or(known_name.filter(|it| *it != name));
            let is_moved = former_name.is_some() || difference == Difference::Replaced;
            let request =
                resyncs::request_for(&self.options, &self.tables, schema, difference, after);
            let may_be_moved =
                request.is_none() && (is_moved || (is_statement && difference == Difference::New));
            self.open.work.requests.extend(request);
            // Record every rename, so that the holds of a request under the former name carry over.
            if may_be_moved || former_name.is_some() {
                self.open.work.moved.push(Moved {
                    name,
                    oid: schema.oid,
                    former_name,
                    is_certain: is_moved,
                });
            }
            if self.options.follows_schemas && is_statement {
                let (mapping, _) = self.mapping((&schema.schema, &schema.table), carrier)?;
                bodies.push(Body::Schema(Arc::clone(&mapping.table)));
            }
        }
        Ok(self.add_barrier(message, bodies))
    }

    fn add_other(
        &mut self,
        message: &Message,
        rest: &CaptureMessage,
        is_new: bool,
    ) -> Result<bool, SinkError> {
        let at = message.ack.checkpoint.lsn;
        if rest.begin.is_some() || rest.commit.is_some() {
            self.transaction_id = rest.begin.map(|begin| begin.remote_xid);
        }
        // Handle a gap even if the message is not new: a repeated resync is safer than a missed one.
        if let Some(gap) = &rest.gap {
            self.request_after_gap(&gap.reason, at, Lsn(gap.to_lsn));
        }
        if !is_new {
            return Ok(false);
        }
        let settings = &self.options.settings;
        let relations = rest.truncate.iter().flat_map(|it| &it.relations);
        let truncated = relations.map(|it| TableName {
            schema: it.schema.clone(),
            table: it.table.clone(),
        });
        let truncated: Vec<_> = truncated
            .filter(|it| it.schema != OWN_SCHEMA && settings.rules.selects(it))
            .collect();
        match (truncated.first(), settings.on_truncate) {
            (None, _) | (_, OnTruncate::Ignore) => {}
            (Some(table), OnTruncate::Halt) => {
                let message = format!("{table} was truncated at {}", message.ack.checkpoint);
                return Err(SinkError::new(&sink::TRUNCATED, message));
            }
            (Some(_), OnTruncate::Apply) => {
                let bodies = truncated.into_iter().map(Body::Truncate).collect();
                return Ok(self.add_barrier(message, bodies));
            }
        }
        let Some(logical) = &rest.logical else {
            return Ok(false);
        };
        if let Some(stale) = stale_message(&logical.prefix, &logical.content) {
            self.open.work.rewritten.push((stale, at));
        } else if settings.forwards_messages && !logical.prefix.starts_with(OWN_PREFIX) {
            let (prefix, content) = (logical.prefix.clone(), logical.content.clone());
            let event = self.event(message, Body::Message { prefix, content });
            self.open.work.batch.events.push(event);
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests;
