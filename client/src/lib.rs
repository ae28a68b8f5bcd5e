//! Consume changes of PostgreSQL tables from a pgcapture cluster, as typed values.
//!
//! ```
//! use pgcapture::{Change, Client, Field, Row};
//!
//! #[derive(Debug, Row)]
//! #[pgcapture(table = "public.orders")]
//! struct Order {
//!     #[pgcapture(key)]
//!     id: i64,
//!     customer: Option<String>, // may be NULL
//!     note: Field<String>,      // Value, Null, or Unchanged: TOAST that was not sent
//! }
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> pgcapture::Result<()> {
//! # let gateway = pgcapture::testkit::Gateway::start().await;
//! # let row = pgcapture::testkit::row("public.orders").set("id", 7_i32); // a serial key
//! # gateway.insert(row.set("customer", "ann").null("note")).commit();
//! # let endpoints = gateway.endpoints(); // "https://n1:7700,n2:7700,n3:7700"
//! let client = Client::builder(endpoints).connect().await?;
//! let mut orders = client
//!     .consumer("search-indexer")
//!     .stream("orders")
//!     .dedup(true)
//!     .subscribe::<Order>()
//!     .await?;
//! while let Some(event) = orders.try_next().await? {
//!     match event.change() {
//!         Change::Insert(order) | Change::Snapshot(order) => assert_eq!(order.id, 7),
//!         Change::Update { new, changed, .. } if changed.contains("note") => drop(&new.note),
//!         Change::Update { .. } => {}
//!         Change::Delete { key } => drop(key.get::<i64>("id")?),
//!         Change::Truncate => {}
//!     }
//!     event.ack().await?;
//! #   break;
//! }
//! orders.stop().await?;
//! # Ok(())
//! # }
//! ```
//!
//! # Dumps
//!
//! A dump (also called a backfill or snapshot) delivers a table's existing rows to a consumer.
//!
//! ```
//! # use pgcapture::{Client, DumpState, Row};
//! # #[derive(Debug, Row)]
//! # #[pgcapture(table = "public.orders")]
//! # struct Order { id: i64 }
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> pgcapture::Result<()> {
//! # let gateway = pgcapture::testkit::Gateway::start().await;
//! # gateway.existing([pgcapture::testkit::row("public.orders").set("id", 7_i64)]);
//! # let client = Client::builder(gateway.endpoints()).connect().await?;
//! # let mut orders = client.consumer("search-indexer").stream("orders").subscribe::<Order>().await?;
//! let dump = client.dump("orders").table::<Order>().into("search-indexer").start().await?;
//! # orders.try_next().await?.expect("a row").ack().await?;
//! # tokio::spawn(async move { orders.next().await });
//! let mut progress = dump.progress();
//! while let Some(now) = progress.try_next().await? {
//!     println!("{} rows, {:.0} %", now.rows, now.ratio * 100.0);
//! }
//! assert_eq!(dump.get().await?.state, DumpState::Finished);
//! # Ok(())
//! # }
//! ```
//!
//! # Sharing a subscription
//!
//! Sessions with the same stream and consumer name share one committed position, and each change
//! goes to one of them. This lets the processes of one program divide the work. To receive all
//! changes as well, another program needs its own consumer name.
//!
//! `client.stream("shop")` without [`consumer`](Client::consumer) is a single subscription shared
//! by everyone who opens it. Two programs that use it each receive only part of the changes.
//!
//! # Types
//!
//! | PostgreSQL | Rust | feature |
//! | --- | --- | --- |
//! | `smallint`, `integer`, `bigint` | `i16`, `i32`, `i64`, or a wider one | |
//! | `oid` | `u32`, `i64` | |
//! | `real`, `double precision` | `f32`, `f64`; `real` also decodes as `f64` | |
//! | `numeric` | [`types::Numeric`] with all digits | |
//! | `numeric` | `rust_decimal::Decimal`: 28 digits, more are rounded or rejected | `decimal` |
//! | `boolean` | `bool` | |
//! | `text`, `varchar`, `char`, `name`, `xml`, `citext`, `ltree` | `String` | |
//! | enums | `String`, or any `FromStr` with `#[pgcapture(parse)]` | |
//! | `bytea`, and text that is not UTF-8 | `Vec<u8>` | |
//! | `json`, `jsonb` | `String`, or any `Deserialize` with `#[pgcapture(json)]` | |
//! | `json`, `jsonb` | `serde_json::Value` | `json` |
//! | `uuid` | `uuid::Uuid` | `uuid` |
//! | `timestamptz`, `timestamp` | `SystemTime` | |
//! | `timestamptz` | `chrono::DateTime<Utc>`, `jiff::Timestamp` | `chrono`, `jiff-1` |
//! | `timestamp` | `chrono::NaiveDateTime`, `jiff::civil::DateTime` | `chrono`, `jiff-1` |
//! | `date` | `chrono::NaiveDate`, `jiff::civil::Date` | `chrono`, `jiff-1` |
//! | `time` | `chrono::NaiveTime`, `jiff::civil::Time` | `chrono`, `jiff-1` |
//! | dates and times with `infinity` | [`types::Date<T>`](types::Date), [`types::Timestamp<T>`](types::Timestamp) | |
//! | `interval` | [`types::Interval`] | |
//! | `inet`, `cidr` | [`types::Inet`]; `IpAddr` without the network | |
//! | `pg_lsn` | [`Lsn`] | |
//! | ranges | [`types::Range<T>`](types::Range) | |
//! | arrays | `Vec<T>`; `Vec<Option<T>>` where elements may be NULL | |
//! | multidimensional arrays | [`types::Array<T>`](types::Array) | |
//! | domains | as their base type | |
//!
//! The feature `jiff` provides the same conversions as `jiff-1`, for jiff 0.2.
//!
//! Use `Option` for a nullable column and [`Field`] for a column that may be an unchanged TOAST
//! value. The wire does not carry a domain's base type. If the bytes are ambiguous, as for a `real`
//! read into an `f64`, use the exact Rust type. A struct lists only the columns that it needs, and
//! the other columns may have any type.
//!
//! # Guarantees
//!
//! - **At least once.** A change is redelivered until it is acknowledged. A dropped event is
//!   redelivered after the acknowledgement timeout or on the next connection. `dedup` hides
//!   redeliveries of changes that this process has acknowledged.
//! - **Dumped rows** arrive between the changes as [`Change::Snapshot`]. Each follows every change
//!   visible in its snapshot and precedes every later change, so apply it as an upsert. If a row is
//!   requeued or the connection is lost, the row's whole range is read and delivered again. A fully
//!   acknowledged range is not redelivered.
//! - **Reconnects.** If a node dies, drains or rejects the session, the client connects to the next
//!   node and resumes after the acknowledged changes. It backs off with jitter from 100 ms to 10 s,
//!   and retries forever unless [`ClientBuilder::give_up_after`] is set. [`ClientBuilder::connect`]
//!   discovers the other nodes from the first one that responds, so one address is enough.
//!   Permanent errors (an unknown stream, a missing permission, a position that is no longer
//!   retained) are returned without a retry; see [`Error::is_retryable`].
//! - **Undecodable rows** end the stream with [`Error::Decode`], which names the table, the column
//!   and both types. They are not acknowledged, so they are redelivered until the program can
//!   decode them. Use [`Subscribe::skip_undecodable`] to skip them instead. Changes of tables
//!   without a handler are acknowledged automatically.
//! - **Cancellation.** `next` and `try_next` lose nothing if their future is dropped. If an `ack`
//!   future is dropped before it completes, the change may not be acknowledged.
//! - **Back-pressure.** Read-ahead is limited to the flow-control windows, and every queue is
//!   bounded.
//! - No network input causes a panic, and row values are never logged.
//!
//! [`Subscribe::on`] runs handlers for several tables in parallel, preserving order per key.
//! [`Events::debounce`] delivers only the latest change of each key. `subscribe_raw` delivers all
//! messages undecoded.
//!
//! The `testkit` feature provides a mock gateway for tests. The `native-roots` feature trusts the
//! system's CAs.

#![warn(missing_docs)]

extern crate self as pgcapture;

mod backoff;
mod change;
mod checkpoint;
mod client;
mod codec;
mod columns;
mod confirm;
mod debounce;
pub mod decode;
mod dedup;
mod dump;
mod error;
mod event;
mod events;
mod field;
mod handlers;
mod hooks;
mod link;
mod lsn;
mod members;
mod options;
mod raw;
mod raw_events;
mod row;
mod session;
mod settings;
mod subscribe;
#[cfg(feature = "testkit")]
pub mod testkit;
mod trust;
pub mod types;
mod wire;

// The dependency only enables that crate's conversions from PostgreSQL values.
#[cfg(feature = "decimal")]
use rust_decimal as _;

pub use crate::{
    change::{Change, Changed},
    checkpoint::Checkpoint,
    client::{Client, ClientBuilder, Consumer},
    columns::Columns,
    debounce::Debounced,
    decode::DecodeError,
    dump::{DumpEvents, DumpHandle, DumpProgress, DumpState, DumpTrouble, StartDump},
    error::{Error, Gap},
    event::{Event, Unanswered},
    events::Events,
    field::Field,
    handlers::{Ack, Handlers, IntoAnswer},
    hooks::OnGap,
    lsn::{Lsn, ParseLsnError},
    options::Start,
    raw::{Operation, RawChange, RawRow, Value},
    raw_events::{RawEvent, RawEvents, RawMessage},
    row::Row,
    subscribe::Subscribe,
};
pub use pgcapture_derive::Row;
pub use tonic::Code;

/// A result with this crate's error.
pub type Result<T, E = Error> = std::result::Result<T, E>;
