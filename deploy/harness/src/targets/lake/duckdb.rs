//! DuckDB in a Python process, which reads local files.

use std::{path::Path, process::Stdio};

use anyhow::{Context as _, Result, bail};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines},
    process::{Child, ChildStdin, ChildStdout, Command},
    time::timeout,
};

use crate::{sql::Rows, targets::installed, wait::LONG_TIMEOUT};

const SCRIPT: &str = include_str!("../../../python/lake_query.py");
const MANUAL: &str = include_str!("../../../../../docs/sink-files.md");

/// A running DuckDB process. It exits when its stdin is closed, so it cannot outlive a killed test.
#[derive(Debug)]
pub struct DuckDb {
    _child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl DuckDb {
    /// Returns whether DuckDB is installed. Otherwise reports that the calling test is skipped.
    pub fn available() -> Result<bool> {
        installed::available_or_skip(&[installed::PYTHON])
    }

    pub fn start() -> Result<Self> {
        let mut child = Command::new(installed::path(installed::PYTHON)?)
            .args(["-c", SCRIPT])
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .context("start DuckDB")?;
        Ok(Self {
            input: child.stdin.take().context("DuckDB has no input")?,
            output: BufReader::new(child.stdout.take().context("DuckDB has no output")?).lines(),
            _child: child,
        })
    }

    /// Runs a query, and returns its values as DuckDB prints them, with times in UTC.
    pub async fn query(&mut self, sql: &str) -> Result<Rows> {
        let request = format!("{}\n", serde_json::Value::from(sql));
        self.input.write_all(request.as_bytes()).await?;
        let line = timeout(LONG_TIMEOUT, self.output.next_line()).await;
        let line = line.context("DuckDB did not respond")??;
        let mut response: serde_json::Value =
            serde_json::from_str(&line.context("DuckDB has exited")?)?;
        match response.get_mut("rows") {
            Some(rows) => Ok(serde_json::from_value(rows.take())?),
            None => bail!("DuckDB failed: {response} in {sql}"),
        }
    }

    /// Returns the query for a table's current rows from `docs/sink-files.md`. `table` is the
    /// table's directory, and `key` lists its key columns.
    pub fn current_rows_query(table: &Path, key: &str) -> Result<String> {
        let block = MANUAL.split_once("```sql\n");
        let block = block.and_then(|(_, rest)| rest.split_once(";\n```"));
        let (query, _) = block.context("docs/sink-files.md has no query")?;
        Ok(query
            .replace(" id", &format!(" {key}"))
            .replace("(id)", &format!("({key})"))
            .replace("/data/shop/public/orders", &table.to_string_lossy()))
    }

    /// Returns `columns` of a table's current rows, ordered by its key.
    pub async fn current_rows(&mut self, table: &Path, key: &str, columns: &str) -> Result<Rows> {
        let query = Self::current_rows_query(table, key)?;
        self.query(&format!("SELECT {columns} FROM ({query}) ORDER BY {key}"))
            .await
    }
}
