//! Lists the identifiers of a statement, each with the tokens around it.

use super::{
    ddl::{Kind, Tokens},
    identifier::identifier,
};

/// An identifier in a statement.
pub(super) struct Mention {
    pub(super) qualifier: Option<String>,
    pub(super) name: String,
    /// The two tokens before the name and its qualifier, in upper case.
    pub(super) before: [String; 2],
    /// The following token, in upper case.
    pub(super) next: String,
}

/// An identifier, which can span several tokens, or any other token.
struct Term {
    name: Option<String>,
    /// The first token, in upper case.
    text: String,
}

fn terms(sql: &str) -> Vec<Term> {
    let tokens = Vec::from_iter(Tokens(sql).filter(|it| it.kind != Kind::Space));
    let (mut rest, mut terms) = (tokens.as_slice(), Vec::new());
    while let [first, after @ ..] = rest {
        let name = identifier(&mut rest).filter(|it| !it.is_empty());
        if name.is_none() {
            rest = after;
        }
        let text = first.text.to_ascii_uppercase();
        terms.push(Term { name, text });
    }
    terms
}

pub(super) fn mentions(sql: &str) -> Vec<Mention> {
    let terms = terms(sql);
    let upper = |at: Option<usize>| {
        let term = at.and_then(|at| terms.get(at));
        term.map(|it| it.text.clone()).unwrap_or_default()
    };
    let mention = |(at, term): (usize, &Term)| {
        let qualifier = match at.checked_sub(2).and_then(|start| terms.get(start..at)) {
            Some([schema, dot]) if dot.text == "." => schema.name.clone(),
            _ => None,
        };
        let skipped = if qualifier.is_some() { 2 } else { 0 };
        Some(Mention {
            name: term.name.clone()?,
            qualifier,
            before: [2, 1].map(|distance| upper(at.checked_sub(skipped + distance))),
            next: upper(Some(at + 1)),
        })
    };
    terms.iter().enumerate().filter_map(mention).collect()
}
