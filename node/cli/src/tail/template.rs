//! Parses the line template of `tail -f`.

/// A parsed `-f` template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Template(pub(super) Vec<Part>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Part {
    Literal(String),
    Time,
    Operation,
    Table,
    Key,
    Row,
    Old,
    Lsn,
    Seq,
    Checkpoint,
}

impl Template {
    /// The default template: time, operation, table, key and row.
    pub(super) fn standard() -> Self {
        let space = || Part::Literal(" ".to_owned());
        Self(vec![
            Part::Time,
            space(),
            Part::Operation,
            space(),
            Part::Table,
            space(),
            Part::Key,
            space(),
            Part::Row,
            Part::Literal("\n".to_owned()),
        ])
    }

    /// Parses `%x` directives and escapes such as `\n`.
    pub(super) fn parse(format: &str) -> Result<Self, String> {
        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut characters = format.chars();
        while let Some(character) = characters.next() {
            let part = match character {
                '\\' => {
                    literal.push(match characters.next() {
                        Some('n') => '\n',
                        Some('t') => '\t',
                        Some('r') => '\r',
                        Some('0') => '\0',
                        Some(other) => other,
                        None => '\\',
                    });
                    continue;
                }
                '%' => match characters.next() {
                    Some('t') => Part::Time,
                    Some('o') => Part::Operation,
                    Some('T') => Part::Table,
                    Some('k') => Part::Key,
                    Some('j' | 'v') => Part::Row,
                    Some('O') => Part::Old,
                    Some('l') => Part::Lsn,
                    Some('s') => Part::Seq,
                    Some('c') => Part::Checkpoint,
                    Some('%') => {
                        literal.push('%');
                        continue;
                    }
                    other => {
                        let other = other.map(String::from).unwrap_or_default();
                        return Err(format!(
                            "\"%{other}\" is not a valid -f directive; use %t %o %T %k %j %O %l %s %c or %%"
                        ));
                    }
                },
                other => {
                    literal.push(other);
                    continue;
                }
            };
            if !literal.is_empty() {
                parts.push(Part::Literal(std::mem::take(&mut literal)));
            }
            parts.push(part);
        }
        if !literal.is_empty() {
            parts.push(Part::Literal(literal));
        }
        Ok(Self(parts))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_directive_is_rejected() {
        assert!(Template::parse("%q").unwrap_err().contains("%q"));
        assert!(Template::parse("%").is_err());
    }
}
