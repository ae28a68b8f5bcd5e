//! Converts the string literals that `pg_dump` writes for a database with
//! `standard_conforming_strings = off`.
//!
//! The replica cannot use that setting instead: pgcapture's own statements share the script, and
//! PostgreSQL 19 rejects it.

use super::archive::statements;
use crate::apply::ddl::Tokens;

/// Returns the statements of a script printed by `pg_restore`, with literals that keep their values
/// under `standard_conforming_strings = on`.
#[must_use]
pub fn standard_statements(script: &str) -> String {
    let setting = script
        .lines()
        .find_map(|it| it.strip_prefix("SET standard_conforming_strings = "));
    let body = statements(script);
    if setting != Some("off;") {
        return body.to_owned();
    }
    let mut converted = String::with_capacity(body.len());
    for token in Tokens(body) {
        match token.text.starts_with('\'') {
            true => converted.push_str(&token.text.replace(r"\\", r"\")),
            false => converted.push_str(token.text),
        }
    }
    converted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plain_literals_of_a_nonconforming_dump_are_converted() {
        let kept = concat!("\n--\n-- Name: it's\n", r#"E'\\''\\' "\\" $$'\\'$$"#);
        for (setting, literal) in [("off", r"'\''\\'"), ("on", r"'\\''\\\\'")] {
            let script = format!(r"SET standard_conforming_strings = {setting};{kept} '\\''\\\\'");
            assert_eq!(standard_statements(&script), format!("{kept} {literal}"));
        }
    }
}
