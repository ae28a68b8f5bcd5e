//! Compares the schema and rows of two databases by `pg_dump`.

use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use pgcapture_harness::{CommandOutput, Server};
use tokio::process::Command;

/// Maximum number of differing lines quoted in a finding.
const QUOTED_MAX: usize = 12;

const ENTRY_START: &str = "\n--\n-- ";

/// `ALL` on a table before PostgreSQL 17, which added `MAINTAIN`.
const TABLE_PRIVILEGES: &str = "SELECT,INSERT,REFERENCES,DELETE,TRIGGER,TRUNCATE,UPDATE ON TABLE";

/// PostgreSQL 18 also records whether a table declared a `NOT NULL` constraint that it inherits.
/// Earlier versions cannot, so this statement clears the flag.
const ONLY_INHERITED: &str =
    "UPDATE pg_constraint SET conislocal = false WHERE contype = 'n' AND coninhcount > 0";

/// Selects the start of the heading that each index has in a dump, oldest first.
const INDEX_HEADINGS: &str = "SELECT format('Name: %s; Schema: %s;', \
      coalesce(t.relname || ' ' || conname || '; Type: CONSTRAINT', i.relname || '; Type: INDEX'), nspname) \
     FROM pg_index JOIN pg_class i ON i.oid = indexrelid JOIN pg_class t ON t.oid = indrelid \
     JOIN pg_namespace n ON n.oid = t.relnamespace LEFT JOIN pg_constraint ON conindid = i.oid AND contype <> 'f' \
     ORDER BY i.oid";

/// Like `INDEX_HEADINGS`, for foreign keys, in the order in which their triggers fire.
const FOREIGN_KEY_HEADINGS: &str = "SELECT format('Name: %s %s; Type: FK CONSTRAINT; Schema: %s;', relname, conname, nspname) \
     FROM pg_constraint c JOIN pg_class t ON t.oid = conrelid JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE contype = 'f' ORDER BY (SELECT min(tgname::text) FROM pg_trigger WHERE tgconstraint = c.oid)";

/// Removes the internal column option that a `pg_dump` prints if it is older than the server's minor version.
fn without_column_version(line: &str) -> Option<String> {
    let Some((start, rest)) = line.split_once("pg_attver=") else {
        return Some(line.to_owned());
    };
    let rest = rest.trim_start_matches(|it: char| it.is_ascii_digit());
    match rest.strip_prefix(", ") {
        Some(options) => Some(format!("{start}{options}")),
        None => start.strip_suffix(", ").map(|it| format!("{it}{rest}")),
    }
}

/// A plain-text dump without pgcapture's own objects.
#[derive(Debug)]
pub(super) struct Dump(String);

impl Dump {
    /// Dumps a database with the `pg_dump` of `newest`.
    pub(super) async fn take(newest: &Server, server: &Server, database: &str) -> Result<Self> {
        let mut command = Command::new(newest.programs().join("pg_dump"));
        command.args([
            "--column-inserts",
            "--no-publications",
            "-N",
            "pgcapture",
            "-d",
        ]);
        command.arg(server.url(database)).kill_on_drop(true);
        let ended = CommandOutput::of(command).await?;
        ensure!(ended.is_success(), "pg_dump failed: {}", ended.stderr);
        Ok(Self::parse(&ended.stdout))
    }

    fn parse(text: &str) -> Self {
        let is_ours = |entry: &str| {
            entry
                .lines()
                .next()
                .is_some_and(|it| it.contains("pgcapture"))
        };
        let entries: Vec<_> = text.split(ENTRY_START).filter(|it| !is_ours(it)).collect();
        let text = entries.join(ENTRY_START);
        let without_psql_commands = text.lines().filter(|line| !line.starts_with('\\'));
        let lines = without_psql_commands.filter_map(without_column_version);
        Self(lines.collect::<Vec<_>>().join("\n"))
    }

    /// Sorts the dump's indexes and foreign keys into their order of creation in `database`. That
    /// order decides which index a foreign key uses, and which foreign key acts first.
    pub(super) async fn with_key_order(mut self, server: &Server, database: &str) -> Result<Self> {
        let session = server.session(database).await?;
        for query in [INDEX_HEADINGS, FOREIGN_KEY_HEADINGS] {
            let headings = session.sql(query).await?.into_iter().flatten().flatten();
            self = self.sorted(&Vec::from_iter(headings));
        }
        Ok(self)
    }

    /// Moves the entries with these headings to the place of the first one, in this order.
    fn sorted(&self, headings: &[String]) -> Self {
        let rank = |entry: &str| headings.iter().position(|it| entry.starts_with(it));
        let (mut entries, mut rest) = (Vec::new(), Vec::new());
        for entry in self.0.split(ENTRY_START) {
            match rest.is_empty() && rank(entry).is_none() {
                true => entries.push(entry),
                false => rest.push(entry),
            }
        }
        rest.sort_by_cached_key(|entry| rank(entry).unwrap_or(usize::MAX));
        entries.extend(rest);
        Self(entries.join(ENTRY_START))
    }

    /// Restores the dump into an empty database.
    pub(super) async fn restore(&self, server: &Server, database: &str) -> Result<()> {
        let session = server.session(database).await?;
        // A materialized view is refreshed as its owner, who may have lost access to the view's table.
        let sql = format!(
            "GRANT pg_read_all_data TO staff;\n{}\nREVOKE pg_read_all_data FROM staff",
            self.0
        );
        let restored = session.client.batch_execute(&sql).await;
        restored.context("restore a dump")
    }

    /// Restores the dump and dumps the result, to normalize it. Major versions print the same view
    /// or expression differently, and a restore can change the text of an expression.
    pub(super) async fn round_trip(&self, newest: &Server) -> Result<Self> {
        newest.sql("CREATE DATABASE scratch").await?;
        self.restore(newest, "scratch").await?;
        newest.session("scratch").await?.sql(ONLY_INHERITED).await?;
        let dump = Self::take(newest, newest, "scratch").await?;
        newest.sql("DROP DATABASE scratch WITH (FORCE)").await?;
        Ok(dump)
    }

    /// Quotes lines that only the old (`-`) or only the new (`+`) database has. Empty when the dumps are equal.
    pub(super) fn differences(old: &Self, new: &Self) -> Vec<String> {
        let mut balance = BTreeMap::<String, i64>::new();
        for (dump, sign) in [(old, -1), (new, 1)] {
            for line in dump.lines() {
                *balance.entry(line).or_default() += sign;
            }
        }
        let differing = balance.into_iter().filter(|(_, count)| *count != 0);
        let quoted = differing.map(|(line, count)| format!("{count:+} {line:.400}"));
        quoted.take(QUOTED_MAX).collect()
    }

    /// Returns one line for each row and for each object.
    fn lines(&self) -> Vec<String> {
        let mut all = Vec::new();
        for entry in self.0.split(ENTRY_START).skip(1) {
            let is_sql = |line: &&str| {
                !line.is_empty() && !line.starts_with("--") && !line.starts_with("SET default_")
            };
            let lines = entry.lines().skip(1).filter(is_sql);
            if entry.starts_with("Data for") {
                all.extend(lines.map(str::to_owned));
            } else if entry.contains("Type: ACL") || entry.contains("Type: DEFAULT ACL") {
                all.extend(lines.filter_map(without_maintain));
            } else {
                let lines: Vec<_> = lines.map(without_not_null_name).collect();
                all.extend((!lines.is_empty()).then(|| lines.join(" ")));
            }
        }
        all
    }
}

fn without_maintain(line: &str) -> Option<String> {
    let line = line.replace("ALL ON TABLE", TABLE_PRIVILEGES);
    let line = line.replace("MAINTAIN,", "").replace(",MAINTAIN", "");
    (!line.contains(" MAINTAIN ON ")).then_some(line)
}

/// PostgreSQL 18 names `NOT NULL` constraints, and keeps the name when the table or column is renamed.
fn without_not_null_name(line: &str) -> String {
    // A constraint on an inherited column has a line of its own.
    let line = format!(" {}", line.trim());
    let named = line.split_once(" CONSTRAINT ").and_then(|(column, rest)| {
        let (name, rest) = rest.split_once(" NOT NULL")?;
        let is_generated = name.contains("_not_null");
        is_generated.then(|| format!("{column} NOT NULL{rest}"))
    });
    named.as_deref().unwrap_or(&line).trim().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn dump(column: &str, rows: &[u32], trigger: &str) -> Dump {
        let rows = rows.iter().map(|id| format!("INSERT ({id});\n"));
        Dump::parse(&format!(
            "SET x;\n--\n-- Name: t; Type: TABLE\n--\n\nCREATE TABLE t (\n    {column}\n);\n\
             \n--\n-- Data for Name: t\n--\n\n{}\
             \n--\n-- Name: t {trigger}; Type: TRIGGER\n--\n\nCREATE TRIGGER {trigger};\n",
            rows.collect::<String>()
        ))
    }

    #[test]
    fn rows_and_objects_are_compared_but_row_order_and_our_own_objects_are_not() {
        let old = dump("id int NOT NULL", &[1, 2], "pgcapture_fence");
        let differences = |new| Dump::differences(&old, &new);
        let named = "id int CONSTRAINT u_id_not_null NOT NULL";
        assert!(differences(dump(named, &[2, 1], "pgcapture_other")).is_empty());
        assert_eq!(
            differences(dump("id int", &[1, 1], "audit")),
            [
                "+1 CREATE TABLE t ( id int );",
                "-1 CREATE TABLE t ( id int NOT NULL );",
                "+1 CREATE TRIGGER audit;",
                "+1 INSERT (1);",
                "-1 INSERT (2);"
            ]
        );
    }
}
