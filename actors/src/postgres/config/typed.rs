//! Completes a connection string that a user typed with the parameters that it omits.
//!
//! libpq fills in missing parameters from the user's service file, environment variables and other
//! files. Here both the CLI and the node connect. The CLI therefore fills them in, and sends the
//! node a self-contained connection string. The typed text is preserved.

use super::{
    ConfigError,
    address::{Address, split_login, split_scheme},
    write::encode,
};

/// A connection string that may be incomplete.
#[derive(Debug, Default)]
pub struct TypedAddress {
    text: String,
    /// The typed parameters, followed by the added ones.
    parameters: Vec<(String, String)>,
    typed_count: usize,
}

impl TypedAddress {
    /// Parses the typed text. Empty text has no parameters.
    pub fn read(text: &str) -> Result<Self, ConfigError> {
        let text = text.trim();
        if text.is_empty() {
            return Ok(Self::default());
        }
        let parameters = Address::read(text)?.parameters;
        Ok(Self {
            text: text.to_owned(),
            typed_count: parameters.len(),
            parameters,
        })
    }

    /// Returns a parameter's value, or `None` if it is unset or empty.
    #[must_use]
    pub fn value(&self, name: &str) -> Option<&str> {
        let mut output = self.parameters.iter().rev();
        let (_, value) = output.find(|(output, _)| output == name)?;
        Some(value.as_str()).filter(|value| !value.is_empty())
    }

    /// Adds a parameter unless it is already set.
    pub fn add(&mut self, name: &str, value: &str) {
        if self.value(name).is_none() && !value.is_empty() {
            self.parameters.push((name.to_owned(), value.to_owned()));
        }
    }

    /// Returns the complete connection string. `service` is omitted, because the service's
    /// parameters have been added.
    #[must_use]
    pub fn finish(&self) -> String {
        let added = self.parameters.get(self.typed_count..).unwrap_or_default();
        if added.is_empty() && self.value("service").is_none() {
            return self.text.clone();
        }
        match split_scheme(&self.text) {
            Some((scheme, rest)) => finish_url(scheme, rest, added),
            None => {
                let explicit = self.parameters.iter().filter(|(name, _)| name != "service");
                let pairs = explicit.map(|(name, value)| {
                    let value = value.replace('\\', "\\\\").replace('\'', "\\'");
                    format!("{name}='{value}'")
                });
                pairs.collect::<Vec<_>>().join(" ")
            }
        }
    }
}

fn finish_url(scheme: &str, rest: &str, added: &[(String, String)]) -> String {
    // The text has already been parsed, so this cannot fail.
    let (login, rest) = split_login(rest).unwrap_or((None, rest));
    let login = login.map(|login| format!("{login}@")).unwrap_or_default();
    let (before_query, query) = rest.split_once('?').unwrap_or((rest, ""));
    let retained = query.split('&').filter(|pair| {
        let name = pair.split('=').next().unwrap_or_default();
        !name.is_empty() && name != "service"
    });
    let added = added.iter().filter(|(name, _)| name != "service");
    let added = added.map(|(name, value)| format!("{name}={}", encode(value)));
    let query: Vec<_> = retained.map(str::to_owned).chain(added).collect();
    let separator = if query.is_empty() { "" } else { "?" };
    format!(
        "{scheme}{login}{before_query}{separator}{}",
        query.join("&")
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::Config;

    #[test]
    fn typed_parameters_are_kept_and_take_precedence() {
        for (typed, expected) in [
            (
                "postgres://u@h/d?sslmode=prefer",
                "postgres://u@h/d?sslmode=prefer&port=5433",
            ),
            ("postgres://u@h:1/d", "postgres://u@h:1/d"),
            (
                "postgres://u:p/w@h?service=x",
                "postgres://u:p/w@h?port=5433",
            ),
            ("host=h user=u service=x", "host='h' user='u' port='5433'"),
            ("", "port='5433' user='o\\'neil'"),
        ] {
            let mut address = TypedAddress::read(typed).unwrap();
            address.add("port", "5433");
            address.add("user", "o'neil");
            let finished = address.finish();
            assert_eq!(finished, expected);
            assert!(Config::parse(&finished).is_ok(), "{finished}");
        }
    }
}
