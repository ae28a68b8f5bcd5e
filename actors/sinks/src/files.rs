//! The sink for a directory or an S3 prefix. It writes each table's changes as Parquet files or as
//! JSON lines.
//!
//! [`encode`] turns a batch into files, and [`commit`] makes them visible exactly once in a
//! [`store`]. [`shape`] decides how a schema change reaches readers.

mod column;
mod commit;
mod content;
mod encode;
mod field;
mod layout;
mod local;
mod multipart;
mod parquet_file;
mod row_group;
mod s3;
mod s3_transport;
mod shape;
mod store;
#[cfg(test)]
mod tests;
mod writer;

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use pgcapture_engine::sink::{
    error::SinkError,
    event::Batching,
    rules::ColumnList,
    settings::{Format, option},
    table::Table,
};

use self::{
    commit::Committer, encode::Encoding, field::STRING_COLUMNS, local::Directory, s3::Bucket,
    store::Store, writer::FileSink,
};
use crate::{
    http::TLS_CA,
    sink::{Connector, Kind, Opened, OptionKind, Repairs, Target},
};

pub(crate) const KIND: Kind = Kind {
    name: "files",
    schemes: &["file", "s3"],
    formats: &[Format::Parquet, Format::Json, Format::Debezium],
    has_debezium_schema: false,
    options: &[
        (s3::ACCESS_KEY_ID, OptionKind::Plain),
        (s3::ENDPOINT, OptionKind::Servers),
        (s3::PASSWORD, OptionKind::Secret),
        (s3::REGION, OptionKind::Plain),
        (s3::SESSION_TOKEN, OptionKind::Secret),
        (STRING_COLUMNS, OptionKind::Plain),
        (TLS_CA, OptionKind::Secret),
    ],
    batching: Batching {
        rows: 250_000,
        bytes: 64 << 20,
        flush_interval: Duration::from_secs(10),
    },
    follows_schemas: true,
    fills_unchanged: false,
    configure: |target| Ok(Box::new(Files::new(target)?)),
};

struct Files {
    store: Arc<dyn Store>,
    encoding: Arc<Encoding>,
}

impl Files {
    fn new(target: Target) -> Result<Self, SinkError> {
        let url = &target.url;
        if !url.username().is_empty() || url.query().is_some() || url.port().is_some() {
            let reason = "expected file:///directory or s3://bucket/prefix, without a user name, \
                          port or query";
            return Err(SinkError::option("to", reason));
        }
        let strings = option(&target.options, STRING_COLUMNS, ColumnList::parse)?;
        let store: Arc<dyn Store> = if url.scheme() == "s3" {
            Arc::new(Bucket::new(&target)?)
        } else if let Some(name) = target.options.keys().find(|it| *it != STRING_COLUMNS) {
            return Err(SinkError::option(name, "it applies only to s3://"));
        } else {
            Arc::new(Directory::new(url)?)
        };
        let strings = strings.unwrap_or_default();
        let encoding = Arc::new(Encoding {
            target: Arc::new(target),
            strings,
        });
        Ok(Self { store, encoding })
    }
}

#[async_trait]
impl Connector for Files {
    async fn check(&self, tables: &[Arc<Table>]) -> Result<Vec<String>, SinkError> {
        commit::check_owner(self.store.as_ref(), &self.encoding.target.writer).await?;
        self.store.check_writable().await?;
        if self.encoding.target.format != Format::Parquet {
            return Ok(Vec::new());
        }
        let keyless = tables.iter().filter(|table| table.key.is_empty());
        let keyless = keyless.map(|table| {
            format!(
                "{} has no key, so readers cannot derive its current rows from its files",
                table.name
            )
        });
        let unused = self.encoding.strings.unused(tables);
        let unused = unused.map(|entry| format!("{entry} in {STRING_COLUMNS} matches no column"));
        Ok(keyless.chain(unused).collect())
    }

    async fn open(&self, repairs: Arc<dyn Repairs>) -> Result<Opened, SinkError> {
        let writer = self.encoding.target.writer.clone();
        let committer = Committer::claim(Arc::clone(&self.store), writer, repairs.as_ref()).await?;
        Ok(Opened {
            position: committer.position(),
            stores_position: true,
            sink: Box::new(FileSink::new(
                committer,
                Arc::clone(&self.encoding),
                repairs,
            )),
        })
    }
}
