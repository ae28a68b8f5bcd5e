//! The table with a database's writer and position.
//!
//! ClickHouse has no conditional write. Each instance of a sink therefore takes a *claim*, which is
//! higher than all earlier ones, and only the stamp with the highest claim counts. A replaced
//! instance cannot overwrite the position, and stops before its next batch.

use pgcapture_engine::{
    checkpoint::Checkpoint,
    codes::sink,
    sink::{
        error::SinkError,
        stamp::{Stamp, Writer},
    },
};

use super::{client::Client, config::Config, sql, types::put_string};

pub(super) const TABLE: &str = "_pgcapture_position";
pub(super) const COMMENT: &str = "pgcapture position";

/// A row's version has, from the highest bits: the claim's number, a random number that separates
/// concurrent claims, and a count of the claim's stamps.
const COUNT_BITS: u32 = 48;
const NUMBER_SHIFT: u32 = COUNT_BITS + u32::BITS;

pub(super) struct Claim {
    table: String,
    writer: Writer,
    /// The version of the last stamp.
    version: u128,
}

/// Returns the latest stamp and its version.
pub(super) async fn latest(
    client: &Client,
    database: &str,
) -> Result<Option<(u128, Stamp)>, SinkError> {
    let table = sql::qualified(database, TABLE);
    let query =
        format!("SELECT toString(version), stamp FROM {table} ORDER BY version DESC LIMIT 1");
    let Some((version, stamp)) = client.select::<(String, String)>(&query).await?.pop() else {
        return Ok(None);
    };
    let parsed = version.parse().ok().zip(serde_json::from_str(&stamp).ok());
    let invalid = || SinkError::new(&sink::INCOMPATIBLE, format!("{table} has an invalid row"));
    parsed.map(Some).ok_or_else(invalid)
}

pub(super) async fn create(client: &Client, database: &str) -> Result<(), SinkError> {
    let (table, durable) = (sql::qualified(database, TABLE), sql::DURABLE);
    let statement = format!(
        "CREATE TABLE IF NOT EXISTS {table} (id UInt8, version UInt128, stamp String) \
         ENGINE = ReplacingMergeTree(version) ORDER BY id {durable} COMMENT '{COMMENT}'"
    );
    client.execute(statement).await
}

impl Claim {
    /// Claims the database, and returns the position from which the sink continues.
    pub(super) async fn take(
        client: &Client,
        config: &Config,
    ) -> Result<(Self, Option<Checkpoint>), SinkError> {
        let (version, stamp) = latest(client, &config.database).await?.unzip();
        let position = config.writer.resume(stamp.as_ref())?;
        let number = (version.unwrap_or(0) >> NUMBER_SHIFT) + 1;
        let mut claim = Self {
            table: sql::qualified(&config.database, TABLE),
            writer: Writer {
                takes_over: false,
                ..config.writer.clone()
            },
            version: number << NUMBER_SHIFT | u128::from(rand::random::<u32>()) << COUNT_BITS,
        };
        claim.store(client, position).await?;
        claim.verify(client, &config.database).await?;
        Ok((claim, position))
    }

    /// Fails if another instance or sink has claimed the database.
    pub(super) async fn verify(&self, client: &Client, database: &str) -> Result<(), SinkError> {
        let (version, stamp) = latest(client, database).await?.unzip();
        if version == Some(self.version) {
            return Ok(());
        }
        self.writer.resume(stamp.as_ref())?;
        let message = "the position in ClickHouse is not the one that this instance stored";
        Err(SinkError::new(&sink::FENCED, message))
    }

    pub(super) async fn store(
        &mut self,
        client: &Client,
        position: Option<Checkpoint>,
    ) -> Result<(), SinkError> {
        let stamp = serde_json::to_vec(&self.writer.stamp(position));
        let stamp =
            stamp.map_err(|error| SinkError::new(&sink::INCOMPATIBLE, error.to_string()))?;
        self.version += 1;
        let mut row = vec![0];
        row.extend_from_slice(&self.version.to_le_bytes());
        put_string(&stamp, &mut row);
        client
            .insert(&format!("INSERT INTO {} FORMAT RowBinary", self.table), row)
            .await
    }
}
