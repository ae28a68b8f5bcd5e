//! Parses and expands statement templates. `templates.sql` describes their syntax.

use std::{collections::BTreeMap, str::Chars};

use anyhow::{Context as _, Result, bail, ensure};
use rand::{rngs::StdRng, seq::IndexedRandom as _};

/// Values of placeholders, by name.
pub(super) type Bindings = BTreeMap<String, String>;

#[derive(Clone, Debug, Default)]
pub(super) struct Template {
    pub(super) kind: String,
    pub(super) weight: u32,
    /// Must be the only statement of its message, while no transaction is open.
    pub(super) is_alone: bool,
    /// Only used while no other session has an open transaction.
    pub(super) is_exclusive: bool,
    /// Only used before the upgrade starts.
    pub(super) is_early: bool,
    /// A `FROM` clause over `catalog.sql`. One of its rows supplies the placeholders.
    pub(super) candidates: Option<String>,
    text: String,
}

impl Template {
    pub(super) fn expand(&self, bindings: &Bindings, random: &mut StdRng) -> Result<String> {
        let mut chars = self.text.chars();
        let mut sql = String::new();
        while let Some(next) = chars.next() {
            match next {
                '{' => sql += &expand_braces(&mut chars, bindings, random)?,
                other => sql.push(other),
            }
        }
        Ok(sql)
    }
}

/// Expands the text up to the closing brace: a placeholder, or a choice between alternatives.
fn expand_braces(
    chars: &mut Chars<'_>,
    bindings: &Bindings,
    random: &mut StdRng,
) -> Result<String> {
    let (mut choices, mut current) = (Vec::new(), String::new());
    loop {
        match chars.next().context("a template lacks a closing brace")? {
            '{' => current += &expand_braces(chars, bindings, random)?,
            '|' => choices.push(std::mem::take(&mut current)),
            '}' => break,
            other => current.push(other),
        }
    }
    if choices.is_empty() {
        let value = bindings.get(&current).cloned();
        return value.with_context(|| format!("unknown placeholder {{{current}}}"));
    }
    choices.push(current);
    Ok(choices.choose(random).cloned().unwrap_or_default())
}

pub(super) fn parse(text: &str) -> Result<Vec<Template>> {
    let blocks = text.split("\n\n").map(str::trim);
    let blocks = blocks.filter_map(|block| block.strip_prefix("-- kind: "));
    blocks
        .map(|block| parse_block(block).with_context(|| format!("in the template: {block}")))
        .collect()
}

fn parse_block(block: &str) -> Result<Template> {
    let mut lines = block.lines().map(str::trim);
    let mut words = lines.next().unwrap_or_default().split(' ');
    let mut template = Template {
        kind: words.next().unwrap_or_default().to_owned(),
        weight: words.next().unwrap_or_default().parse().context("weight")?,
        ..Template::default()
    };
    for flag in words {
        match flag {
            "alone" => template.is_alone = true,
            "exclusive" => template.is_exclusive = true,
            "early" => template.is_early = true,
            other => bail!("unknown flag {other}"),
        }
    }
    let mut sql = Vec::new();
    for line in lines {
        match line.strip_prefix("-- from: ") {
            Some(from) => template.candidates = Some(from.to_owned()),
            None if line.starts_with("--") => {}
            None => sql.push(line),
        }
    }
    template.text = sql.join(" ");
    Ok(template)
}

/// Removes the templates of some kinds.
pub(super) fn without(mut templates: Vec<Template>, kinds: &[String]) -> Result<Vec<Template>> {
    for kind in kinds {
        let is_known = templates.iter().any(|it| it.kind == *kind);
        ensure!(is_known, "no template has the kind {kind}");
    }
    templates.retain(|template| !kinds.contains(&template.kind));
    Ok(templates)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn placeholders_and_nested_choices_are_expanded() {
        let text = "-- Header.\n\n-- kind: k 3 alone\n-- from: tables\nDROP {table}\n{A|B{1|2}|}";
        let templates = parse(text).unwrap();
        let bindings = [("table".to_owned(), "t".to_owned())].into();
        let mut random = StdRng::seed_from_u64(1);
        let expanded = (0..100).map(|_| templates[0].expand(&bindings, &mut random).unwrap());
        let expected = ["DROP t ", "DROP t A", "DROP t B1", "DROP t B2"].map(str::to_owned);
        assert_eq!(expanded.collect::<BTreeSet<_>>(), expected.into());
        assert!(templates[0].expand(&Bindings::new(), &mut random).is_err());
        assert!(without(templates, &["typo".to_owned()]).is_err());
    }
}
