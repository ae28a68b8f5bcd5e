//! Describes the effects of copying a database into a UTF8 database: text keeps its characters, but its bytes change.

use super::upgrade::listed;

/// The objects of a source that depend on the bytes of its encoding.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Dependents {
    /// Names that PostgreSQL would truncate in UTF8.
    pub long_names: Vec<String>,
    /// Generated columns that call a function of a text's bytes, such as `md5`.
    pub generated_columns: Vec<String>,
    /// Tables that are partitioned by the hash of a text.
    pub hashed_tables: Vec<String>,
    /// Whether a role that can log in has a name that is not ASCII.
    pub has_login_names: bool,
}

impl Dependents {
    /// Returns why the schema cannot be copied, if it cannot.
    #[must_use]
    pub fn error(&self) -> Option<String> {
        let names = listed(&self.long_names);
        (!self.long_names.is_empty())
            .then(|| format!("names that exceed 63 bytes in UTF8: {names}"))
    }

    /// Describes what can differ for a source with this encoding.
    #[must_use]
    pub fn warning(&self, encoding: &str) -> String {
        let mut parts = vec![format!(
            "text that is not ASCII has other bytes in UTF8 than in {encoding}, which changes results such as its md5"
        )];
        for (what, names) in [
            (
                "generated columns that get other values",
                &self.generated_columns,
            ),
            (
                "tables whose rows may not fit their hash partition, which stops the copy",
                &self.hashed_tables,
            ),
        ] {
            parts.extend((!names.is_empty()).then(|| format!("{what}: {}", listed(names))));
        }
        if self.has_login_names {
            parts.push("clients must send role names in UTF8".to_owned());
        }
        parts.join("; ")
    }
}
