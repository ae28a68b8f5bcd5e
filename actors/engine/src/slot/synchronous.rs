//! Parses `synchronous_standby_names` and decides how to report flush positions if PostgreSQL
//! counts pgcapture as a synchronous standby.
//!
//! The setting lists the standbys that a commit waits for. `*` matches every replication client,
//! including a logical one. pgcapture must not replace a real standby, because the change log is
//! not a copy of the database.
//!
//! While enough real standbys are connected, pgcapture reports no flush position. PostgreSQL then
//! excludes it from the candidates (`SyncRepGetCandidateStandbys`). Without enough real standbys,
//! commits would block forever, so pgcapture reports each position as soon as it is durable. This
//! module does no I/O.

/// The role of pgcapture's replication connection in synchronous replication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncRole {
    /// No commit waits for pgcapture. Positions are reported periodically.
    #[default]
    None,
    /// pgcapture matches the setting, and enough other standbys are connected. It reports no flush
    /// position, so that no commit waits for it, and advances the slot with SQL.
    Abstain,
    /// pgcapture matches the setting, and commits have too few other standbys to wait for. It
    /// reports durable positions immediately.
    Acknowledge,
}

impl SyncRole {
    /// Returns whether PostgreSQL counts pgcapture among the standbys that a commit may wait for.
    #[must_use]
    pub const fn is_counted(self) -> bool {
        !matches!(self, Self::None)
    }
}

/// The parsed `synchronous_standby_names` setting.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StandbyNames {
    /// `first` or `any`, if specified.
    method: Option<String>,
    /// How many standbys a commit waits for.
    needed: usize,
    /// The standby names, lowercased because PostgreSQL compares them case-insensitively.
    members: Vec<String>,
}

impl StandbyNames {
    /// Parses the setting, which PostgreSQL has already validated. In an unknown form, every word
    /// is treated as a standby name, which is the conservative interpretation.
    #[must_use]
    pub fn parse(setting: &str) -> Self {
        let words = words(setting);
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let (method, needed, members) = match words.as_slice() {
            [] => (None, 0, &[][..]),
            [method @ ("first" | "any"), needed, "(", members @ .., ")"] => {
                (Some(*method), needed.parse().unwrap_or(1), members)
            }
            [needed, "(", members @ .., ")"] => {
                (Some("first"), needed.parse().unwrap_or(1), members)
            }
            members => (None, 1, members),
        };
        let members = members.iter().filter(|word| **word != ",");
        // A quoted name has a leading quote that distinguishes it from a keyword.
        let members = members.map(|word| word.strip_prefix('"').unwrap_or(word).to_owned());
        Self {
            method: method.map(str::to_owned),
            needed,
            members: members.collect(),
        }
    }

    /// Returns whether commits wait for any standby.
    #[must_use]
    pub const fn is_set(&self) -> bool {
        !self.members.is_empty()
    }

    /// Returns whether the setting matches a client with this application name.
    #[must_use]
    pub fn counts(&self, application_name: &str) -> bool {
        let name = application_name.to_ascii_lowercase();
        let mut members = self.members.iter();
        members.any(|member| member == "*" || *member == name)
    }

    /// Returns a setting that selects the same standbys but excludes the client `ours`. `*` is
    /// expanded to `others`, the currently connected replication clients.
    #[must_use]
    pub fn without<'a>(&self, ours: &str, others: impl IntoIterator<Item = &'a str>) -> String {
        let ours = ours.to_ascii_lowercase();
        let named = self.members.iter().map(String::as_str);
        let named = named.filter(|name| *name != "*" && *name != ours);
        let mut names: Vec<String> = Vec::new();
        let named = named.map(str::to_owned);
        for name in named.chain(others.into_iter().map(str::to_ascii_lowercase)) {
            if self.counts(&name) && !names.contains(&name) {
                names.push(name);
            }
        }
        let count = names.len().min(self.needed);
        let quoted = names.iter().map(|name| name.replace('"', "\"\""));
        let quoted: Vec<_> = quoted.map(|name| format!("\"{name}\"")).collect();
        let list = quoted.join(", ");
        match &self.method {
            Some(method) if count > 0 => format!("{} {count} ({list})", method.to_uppercase()),
            _ => list,
        }
    }

    /// Returns the role of the client named `ours`. `others` are the connected replication clients,
    /// excluding pgcapture's own.
    #[must_use]
    pub fn role<'a>(&self, ours: &str, others: impl IntoIterator<Item = &'a str>) -> SyncRole {
        if !self.counts(ours) {
            return SyncRole::None;
        }
        let others = others.into_iter().filter(|name| self.counts(name));
        if others.count() >= self.needed {
            SyncRole::Abstain
        } else {
            SyncRole::Acknowledge
        }
    }
}

/// Splits the setting into names, numbers and punctuation. Keywords and names are lowercased. A
/// quoted name keeps one leading quote.
fn words(setting: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut rest = setting.trim_start();
    while let Some(first) = rest.chars().next() {
        let (word, after) = match first {
            '"' => quoted(rest),
            '(' | ')' | ',' | '*' => (first.to_string(), rest.get(1..).unwrap_or_default()),
            _ => {
                let is_end = |char: char| char.is_whitespace() || "(),\"*".contains(char);
                let (word, after) = rest.split_at(rest.find(is_end).unwrap_or(rest.len()));
                (word.to_ascii_lowercase(), after)
            }
        };
        words.push(word);
        rest = after.trim_start();
    }
    words
}

/// Parses a quoted name, in which a doubled quote stands for one quote.
fn quoted(text: &str) -> (String, &str) {
    let mut name = String::from('"');
    let mut chars = text.char_indices().skip(1).peekable();
    while let Some((at, char)) = chars.next() {
        if char != '"' {
            name.push(char.to_ascii_lowercase());
        } else if chars.next_if(|(_, next)| *next == '"').is_some() {
            name.push('"');
        } else {
            return (name, text.get(at + 1..).unwrap_or_default());
        }
    }
    (name, "")
}

#[cfg(test)]
mod tests {
    use super::*;

    const US: &str = "pgcapture/n1/5/0000abcd";

    #[test]
    fn every_form_of_the_setting_is_read() {
        for (setting, needed, members) in [
            ("", 0, &[][..]),
            ("  ", 0, &[]),
            ("*", 1, &["*"]),
            ("s1", 1, &["s1"]),
            ("S1, s2", 1, &["s1", "s2"]),
            ("2 (s1, s2, s3)", 2, &["s1", "s2", "s3"]),
            ("FIRST 2(s1,*)", 2, &["s1", "*"]),
            ("any 1 (\"a b\", \"any\")", 1, &["a b", "any"]),
            ("\"say \"\"x\"\"\"", 1, &["say \"x\""]),
            // `first` and `any` are also valid standby names.
            ("first", 1, &["first"]),
            ("any, first", 1, &["any", "first"]),
        ] {
            let names = StandbyNames::parse(setting);
            assert_eq!(names.needed, needed, "{setting}");
            assert_eq!(names.members, members, "{setting}");
            assert_eq!(names.is_set(), !members.is_empty());
        }
    }

    #[test]
    fn the_suggested_setting_names_the_intended_standbys() {
        for (setting, others, advice) in [
            ("*", &[][..], ""),
            ("*", &["s1", "Walreceiver", "s1"], "\"s1\", \"walreceiver\""),
            ("ANY 2 (*)", &["s1"], "ANY 1 (\"s1\")"),
            ("2 (s1, s2, *)", &["s3"], "FIRST 2 (\"s1\", \"s2\", \"s3\")"),
            ("s1, \"pgcapture/n1/5/0000abcd\"", &["s2"], "\"s1\""),
        ] {
            let found = StandbyNames::parse(setting).without(US, others.iter().copied());
            assert_eq!(found, advice, "{setting} with {others:?}");
            assert!(!StandbyNames::parse(&found).counts(US));
        }
    }

    #[test]
    fn the_agent_abstains_while_enough_real_standbys_are_connected() {
        for (setting, others, part) in [
            ("", &["s1"][..], SyncRole::None),
            ("s1", &["s1"], SyncRole::None),
            ("*", &["s1"], SyncRole::Abstain),
            ("*", &[], SyncRole::Acknowledge),
            ("FIRST 2 (*)", &["s1"], SyncRole::Acknowledge),
            ("FIRST 2 (*)", &["s1", "s2"], SyncRole::Abstain),
            (
                "ANY 1 (s1, \"PGCapture/n1/5/0000abcd\")",
                &["s2"],
                SyncRole::Acknowledge,
            ),
            (
                "ANY 1 (s1, \"PGCapture/n1/5/0000abcd\")",
                &["S1"],
                SyncRole::Abstain,
            ),
        ] {
            let names = StandbyNames::parse(setting);
            let found = names.role(US, others.iter().copied());
            assert_eq!(found, part, "{setting} with {others:?}");
            assert_eq!(found.is_counted(), names.counts(US));
        }
    }
}
