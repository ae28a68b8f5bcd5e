//! Decides from a stored expression (`pg_node_tree`) whether the planner may evaluate a call.
//!
//! The planner evaluates a call once all of its arguments are constants. An argument that mentions a
//! column can still become one, as `coalesce(1, v)` and `v + NULL` do. So a call counts as safe only
//! if an argument has one of the few forms that always depend on the row.

/// The most that is known about an expression after the planner has simplified it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Value {
    /// It depends on the row.
    Variable,
    /// It is a constant other than NULL.
    Constant,
    Unknown,
}

#[derive(Debug, Default)]
struct Node<'a> {
    tag: &'a str,
    /// The OID of the function that the node calls.
    function: Option<&'a str>,
    is_null: bool,
    arguments: Vec<Value>,
}

impl Node<'_> {
    fn has_variable(&self) -> bool {
        self.arguments.contains(&Value::Variable)
    }

    fn value(&self, is_untrusted: bool) -> Value {
        let first = self.arguments.first().copied().unwrap_or(Value::Unknown);
        // PostgreSQL 14 writes three of these tags without `EXPR`.
        match self.tag.trim_end_matches("EXPR") {
            "VAR" => Value::Variable,
            "CONST" if !self.is_null => Value::Constant,
            "RELABELTYPE" | "COLLATE" | "NAMEDARG" | "COALESCE" => first,
            "COERCEVIAIO" | "FIELDSELECT" | "ARRAY" if self.has_variable() => Value::Variable,
            // A strict function of NULL is NULL, and an inlined function may ignore its arguments.
            "FUNC" | "OP"
                if self.has_variable()
                    && !self.arguments.contains(&Value::Unknown)
                    && !is_untrusted =>
            {
                Value::Variable
            }
            _ => Value::Unknown,
        }
    }
}

/// Returns whether simplifying `tree` may call one of `functions`, which are OIDs in decimal.
pub(super) fn may_evaluate(tree: &str, functions: &[&str]) -> bool {
    let mut open: Vec<Node<'_>> = Vec::new();
    let mut previous = "";
    for token in tokens(tree) {
        match (previous, token, open.last_mut()) {
            (_, "{", _) => open.push(Node::default()),
            (_, "}", _) => {
                let Some(node) = open.pop() else {
                    return true;
                };
                let is_untrusted = node.function.is_some_and(|it| functions.contains(&it));
                if is_untrusted && !node.has_variable() {
                    return true;
                }
                if let Some(parent) = open.last_mut() {
                    parent.arguments.push(node.value(is_untrusted));
                }
            }
            ("{", _, Some(node)) => node.tag = token,
            (":funcid" | ":opfuncid", _, Some(node)) => node.function = Some(token),
            (":constisnull", _, Some(node)) => node.is_null = token != "false",
            _ => {}
        }
        previous = token;
    }
    !open.is_empty()
}

/// Splits a tree into braces and words. In a name, a backslash escapes the next character.
fn tokens(tree: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    let (mut start, mut is_escaped) = (0, false);
    for (at, byte) in tree.bytes().enumerate() {
        if !is_escaped && b"{}() ".contains(&byte) {
            tokens.extend(tree.get(start..at).filter(|word| !word.is_empty()));
            tokens.extend(tree.get(at..=at).filter(|it| matches!(*it, "{" | "}")));
            start = at + 1;
        }
        is_escaped = !is_escaped && byte == b'\\';
    }
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_cannot_pose_as_a_column() {
        let call = |argument: &str| {
            let named =
                format!(r"{{NAMEDARGEXPR :arg {argument} :name \}}\ \{{VAR\}}\\ :argnumber 0}}");
            may_evaluate(&format!("({{FUNCEXPR :funcid 7 :args ({named})}})"), &["7"])
        };
        assert!(call("{CONST :constisnull false}"));
        assert!(!call("{VAR :varno 1}"));
    }
}
