//! Violations found by the checkers, counted by kind, with a few examples of each.

use std::collections::BTreeMap;

use serde::Serialize;

/// Examples kept per kind: enough to start debugging, and few enough for one line of output.
const EXAMPLES_MAX: usize = 3;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Findings {
    kinds: BTreeMap<String, (u64, Vec<String>)>,
}

/// Violations of one kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Violation {
    /// Property and kind, such as `no_loss/lost`.
    pub kind: String,
    pub count: u64,
    /// The first few violations.
    pub examples: Vec<String>,
}

impl Findings {
    /// Records a violation. `example` is called only for the first few of each kind.
    pub fn add(&mut self, kind: &str, example: impl FnOnce() -> String) {
        let (count, examples) = self.kinds.entry(kind.to_owned()).or_default();
        *count += 1;
        if examples.len() < EXAMPLES_MAX {
            examples.push(example());
        }
    }

    #[must_use]
    pub fn count(&self, kind: &str) -> u64 {
        self.kinds.get(kind).map_or(0, |(count, _)| *count)
    }

    #[must_use]
    pub fn kinds(&self) -> Vec<&str> {
        self.kinds.keys().map(String::as_str).collect()
    }

    /// Returns all violations, sorted by kind.
    #[must_use]
    pub fn violations(&self) -> Vec<Violation> {
        let to_violation = |(kind, (count, examples)): (&String, &(u64, Vec<String>))| Violation {
            kind: kind.clone(),
            count: *count,
            examples: examples.clone(),
        };
        self.kinds.iter().map(to_violation).collect()
    }
}
