//! A replica without `--whole-schema`, and the checks on it.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use pgcapture_harness::{Node, SOURCE, Server, TIMEOUT};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{
    clients::DATABASE,
    deployment::{Finding, RETRY_INTERVAL},
};

/// Selects one query for each published table. It returns the table's columns, indexes and rows.
const CONTENT_QUERIES: &str = "SELECT format($sql$\
     SELECT concat_ws(' ', %1$L, attname, format_type(atttypid, atttypmod), attnotnull) FROM pg_attribute \
      WHERE attrelid = %1$L::regclass AND attnum > 0 AND NOT attisdropped \
     UNION ALL SELECT pg_get_indexdef(indexrelid) FROM pg_index WHERE indrelid = %1$L::regclass \
     UNION ALL SELECT concat_ws(' ', %1$L, to_jsonb(r), count(*)) FROM %2$s %1$s r GROUP BY to_jsonb(r)$sql$, \
     oid::regclass, CASE relkind WHEN 'r' THEN 'ONLY' END) FROM pg_class \
     WHERE oid IN (SELECT prrelid FROM pg_publication_rel) AND relnamespace <> 'pgcapture'::regnamespace";

const CREATE_MANAGED_LOGIN: &str = "DO $$ BEGIN IF to_regrole('managed') IS NULL THEN CREATE ROLE managed LOGIN CREATEROLE; \
     GRANT SET ON PARAMETER session_replication_role TO managed; END IF; END $$";

/// Maximum number of differing lines quoted in a finding.
const QUOTED_MAX: usize = 12;

pub(super) struct PartialReplica<'a> {
    pub(super) node: &'a Node,
    pub(super) source: &'a Server,
    pub(super) server: &'a Server,
    /// The replica's login is not a superuser, as on a managed service.
    pub(super) is_managed: bool,
}

impl PartialReplica<'_> {
    pub(super) async fn add(&self) -> Result<()> {
        let mut url = self.server.url(DATABASE);
        if self.is_managed {
            let owner =
                format!("{CREATE_MANAGED_LOGIN}; ALTER DATABASE {DATABASE} OWNER TO managed");
            self.server.sql(&owner).await?;
            url = url.replacen("postgres@", "managed@", 1);
        }
        let add = format!("replica add partial --source {SOURCE} --follow --url {url}");
        let added = self.node.run(&add).await.map(drop);
        added.map_err(|error| Finding(format!("refused: {error:#}")).into())
    }

    pub(super) async fn remove(&self) -> Result<()> {
        self.node.run("replica rm partial --yes").await?;
        self.server
            .sql(&format!("DROP DATABASE {DATABASE} WITH (FORCE)"))
            .await?;
        self.server
            .sql(&format!("CREATE DATABASE {DATABASE}"))
            .await
            .map(drop)
    }

    /// Waits until the replica equals the source. If `may_lack_objects` is set, the replica may instead halt because it
    /// needs an object that its initial copy omitted. Its diagnostic is then returned.
    pub(super) async fn check(&self, may_lack_objects: bool) -> Result<Option<String>> {
        let source = self.source.session(DATABASE).await?;
        source
            .sql("UPDATE fixed.checks SET count = count + 1")
            .await?;
        let started = Instant::now();
        loop {
            let status = self
                .node
                .output("replica show partial -o json")
                .await?
                .json()?;
            let diagnostic = status
                .get("trouble")
                .map(Value::to_string)
                .unwrap_or_default();
            if status.get("state").is_some_and(|state| state == "halted") {
                return match may_lack_objects && is_missing_object(&diagnostic) {
                    true => Ok(Some(diagnostic)),
                    false => Err(Finding(format!("halted: {diagnostic}")).into()),
                };
            }
            let differences = self.differences().await?;
            if differences.is_empty() {
                return Ok(None);
            }
            if started.elapsed() >= TIMEOUT {
                let differences = differences.join("\n");
                return Err(Finding(format!("difference: {diagnostic}\n{differences}")).into());
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Quotes the lines that only the source (`-`) or only the replica (`+`) has.
    async fn differences(&self) -> Result<Vec<String>> {
        let source = self.source.session(DATABASE).await?;
        let replica = self.server.session(DATABASE).await?;
        let checks = "SELECT count::text FROM fixed.checks".to_owned();
        let queries = source
            .sql(CONTENT_QUERIES)
            .await?
            .into_iter()
            .flatten()
            .flatten();
        // The first query shows whether the replica has caught up.
        for query in std::iter::once(checks).chain(queries) {
            let expected = source.sql(&query).await.context("read a source table")?;
            let found = match replica.sql(&query).await {
                Ok(rows) => rows,
                Err(error) => return Ok(vec![format!("{error:#}")]),
            };
            let [expected, found] = [expected, found]
                .map(|rows| BTreeSet::from_iter(rows.into_iter().flatten().flatten()));
            if expected != found {
                let missing = expected.difference(&found).map(|it| format!("- {it:.400}"));
                let extra = found.difference(&expected).map(|it| format!("+ {it:.400}"));
                return Ok(missing
                    .take(QUOTED_MAX)
                    .chain(extra.take(QUOTED_MAX))
                    .collect());
            }
        }
        Ok(Vec::new())
    }
}

/// The SQLSTATEs are those of an undefined table, function, object and schema.
fn is_missing_object(diagnostic: &str) -> bool {
    ["no such table", "42P01", "42883", "42704", "3F000"]
        .iter()
        .any(|it| diagnostic.contains(it))
}
