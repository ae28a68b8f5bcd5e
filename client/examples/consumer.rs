//! Prints each order of a stream and then acknowledges it. Usage: `consumer ADDRESS STREAM`.

#![expect(clippy::print_stdout, reason = "printing is its work")]

use pgcapture::{Change, Client, Field, Result, Row, types::Numeric};

#[derive(Debug, Row)]
#[pgcapture(table = "public.orders")]
struct Order {
    #[pgcapture(key)]
    id: i64,
    status: String,      // an enum
    total: Numeric,      // with all its digits
    note: Field<String>, // Value, Null, or Unchanged: TOAST that was not sent
}

/// Returns an error if a row cannot be decoded as `Order` or the stream has a gap.
pub async fn follow(address: &str, stream: &str) -> Result<()> {
    let client = Client::builder(address).connect().await?;
    let consumer = client.consumer("rust").stream(stream).truncates();
    let mut orders = consumer.subscribe::<Order>().await?;
    while let Some(event) = orders.try_next().await? {
        match event.change() {
            Change::Insert(new) | Change::Snapshot(new) | Change::Update { new, .. } => {
                println!(
                    "order {} is {}: {}, {:?}",
                    new.id, new.status, new.total, new.note
                );
            }
            Change::Delete { key } => println!("order {} is gone", key.get::<i64>("id")?),
            Change::Truncate => println!("all orders are gone"),
        }
        event.ack().await?;
    }
    Ok(())
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut words = std::env::args().skip(1);
    let (address, stream) = (words.next(), words.next());
    follow(&address.expect("ADDRESS"), &stream.expect("STREAM")).await
}
