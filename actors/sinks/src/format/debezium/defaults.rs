//! Derives the `default` of a field from its column's default expression.
//!
//! Debezium's rules are rough: a function call counts as the type's zero, and any other expression
//! as its first string literal. They are followed here because the default is part of a key's
//! schema, and so of the key's bytes.

use pgcapture_engine::sink::table::Column;
use pgcapture_values::{Types, oid};

use super::{
    kind::{FromText, Kind, Type},
    value::{Context, Input, Values},
};
use crate::format::output::Output;

const CLOCK_KEYWORDS: [&str; 5] = [
    "current_date",
    "current_time",
    "current_timestamp",
    "localtime",
    "localtimestamp",
];

/// Returns the JSON of the default, or `None` if Debezium declares none.
pub(super) fn of(column: &Column, of: Type, types: &Types) -> Option<String> {
    let expression = column.default_expression.as_deref()?;
    if expression.starts_with("NULL::") {
        return None;
    }
    let literal = first_literal(expression);
    let text = match of.kind {
        // Arrays and domains have no default.
        _ if column.type_oid != of.oid => return None,
        Kind::Text(FromText::VariableDecimal) => return None,
        Kind::Text(FromText::Enum) => literal
            .as_deref()
            .filter(|_| expression.starts_with('\''))?,
        Kind::Text(_) | Kind::Binary(_) => {
            let zero = zero_text(of.oid)?;
            match (is_generated(expression), of.oid, expression) {
                (true, ..) => zero,
                (false, oid::BOOL, "true") => "t",
                (false, oid::BOOL, _) => "f",
                (false, ..) => literal.as_deref().unwrap_or(expression),
            }
        }
    };
    let context = Context {
        types,
        of,
        is_key: true,
    };
    let mut json = Output::default();
    // An expression such as `(1 + 2)` is not a value of the type, and gives no default.
    let written = Values::default().write(context, Input::Text(text.as_bytes()), &mut json);
    written.is_ok().then(|| json.into_text())
}

/// Returns the text that stands for a generated default, if the type can have a default at all.
const fn zero_text(oid: u32) -> Option<&'static str> {
    Some(match oid {
        oid::BOOL => "f",
        oid::INT8
        | oid::INT2
        | oid::INT4
        | oid::FLOAT4
        | oid::FLOAT8
        | oid::BIT
        | oid::VARBIT
        | oid::NUMERIC => "0",
        oid::TEXT | oid::XML | oid::BPCHAR | oid::VARCHAR => "",
        oid::JSON | oid::JSONB => "{}",
        oid::DATE => "1970-01-01",
        oid::TIME | oid::INTERVAL => "00:00:00",
        oid::TIMESTAMP | oid::TIMESTAMPTZ => "1970-01-01 00:00:00",
        oid::UUID => "00000000-0000-0000-0000-000000000000",
        _ => return None,
    })
}

/// Returns whether the expression reads the clock or begins with a function call.
fn is_generated(expression: &str) -> bool {
    let call = expression.strip_prefix('(').unwrap_or(expression);
    let is_name = |it: char| it.is_ascii_alphanumeric() || matches!(it, '_' | '.');
    let arguments = call.trim_start_matches(is_name);
    let mut keywords = CLOCK_KEYWORDS.iter();
    (arguments.len() < call.len() && arguments.starts_with('('))
        || keywords.any(|keyword| keyword.eq_ignore_ascii_case(expression))
}

fn first_literal(expression: &str) -> Option<String> {
    let mut rest = expression.split_once('\'')?.1;
    let mut literal = String::new();
    loop {
        let (part, after) = rest.split_once('\'')?;
        literal.push_str(part);
        let Some(after) = after.strip_prefix('\'') else {
            return Some(literal);
        };
        literal.push('\'');
        rest = after;
    }
}
