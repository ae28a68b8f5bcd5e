//! Prevents the source's triggers and rules from firing on a logical replica.
//!
//! An `ENABLE ALWAYS` trigger has already written its rows on the source, and those rows arrive
//! through the change log. The applier disables such a trigger before it writes to the table and
//! re-enables it before it commits. Other sessions never see the trigger disabled, so the schemas
//! stay identical and a cutover has nothing to restore.

use std::{collections::HashMap, mem};

use crate::dump::TableName;

/// A trigger, rule or event trigger of the source that would fire in the applier's session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hook {
    /// The hook's table and that table's partitioned ancestors. Empty for an event trigger.
    pub tables: Vec<TableName>,
    /// SQL that disables the hook.
    pub disable: String,
    /// SQL that re-enables the hook.
    pub enable: String,
}

/// Tracks a replica's hooks and which of them are disabled in the open transaction.
#[derive(Clone, Debug, Default)]
pub struct Muting {
    hooks: Vec<Hook>,
    /// Indexes into `hooks`, keyed by unqualified table name so that a lookup does not allocate.
    by_table: HashMap<String, Vec<usize>>,
    /// Indexes into `hooks`, in the order in which they were disabled.
    disabled: Vec<usize>,
}

impl Muting {
    /// Starts with every hook enabled.
    #[must_use]
    pub fn new(hooks: Vec<Hook>) -> Self {
        let mut by_table: HashMap<_, Vec<_>> = HashMap::new();
        for (at, hook) in hooks.iter().enumerate() {
            for name in &hook.tables {
                by_table.entry(name.table.clone()).or_default().push(at);
            }
        }
        Self {
            hooks,
            by_table,
            disabled: Vec::new(),
        }
    }

    /// Returns the statements to run before a write to a table.
    pub fn before_write(&mut self, schema: &str, table: &str) -> Vec<String> {
        let Some(candidates) = self.by_table.get(table) else {
            return Vec::new();
        };
        let is_it = |name: &TableName| name.schema == schema && name.table == table;
        let is_due = |at: &usize| {
            let hook = self.hooks.get(*at);
            !self.disabled.contains(at) && hook.is_some_and(|it| it.tables.iter().any(is_it))
        };
        let due: Vec<usize> = candidates.iter().copied().filter(is_due).collect();
        if due.is_empty() {
            return Vec::new();
        }
        // Disabling a trigger is DDL, so the event triggers must be disabled first.
        let mut statements = self.before_ddl();
        statements.extend(self.disable(due));
        statements
    }

    /// Returns the statements to run before DDL.
    pub fn before_ddl(&mut self) -> Vec<String> {
        let hooks = self.hooks.iter().enumerate();
        let due = hooks.filter(|(at, hook)| hook.tables.is_empty() && !self.disabled.contains(at));
        let due = due.map(|(at, _)| at).collect();
        self.disable(due)
    }

    /// Wraps DDL `statements` in statements that disable and re-enable the event triggers. All
    /// hooks end in their current state.
    #[must_use]
    pub fn around_ddl(&self, statements: Vec<String>) -> Vec<String> {
        let hooks = self.hooks.iter().enumerate();
        let due = hooks.filter(|(at, hook)| hook.tables.is_empty() && !self.disabled.contains(at));
        let (disable, enable) = due
            .map(|(_, hook)| (hook.disable.clone(), hook.enable.clone()))
            .unzip();
        [disable, statements, enable].concat()
    }

    /// Returns the statements that re-enable all disabled hooks.
    pub fn restore(&mut self) -> Vec<String> {
        let disabled = mem::take(&mut self.disabled).into_iter().rev();
        let hooks = disabled.filter_map(|at| self.hooks.get(at));
        hooks.map(|hook| hook.enable.clone()).collect()
    }

    fn disable(&mut self, due: Vec<usize>) -> Vec<String> {
        let hooks = due.iter().filter_map(|at| self.hooks.get(*at));
        let statements = hooks.map(|hook| hook.disable.clone()).collect();
        self.disabled.extend(due);
        statements
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hooks_are_disabled_once_and_event_triggers_around_the_others() {
        let hook = |name: &str, tables: &[&str]| Hook {
            tables: Vec::from_iter(tables.iter().map(|table| TableName {
                schema: "s".to_owned(),
                table: (*table).to_owned(),
            })),
            disable: format!("-{name}"),
            enable: format!("+{name}"),
        };
        let mut muting = Muting::new(vec![hook("row", &["leaf", "root"]), hook("event", &[])]);
        assert!(muting.before_write("s", "other").is_empty());
        assert!(muting.before_write("other", "root").is_empty());
        assert_eq!(muting.before_write("s", "root"), ["-event", "-row"]);
        assert!(muting.before_write("s", "leaf").is_empty());
        assert_eq!(muting.restore(), ["+row", "+event"]);
        assert!(muting.restore().is_empty());
        assert_eq!(muting.around_ddl(Vec::new()), ["-event", "+event"]);
        assert_eq!(muting.before_ddl(), ["-event"]);
        assert!(muting.around_ddl(Vec::new()).is_empty());
    }
}
