//! Classifies a captured DDL statement by its keywords. A false positive costs only one reconnect,
//! so ambiguous statements count as matches.

/// The text of one statement, in lower case.
pub(super) struct Statement {
    text: String,
    has_comment: bool,
    /// DDL capture could not determine which `ALTER` statement ran, and recorded a comment instead.
    is_unknown: bool,
}

fn is_word_character(character: char) -> bool {
    character.is_alphanumeric() || character == '_'
}

impl Statement {
    /// `row` is the raw `pgcapture.ddl_logs` row, which is searched for the command tag.
    pub(super) fn new(query: &[u8], row: &[u8]) -> Self {
        let text = String::from_utf8_lossy(query).to_ascii_lowercase();
        let has_tag = |tag: &[u8]| row.windows(tag.len()).any(|it| it == tag);
        Self {
            has_comment: text.contains("--") || text.contains("/*"),
            is_unknown: text.lines().all(|line| line.starts_with("--"))
                && !text.starts_with("-- notice")
                && (has_tag(b"ALTER TABLE") || has_tag(b"ALTER SCHEMA")),
            text,
        }
    }

    pub(super) fn renames_schema(&self) -> bool {
        self.has("alter", "schema") && self.has("rename", "to")
    }

    pub(super) fn moves_table(&self) -> bool {
        self.has("alter", "table") && self.has("set", "schema")
    }

    /// Returns whether the statement changes a table's qualified name.
    pub(super) fn renames_table(&self) -> bool {
        self.moves_table() || (self.has("alter", "table") && self.has("rename", "to"))
    }

    pub(super) fn changes_partitions(&self) -> bool {
        self.has("alter", "table")
            && (self.has("attach", "partition") || self.has("detach", "partition"))
    }

    /// Returns whether the statement may change the description of the partitioned table `root`
    /// without touching its partitions.
    pub(super) fn may_redescribe(&self, root: &str) -> bool {
        let is_plain = root.is_ascii() && root.chars().all(is_word_character);
        let may_be_named = self.is_unknown || !is_plain || self.names(root);
        self.may_validate_key() || (self.may_alter_root() && may_be_named)
    }

    /// Like [`Self::may_redescribe`], for any partitioned table.
    pub(super) fn may_alter_root(&self) -> bool {
        let is_alter = self.has("alter", "table") || self.has("alter", "index");
        let changes_root = self.has("rename", "to")
            || self.has("replica", "identity")
            || self.has("primary", "key");
        self.may_validate_key() || (is_alter && changes_root)
    }

    /// Attaching the last partition's index makes the root's key valid.
    fn may_validate_key(&self) -> bool {
        self.has("alter", "index") && self.has("attach", "partition")
    }

    /// Returns whether `name` occurs in the statement as a whole word.
    pub(super) fn names(&self, name: &str) -> bool {
        let name = name.to_ascii_lowercase().replace('"', "\"\"");
        self.text.match_indices(&name).any(|(at, _)| {
            let (before, after) = (self.text.get(..at), self.text.get(at + name.len()..));
            !before.is_some_and(|it| it.ends_with(is_word_character))
                && !after.is_some_and(|it| it.starts_with(is_word_character))
        })
    }

    /// Returns whether keyword `second` may directly follow keyword `first` in the statement.
    fn has(&self, first: &str, second: &str) -> bool {
        let words = || {
            self.text
                .split(|it| !is_word_character(it))
                .filter(|it| !it.is_empty())
        };
        if self.is_unknown {
            true
        } else if self.has_comment {
            words()
                .skip_while(|word| *word != first)
                .any(|word| word == second)
        } else {
            words()
                .zip(words().skip(1))
                .any(|pair| pair == (first, second))
        }
    }
}
