//! Compile-time check that programs written for versions 0.1 and 0.2 of this crate still build.
//!
//! This file uses every public item the way those programs do, so a compile error here means a
//! breaking change. The code is not run. Add lines for later versions, but never change existing
//! lines.

#![allow(
    clippy::wildcard_enum_match_arm,
    reason = "as programs must have it: later versions may have more variants"
)]

use std::{
    fmt::{Debug, Display},
    hash::Hash,
    net::IpAddr,
    ops::Bound,
    path::PathBuf,
    str::FromStr,
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::Stream;
use jiff_0_2 as jiff;
use pgcapture::{
    Ack, Change, Changed, Checkpoint, Client, ClientBuilder, Code, Columns, Consumer, Debounced,
    DecodeError, DumpEvents, DumpHandle, DumpProgress, DumpState, DumpTrouble, Error, Event,
    Events, Field, Gap, Handlers, IntoAnswer, Lsn, OnGap, Operation, ParseLsnError, RawChange,
    RawEvent, RawEvents, RawMessage, RawRow, Result, Row, Start, StartDump, Subscribe, Unanswered,
    Value,
    decode::{self, DecodeErrorKind, DecodeFn, ValueError},
    testkit::{self, Answer, Gateway, TestRow},
    types::{Array, Date, Inet, Interval, Numeric, Range, Timestamp},
};

#[derive(Clone, Debug, Row)]
#[pgcapture(table = "public.orders")]
struct Order {
    #[pgcapture(key)]
    id: i64,
}

/// Asserts at compile time that the value has type `T`.
fn is<T>(_: T) {}
fn plain<T: Clone + Debug>() {}
fn value<T: Clone + Copy + Debug + Eq>() {}
fn key<T: Clone + Debug + Eq + Hash + Ord + Default + Display>() {}
fn error<T: std::error::Error>() {}
fn stream<T: Stream + Debug>() {}
fn debug<T: Debug>() {}

fn traits() {
    plain::<(Change<Order>, Changed, Client, ClientBuilder, Consumer)>();
    plain::<(DumpHandle, DumpProgress, DumpTrouble, Gap, RawChange)>();
    plain::<(RawMessage, RawRow, StartDump, Subscribe)>();
    value::<(Ack, DumpState, Field<u8>, Lsn, OnGap, Operation, Start)>();
    value::<Value<'_>>();
    key::<Checkpoint>();
    key::<Lsn>();
    error::<Error>();
    error::<DecodeError>();
    error::<DecodeErrorKind>();
    error::<ValueError>();
    error::<ParseLsnError>();
    stream::<Events<Order>>();
    stream::<RawEvents>();
    stream::<DumpEvents>();
    debug::<(Handlers, Event<Order>, RawEvent, Unanswered, Columns<'_>)>();
    is::<fn(&str) -> Result<Lsn, ParseLsnError>>(Lsn::from_str);
    is::<fn(DecodeError) -> Error>(Error::from);
    is::<fn(u64) -> Lsn>(Lsn::new);
    is::<fn(Lsn) -> u64>(Lsn::get);
}

async fn connect() -> Result<Client> {
    let builder = Client::builder("https://n1:7700")
        .ca("pem")
        .ca_file("ca.pem")
        .connect_timeout(Duration::from_secs(1))
        .give_up_after(Duration::from_secs(1))
        .identity_files("cert.pem", "key.pem")
        .keepalive(Some(Duration::from_secs(1)))
        .max_message_bytes(1)
        .token("t")
        .token_file("token")
        .windows(1, 1);
    is::<Result<Client>>(builder.clone().build());
    builder.connect().await
}

fn subscription(client: &Client) -> Subscribe {
    let consumer: Consumer = client.consumer("search");
    is::<Subscribe>(client.stream("shop"));
    consumer
        .stream("shop")
        .ack_timeout(Duration::from_secs(1))
        .batch(1)
        .boundaries()
        .commit_time()
        .credits(1)
        .dedup(true)
        .gaps()
        .logical_messages()
        .max_in_flight(1)
        .on_decode_error(|error: &DecodeError| is::<String>(error.to_string()))
        .on_gap(|gap: &Gap| match gap.to {
            Some(_) => OnGap::Continue,
            None => OnGap::Stop,
        })
        .operations([Operation::Insert, Operation::Update, Operation::Delete])
        .ordered()
        .start(Start::Earliest)
        .start(Start::Latest)
        .start(Start::Lsn(Lsn::new(1)))
        .start(Start::Time(SystemTime::UNIX_EPOCH))
        .table::<Order>()
        .table_regex("x")
        .tables(["public.orders"])
        .truncates()
}

async fn events(client: &Client) -> Result<()> {
    let mut events: Events<Order> = subscription(client).subscribe().await?;
    let next: Option<Result<Event<Order>>> = events.next().await;
    if let Some(event) = next {
        event?.ack().await?;
    }
    while let Some(event) = events.try_next().await? {
        is::<(&str, &str, bool)>((event.schema(), event.table(), event.is_existing_row()));
        is::<(&Checkpoint, Option<SystemTime>)>((event.checkpoint(), event.commit_time()));
        is::<&Change<Order>>(event.change());
        let (change, unanswered): (Change<Order>, Unanswered) = event.split();
        match change {
            Change::Insert(order) | Change::Snapshot(order) => is::<i64>(order.id),
            Change::Update {
                new, old, changed, ..
            } => {
                is::<(i64, RawRow)>((new.id, old));
                is::<(bool, usize)>((changed.contains("id"), changed.columns().count()));
            }
            Change::Delete { key, .. } => is::<RawRow>(key),
            Change::Truncate => {}
        }
        unanswered.nack("again").await?;
    }
    let mut debounced: Debounced<Order, i64> =
        events.debounce(Duration::from_secs(1), |row: &RawRow| row.get("id"));
    is::<Option<Result<Event<Order>>>>(debounced.next().await);
    if let Some(event) = debounced.try_next().await? {
        event.nack(String::new()).await?;
    }
    debounced.stop().await
}

async fn handlers(client: &Client) -> Result<()> {
    let handlers: Handlers = subscription(client).on(|_: Event<Order>| async { Ack });
    handlers
        .on(|_: Event<Order>| async { Ok::<_, Error>(Ack) })
        .parallel_by_key(1)
        .run_until(std::future::ready(()))
        .await?;
    is::<Option<String>>(Ack.requeue_reason());
    Ok(())
}

async fn raw(client: &Client) -> Result<()> {
    let mut events: RawEvents = subscription(client).subscribe_raw().await?;
    is::<Option<Result<RawEvent>>>(events.next().await);
    while let Some(event) = events.try_next().await? {
        is::<(bool, Option<SystemTime>)>((event.is_existing_row(), event.commit_time()));
        let checkpoint: &Checkpoint = event.checkpoint();
        is::<(&[u8], bool)>((checkpoint.data(), checkpoint.is_dump()));
        is::<(Lsn, u32)>((checkpoint.lsn(), checkpoint.seq()));
        match event.message() {
            RawMessage::Change(change) => raw_change(change)?,
            RawMessage::Begin {
                commit_lsn, xid, ..
            } => is::<(Lsn, u32)>((*commit_lsn, *xid)),
            RawMessage::Commit {
                commit_lsn,
                end_lsn,
                ..
            } => is::<(Lsn, Lsn)>((*commit_lsn, *end_lsn)),
            RawMessage::Truncate(tables) => is::<Vec<(String, String)>>(tables.clone()),
            RawMessage::Logical {
                prefix, content, ..
            } => is::<(String, Bytes)>((prefix.clone(), content.clone())),
            RawMessage::Gap(gap) => {
                is::<(Lsn, String, String)>((gap.from, gap.reason.clone(), gap.detail.clone()));
            }
            _ => {}
        }
        event.nack("again").await?;
    }
    events.stop().await
}

fn raw_change(change: &RawChange) -> Result<(), DecodeError> {
    is::<(&str, &str, Operation)>((change.schema(), change.table(), change.operation()));
    is::<(&RawRow, &RawRow)>((change.old_row(), change.identity()));
    let row: &RawRow = change.new_row();
    is::<(&str, &str, usize, bool)>((row.schema(), row.table(), row.len(), row.is_empty()));
    is::<RawRow>(row.to_owned_row());
    is::<(i64, Order)>((row.get("id")?, row.decode()?));
    for (name, value) in row.columns() {
        is::<(&str, Option<Value<'_>>)>((name, row.value(name)));
        match value {
            Value::Null => {}
            Value::Binary { oid, bytes, .. } => is::<(u32, Vec<u8>)>((oid, bytes.to_vec())),
            Value::Text { oid, text, .. } => is::<(u32, String)>((oid, text.to_owned())),
        }
    }
    Ok(())
}

fn decoding(columns: &mut Columns<'_>) -> Result<(), DecodeError> {
    is::<(&str, &str, &[&str])>((Order::SCHEMA, Order::TABLE, Order::KEY));
    let sql: DecodeFn<i64> = decode::sql;
    let parse: DecodeFn<u8> = decode::parse;
    let json: DecodeFn<Vec<u8>> = decode::json;
    is::<&RawRow>(columns.row());
    is::<i64>(columns.required("id", sql)?);
    is::<Option<u8>>(columns.optional("id", parse)?);
    is::<Vec<u8>>(columns.or_default("id", json)?);
    let field: Field<i64> = columns.field("id", sql)?;
    is::<(Field<&i64>, bool)>((field.as_ref(), field.is_unchanged()));
    field.apply_to(&mut None);
    match field {
        Field::Value(_) | Field::Null | Field::Unchanged => is::<Option<i64>>(field.value()),
    }
    is::<Order>(Order::decode(columns)?);
    Ok(())
}

fn errors(error: &Error) {
    is::<(Option<Code>, bool)>((error.code(), error.is_retryable()));
    match error {
        Error::Config(text) => is::<String>(text.clone()),
        Error::Connect {
            endpoint, source, ..
        } => is::<(String, String)>((endpoint.clone(), source.to_string())),
        Error::File { path, source, .. } => {
            is::<(PathBuf, String)>((path.clone(), source.to_string()));
        }
        Error::Status { code, message, .. } => is::<(Code, String)>((*code, message.clone())),
        Error::Timeout { what, after, .. } => is::<(&str, Duration)>((what, *after)),
        Error::Untrusted {
            endpoint, reason, ..
        } => is::<(String, String)>((endpoint.clone(), reason.clone())),
        Error::Decode(error) => decode_errors(error),
        Error::Gap(gap) => is::<Gap>(gap.clone()),
        Error::Protocol(what) => is::<&str>(what),
        Error::Closed | Error::HandlerPanicked => {}
        _ => {}
    }
}

fn decode_errors(error: &DecodeError) {
    is::<(&str, &str, &str)>((error.schema(), error.table(), error.column()));
    is::<(&str, &str)>((error.pg_type(), error.rust_type()));
    match error.kind() {
        DecodeErrorKind::Value(
            ValueError::Null | ValueError::Mismatch | ValueError::Invalid(_),
        ) => {}
        DecodeErrorKind::Missing => {}
        _ => {}
    }
}

async fn dumps(client: &Client) -> Result<()> {
    let start: StartDump = client.dump("shop/search");
    let start = start
        .bytes_per_second(1)
        .cool_down(Duration::from_secs(1))
        .into("search")
        .pages(0, Some(1))
        .parallel(1)
        .priority(0)
        .table::<Order>()
        .tables(["public.orders"]);
    let dump: DumpHandle = start.start().await?;
    let same: DumpHandle = client.find_dump(dump.id());
    same.pause().await?;
    same.resume().await?;
    same.retry().await?;
    same.wait().await?;
    same.cancel().await?;
    let mut progress: DumpEvents = same.progress();
    is::<Option<Result<DumpProgress>>>(progress.next().await);
    is::<Option<DumpProgress>>(progress.try_next().await?);
    let now: DumpProgress = same.get().await?;
    is::<(u64, u64, u64)>((now.bytes, now.bytes_per_second, now.retries));
    is::<(u64, u64, Option<u64>)>((now.rows, now.rows_per_second, now.row_estimate));
    is::<(f64, Option<Duration>)>((now.ratio, now.eta));
    is::<(Option<String>, Option<DumpTrouble>)>((now.waiting_for, now.trouble));
    match now.state {
        DumpState::Active | DumpState::Paused | DumpState::Unknown => {}
        DumpState::Finished | DumpState::Failed | DumpState::Cancelled => {}
        _ => {}
    }
    is::<bool>(now.state.has_ended());
    Ok(())
}

#[test]
fn programs_of_version_0_1_build() {
    traits();
    // These functions are not called. The test is that they compile.
    is((connect, events, handlers, raw, dumps));
    is((decoding, errors));
}

/// Reads a column as each type of version 0.2.
fn column_types(row: &RawRow) -> Result<(), DecodeError> {
    value::<(Interval, Inet, Range<i32>)>();
    plain::<(Array<i32>, Numeric)>();
    is::<(Interval, Array<i32>)>(Default::default());
    let Interval {
        months,
        days,
        micros,
    } = row.get("interval")?;
    is::<(i32, i32, i64)>((months, days, micros));
    let inet: Inet = row.get("inet")?;
    let Inet { address, prefix } = inet;
    is::<(IpAddr, u8, String)>((address, prefix, inet.to_string()));
    match row.get::<Range<i32>>("range")? {
        Range::Empty => {}
        Range::Between(lower, upper) => is::<(Bound<i32>, Bound<i32>)>((lower, upper)),
    }
    let Array { dimensions, values } = row.get("array")?;
    is::<(Vec<usize>, Vec<Option<i32>>)>((dimensions, values));
    let numeric: Numeric = row.get("numeric")?;
    is::<(&str, String)>((numeric.as_str(), numeric.to_string()));
    is::<(Lsn, Timestamp<SystemTime>)>((row.get("lsn")?, row.get("at")?));
    is::<(Date<chrono::NaiveDate>, jiff::Timestamp)>((row.get("day")?, row.get("at")?));
    is::<(uuid::Uuid, rust_decimal::Decimal)>((row.get("uuid")?, row.get("numeric")?));
    Ok(())
}

async fn additions_of_0_2(gap: &Gap, error: &ValueError) -> Result<()> {
    let client = Client::builder("http://n1:7700")
        .program("search")
        .build()?;
    let subscribe = subscription(&client).ddl().skip_undecodable();
    let events: Events<Order> = subscribe.subscribe().await?;
    is::<u64>(events.skipped());
    let debounced: Debounced<Order, i64> =
        events.debounce(Duration::from_secs(1), |row: &RawRow| row.get("id"));
    is::<u64>(debounced.skipped());
    is::<Option<u64>>(gap.undone_transactions);
    if let ValueError::NullElement { fitting, .. } = error {
        is::<String>(fitting.clone());
    }
    Ok(())
}

async fn test_gateway() {
    let row = || -> TestRow {
        let row = testkit::row("public.orders").set("id", 1_i64).null("note");
        let row = row.typed("count", &postgres_types::Type::INT4, &1_i32);
        row.binary("flag", 16, &[1]).text("name", 25, "a")
    };
    is::<Gateway>(Gateway::cluster(3).await);
    let gateway = Gateway::start().await;
    gateway
        .insert(row())
        .update(row())
        .update_from(row(), row())
        .delete(row())
        .truncate(&["public.orders"])
        .commit()
        .commit_at(SystemTime::UNIX_EPOCH)
        .dump([row()])
        .existing([row()])
        .gap("slot_dropped")
        .disconnect()
        .expire()
        .forget_acks()
        .reject(Code::Unavailable, "down")
        .stop_node(0);
    is::<(String, Vec<Option<String>>)>((gateway.endpoints(), gateway.authorizations()));
    is::<(usize, usize)>((gateway.acked(), gateway.finished_ranges()));
    is::<Vec<String>>(gateway.inits().into_iter().map(|it| it.uri).collect());
    for response in gateway.answers() {
        is::<Answer>(response.clone());
        is::<(String, u64, u32)>((response.uri, response.lsn, response.seq));
        is::<(Bytes, String, bool)>((response.data, response.requeue_reason, response.cumulative));
    }
    gateway.wait_for_acks(1).await;
    gateway.wait_until(|it| it.acked() > 0).await;
}

#[test]
fn programs_of_version_0_2_build() {
    // These functions are not called. The test is that they compile.
    is((column_types, additions_of_0_2, test_gateway));
}
