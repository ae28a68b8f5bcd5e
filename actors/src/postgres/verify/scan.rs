//! Reads whole tables in a snapshot of the source, encoded like the rows of a dump.

use pgcapture_engine::{
    delivery::schemas::parse_catalog,
    dump::{
        TableName,
        copy_row::{CopyRowError, EncodedRows, RowColumn, RowEncoder},
    },
    tables::coverage::sql_name,
};
use pgcapture_proto::pgcapture::TableSchema;

use super::{
    side::Side,
    stop::{BEGIN, Stop, UNDO},
    table::{Hash, IS_UNALTERED, RELATION, Relation, Table},
};
use crate::postgres::{
    Config, Connection, Parameter, PgError, catalog,
    copy::{CopyError, Snapshot},
    row_columns::{format_sql, read_column},
};

const READING: &str = "read a table";

/// PostgreSQL's own limit for a row that it sends.
const ROW_BYTES_MAX: usize = 1 << 30;

/// A session in a snapshot of the source. It locks one table at a time.
#[derive(Debug)]
pub struct Scanner {
    side: Side,
}

/// A table that has not changed since the snapshot, and cannot until [`Scanner::unlock`].
#[derive(Debug)]
pub struct LockedTable {
    /// Lists only the published columns.
    pub schema: TableSchema,
    name: TableName,
    columns: Vec<RowColumn>,
    copy_sql: String,
}

impl Scanner {
    /// Joins a snapshot, which may then be dropped.
    pub async fn join(config: &Config, snapshot: &Snapshot) -> Result<Self, CopyError> {
        let side = Side::source(config, snapshot, 1).await?;
        Ok(Self { side })
    }

    pub const fn connection(&mut self) -> &mut Connection {
        &mut self.side.connection
    }

    /// Lists the tables of a publication.
    pub async fn tables(&mut self, publication: &str) -> Result<Vec<Table>, CopyError> {
        self.side.tables(publication).await
    }

    /// Locks and describes a table. Call [`Self::unlock`] afterwards, also after an error.
    pub async fn lock(&mut self, table: &Table) -> Result<LockedTable, Stop> {
        let (side, name) = (&mut self.side, &table.name);
        let failed = side.failed(READING);
        side.batch_execute(READING, BEGIN).await?;
        let names: [&dyn Parameter; 2] = [&name.schema, &name.table];
        let rows = side.query(READING, RELATION, &names).await?;
        let relation = Relation::of(table, Hash::Native, None, &rows).map_err(&failed)?;
        let relation = relation.ok_or(Stop::Altered)?;
        side.batch_execute(READING, &relation.lock_sql()).await?;
        let identity: [&dyn Parameter; 2] = [&table.oid, &sql_name(name)];
        let is_unaltered = side.connection.query_value::<bool>(IS_UNALTERED, &identity);
        if !is_unaltered.await.map_err(&failed)? {
            return Err(Stop::Altered);
        }
        let (columns, expressions): (Vec<_>, Vec<_>) =
            self.columns(table).await?.into_iter().unzip();
        let mut schema = self.schema(name).await?.ok_or(Stop::Altered)?;
        schema
            .columns
            .retain(|it| table.published.contains(&it.name));
        let filter = table.row_filter.as_deref().unwrap_or("true");
        let mut rows = format!("{} WHERE {filter}", relation.from);
        if let Some(reader) = self.side.owner_reader(table).await? {
            rows = reader.rows_sql(name, &rows);
        }
        Ok(LockedTable {
            schema,
            name: name.clone(),
            columns,
            copy_sql: format!(
                "COPY (SELECT {} FROM {rows}) TO STDOUT (FORMAT binary)",
                expressions.join(", ")
            ),
        })
    }

    async fn columns(&mut self, table: &Table) -> Result<Vec<(RowColumn, String)>, CopyError> {
        let sql = format!(
            "SELECT {}, false AS is_key FROM pg_attribute a JOIN pg_type t ON t.oid = a.atttypid \
             WHERE a.attrelid = $1 AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum",
            format_sql()
        );
        let rows = self.side.query(READING, &sql, &[&table.oid]).await?;
        let columns: Result<Vec<_>, _> = rows.iter().map(|row| read_column(row, true)).collect();
        let mut columns = columns.map_err(self.side.failed(READING))?;
        columns.retain(|(column, _)| table.published.contains(&column.name));
        Ok(columns)
    }

    async fn schema(&mut self, name: &TableName) -> Result<Option<TableSchema>, CopyError> {
        let failed = self.side.failed("read a table's schema");
        let json = catalog::table_schemas(self.connection(), std::slice::from_ref(name)).await;
        let schemas = parse_catalog(&json.map_err(&failed)?);
        let schemas = schemas.map_err(|error| failed(PgError::Protocol(error.to_string())))?;
        Ok(schemas.into_iter().next())
    }

    /// Passes all rows of a table to `each`, in batches. If `each` fails, the session is unusable.
    pub async fn scan<E>(
        &mut self,
        table: &LockedTable,
        mut each: impl FnMut(&EncodedRows) -> Result<(), E>,
    ) -> Result<Result<(), E>, Stop> {
        let failed = self.side.failed(READING);
        let malformed = |error: CopyRowError| failed(PgError::Protocol(error.to_string()));
        let mut encoder = RowEncoder::new(&table.name, &table.columns, ROW_BYTES_MAX);
        let mut copy = self
            .connection()
            .copy_out(&table.copy_sql)
            .await
            .map_err(&failed)?;
        while let Some(mut chunk) = copy.next().await.map_err(&failed)? {
            while !chunk.is_empty() {
                let used = encoder.feed(chunk).map_err(malformed)?;
                chunk = chunk.get(used..).unwrap_or_default();
                if encoder.is_full()
                    && let Some(rows) = encoder.take()
                    && let Err(error) = each(&rows)
                {
                    return Ok(Err(error));
                }
            }
        }
        encoder.finish().map_err(malformed)?;
        Ok(encoder.take().map_or(Ok(()), |rows| each(&rows)))
    }

    /// Releases the table's lock, and recovers from an error in reading it.
    pub async fn unlock(&mut self) -> Result<(), CopyError> {
        self.side.batch_execute(READING, UNDO).await
    }
}
