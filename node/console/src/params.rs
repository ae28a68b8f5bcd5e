//! The parameters of a query string or a form.

use std::collections::BTreeMap;

use crate::error::Error;

/// Maximum size of a query string or a form.
pub(crate) const BYTES_MAX: usize = 16 * 1024;

#[derive(Clone, Debug, Default)]
pub(crate) struct Params(BTreeMap<String, String>);

impl Params {
    pub(crate) fn parse(encoded: &[u8]) -> Result<Self, Error> {
        if encoded.len() > BYTES_MAX {
            return Err(too_long());
        }
        Ok(Self(form_urlencoded::parse(encoded).into_owned().collect()))
    }

    pub(crate) async fn from_form(body: axum::body::Body) -> Result<Self, Error> {
        let bytes = axum::body::to_bytes(body, BYTES_MAX);
        // A client that stops in the middle of a form must not keep its connection.
        let bytes = tokio::time::timeout(std::time::Duration::from_secs(10), bytes).await;
        let bytes = bytes.map_err(|_| Error::bad_request("the form did not arrive within 10 s"))?;
        Self::parse(&bytes.map_err(|_| too_long())?)
    }

    /// Returns an empty string for a parameter that is missing.
    pub(crate) fn get(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }
}

fn too_long() -> Error {
    Error::bad_request(format!("the parameters are longer than {BYTES_MAX} bytes"))
}
