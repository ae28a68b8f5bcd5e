//! The schema changes of the `sink` scenario.
//!
//! Each table gets a few changes and is then left alone. The final comparison therefore sees the
//! results of changes from the whole run, which no later TRUNCATE or resync has repaired.

use clap::ValueEnum;
use rand::{RngExt as _, rngs::StdRng};

use super::load::Table;
use crate::schedule::Deck;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Kind {
    AddColumn,
    AddComputedColumn,
    RenameColumn,
    RetypeColumn,
    DropColumn,
    Truncate,
    RenameTable,
    ReplaceTable,
    DropTable,
}

/// One transaction that changes a schema.
#[derive(Debug)]
pub(super) struct Change {
    pub(super) sql: String,
    /// Whether the change adds or renames a column. The JSON formats have no event that updates existing rows for it.
    pub(super) names_column: bool,
    /// Whether the change renames or replaces a table. Only the ClickHouse sink detects that across a restart.
    pub(super) names_table: bool,
}

#[derive(Debug)]
pub(super) struct Migrations {
    kinds: Deck<Kind>,
    /// The table that the current schema changes apply to.
    pub(super) table: String,
    /// The newest column of `table`, or `None` if that column was dropped.
    column: Option<String>,
    name_count: u32,
}

impl Migrations {
    /// Returns the generator of schema changes, and the SQL that creates the first table.
    pub(super) fn new() -> (Self, String) {
        let mut migrations = Self {
            kinds: Deck::of(&[]),
            table: String::new(),
            column: None,
            name_count: 0,
        };
        let sql = migrations.next_table();
        (migrations, sql)
    }

    /// Returns the next changes, to be run in order. All of them concern [`Self::table`].
    pub(super) fn next(&mut self, random: &mut StdRng) -> Vec<Change> {
        let kind = self.kinds.deal(random);
        let mut changes = Vec::new();
        let needs_column = matches!(
            kind,
            Kind::RenameColumn | Kind::RetypeColumn | Kind::DropColumn
        );
        if random.random_ratio(1, 3) || (needs_column && self.column.is_none()) {
            changes.push(Change {
                sql: self.next_table(),
                names_column: false,
                names_table: false,
            });
        }
        changes.push(Change {
            sql: self.statements(kind, random),
            names_column: matches!(kind, Kind::AddColumn | Kind::RenameColumn),
            names_table: matches!(kind, Kind::RenameTable | Kind::ReplaceTable),
        });
        changes
    }

    fn statements(&mut self, kind: Kind, random: &mut StdRng) -> String {
        let (table, column) = (self.table.clone(), self.column.clone().unwrap_or_default());
        let alter = format!("ALTER TABLE {table}");
        match kind {
            Kind::AddColumn => format!("{alter} ADD {} int DEFAULT 7", self.next_column()),
            Kind::AddComputedColumn => {
                format!(
                    "{alter} ADD {} int DEFAULT random() * 99",
                    self.next_column()
                )
            }
            Kind::RenameColumn => format!("{alter} RENAME {column} TO {}", self.next_column()),
            Kind::RetypeColumn => {
                let to = match random.random() {
                    true => "bigint USING id * 3000000000 + n",
                    false => "text USING 'n' || n",
                };
                format!("{alter} ALTER {column} DROP DEFAULT, ALTER {column} TYPE {to}")
            }
            Kind::DropColumn => {
                self.column = None;
                format!("{alter} DROP {column}")
            }
            Kind::Truncate => format!(
                "TRUNCATE {table}; INSERT INTO {table} (id, n) SELECT generate_series(1, 10), 0"
            ),
            Kind::RenameTable => {
                self.table = self.next_name("t");
                format!("{alter} RENAME TO {}", self.table)
            }
            Kind::ReplaceTable => format!("DROP TABLE {table}; {}", self.create()),
            Kind::DropTable => format!("DROP TABLE {table}; {}", self.next_table()),
        }
    }

    fn next_table(&mut self) -> String {
        self.table = self.next_name("t");
        self.create()
    }

    fn create(&mut self) -> String {
        let column = self.next_column();
        Table::changing(&self.table).create(&format!(", {column} int DEFAULT 5"))
    }

    fn next_column(&mut self) -> String {
        let name = self.next_name("c");
        self.column = Some(name.clone());
        name
    }

    fn next_name(&mut self, prefix: &str) -> String {
        self.name_count += 1;
        format!("{prefix}{}", self.name_count)
    }
}
