//! Parses the subset of SQL conditions that row filters support.

use std::{cmp::Ordering, iter::Peekable, vec::IntoIter};

use crate::sink::words;

/// Maximum nesting of parentheses and `NOT`, which bounds the recursion.
const DEPTH_MAX: usize = 32;

const SYMBOLS: [&str; 10] = ["<=", ">=", "<>", "!=", "=", "<", ">", "(", ")", ","];

/// A condition with columns `C` and constants `L`. `OR`, `IN` and `<>` are rewritten to these forms.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Condition<C, L> {
    And(Vec<Self>),
    Not(Box<Self>),
    IsNull(C),
    Compare(C, Comparison, L),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Comparison {
    Equal,
    Less,
    Greater,
}

impl Comparison {
    pub(super) const fn holds(self, ordering: Ordering) -> bool {
        match self {
            Self::Equal => ordering.is_eq(),
            Self::Less => ordering.is_lt(),
            Self::Greater => ordering.is_gt(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Literal {
    Bool(bool),
    Number(String),
    Text(String),
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    /// A keyword or an unquoted name, in lower case.
    Word(String),
    QuotedName(String),
    Symbol(&'static str),
    Literal(Literal),
}

type Parsed = Result<Condition<String, Literal>, String>;

pub(super) fn parse(text: &str) -> Parsed {
    let explain = |problem: String| {
        format!(
            "{problem} in \"{text}\"; a filter compares columns with constants, and supports =, <>, <, \
             <=, >, >=, IN, IS NULL, AND, OR, NOT and parentheses"
        )
    };
    let mut parser = Parser(tokens(text).map_err(explain)?.into_iter().peekable());
    let condition = parser.or(0).map_err(explain)?;
    match parser.0.next() {
        None => Ok(condition),
        Some(_) => Err(explain("unexpected text after a condition".to_owned())),
    }
}

fn tokens(text: &str) -> Result<Vec<Token>, String> {
    let (mut tokens, mut rest) = (Vec::new(), text.trim_start());
    while let Some(first) = rest.chars().next() {
        let symbol = SYMBOLS
            .iter()
            .find_map(|it| Some((*it, rest.strip_prefix(it)?)));
        let (token, after) = if let Some((symbol, after)) = symbol {
            (Token::Symbol(symbol), after)
        } else if let Some((text, after)) = words::quoted(rest, '\'') {
            (Token::Literal(Literal::Text(text)), after)
        } else if let Some((name, after)) = words::quoted(rest, '"') {
            (Token::QuotedName(name), after)
        } else if first.is_ascii_digit() || matches!(first, '-' | '.') {
            let (number, after) = leading(rest, |it| it.is_ascii_digit() || "-.".contains(it));
            (Token::Literal(Literal::Number(number.to_owned())), after)
        } else if first.is_alphabetic() || first == '_' {
            let (word, after) = leading(rest, |it| it.is_alphanumeric() || "_$".contains(it));
            match word.to_ascii_lowercase().as_str() {
                "true" => (Token::Literal(Literal::Bool(true)), after),
                "false" => (Token::Literal(Literal::Bool(false)), after),
                word => (Token::Word(word.to_owned()), after),
            }
        } else {
            return Err(format!("unexpected character {first:?}"));
        };
        tokens.push(token);
        rest = after.trim_start();
    }
    Ok(tokens)
}

fn leading(text: &str, is_part: impl Fn(char) -> bool) -> (&str, &str) {
    text.split_at(text.find(|it| !is_part(it)).unwrap_or(text.len()))
}

fn not<C, L>(condition: Condition<C, L>) -> Condition<C, L> {
    Condition::Not(Box::new(condition))
}

fn any<C, L>(conditions: Vec<Condition<C, L>>) -> Condition<C, L> {
    not(Condition::And(conditions.into_iter().map(not).collect()))
}

struct Parser(Peekable<IntoIter<Token>>);

impl Parser {
    /// Consumes the next token if it is this keyword or symbol.
    fn take(&mut self, wanted: &str) -> bool {
        let is_wanted = |token: &Token| match token {
            Token::Word(word) => word == wanted,
            Token::Symbol(symbol) => *symbol == wanted,
            Token::QuotedName(_) | Token::Literal(_) => false,
        };
        self.0.next_if(is_wanted).is_some()
    }

    fn require(&mut self, wanted: &str) -> Result<(), String> {
        match self.take(wanted) {
            true => Ok(()),
            false => Err(format!("expected {}", wanted.to_ascii_uppercase())),
        }
    }

    fn or(&mut self, depth: usize) -> Parsed {
        let mut alternatives = Vec::new();
        loop {
            let mut parts = vec![self.term(depth)?];
            while self.take("and") {
                parts.push(self.term(depth)?);
            }
            alternatives.push(Condition::And(parts));
            if !self.take("or") {
                return Ok(any(alternatives));
            }
        }
    }

    fn term(&mut self, depth: usize) -> Parsed {
        if depth > DEPTH_MAX {
            return Err(format!("more than {DEPTH_MAX} levels of nesting"));
        }
        if self.take("not") {
            return self.term(depth + 1).map(not);
        }
        if self.take("(") {
            let inner = self.or(depth + 1)?;
            return self.require(")").map(|()| inner);
        }
        match self.0.next() {
            Some(Token::Word(column) | Token::QuotedName(column)) => self.test(column),
            Some(Token::Symbol(_) | Token::Literal(_)) | None => {
                Err("expected a column".to_owned())
            }
        }
    }

    /// Parses what follows a column.
    fn test(&mut self, column: String) -> Parsed {
        if self.take("is") {
            let is_negated = self.take("not");
            self.require("null")?;
            let test = Condition::IsNull(column);
            return Ok(if is_negated { not(test) } else { test });
        }
        if self.take("not") {
            self.require("in")?;
            return self.list(&column).map(not);
        }
        if self.take("in") {
            return self.list(&column);
        }
        for (symbol, comparison, is_negated) in [
            ("=", Comparison::Equal, false),
            ("<>", Comparison::Equal, true),
            ("!=", Comparison::Equal, true),
            ("<", Comparison::Less, false),
            (">=", Comparison::Less, true),
            (">", Comparison::Greater, false),
            ("<=", Comparison::Greater, true),
        ] {
            if self.take(symbol) {
                let test = Condition::Compare(column, comparison, self.literal()?);
                return Ok(if is_negated { not(test) } else { test });
            }
        }
        Ok(Condition::Compare(
            column,
            Comparison::Equal,
            Literal::Bool(true),
        ))
    }

    fn list(&mut self, column: &str) -> Parsed {
        self.require("(")?;
        let mut tests = Vec::new();
        while tests.is_empty() || self.take(",") {
            let literal = self.literal()?;
            tests.push(Condition::Compare(
                column.to_owned(),
                Comparison::Equal,
                literal,
            ));
        }
        self.require(")").map(|()| any(tests))
    }

    fn literal(&mut self) -> Result<Literal, String> {
        match self.0.next() {
            Some(Token::Literal(literal)) => Ok(literal),
            Some(_) | None => Err("expected a number, 'text', TRUE or FALSE".to_owned()),
        }
    }
}
