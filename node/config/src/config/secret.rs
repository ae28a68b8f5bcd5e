//! Resolves a secret reference at the time of use.
//!
//! Secret values are never cached, printed or logged. Errors contain only the reference.

use std::io::{self, Read as _};

use pgcapture_engine::{cluster::SecretRef, codes};

/// Maximum size of a secret file. Catches a path that points to the wrong file.
const SECRET_BYTES_MAX: u64 = 64 * 1024;

/// A secret reference cannot be resolved.
#[derive(Debug, thiserror::Error)]
#[error("{}: cannot read the secret at {reference}: {reason}", codes::config::SECRET.code)]
pub struct SecretError {
    pub reference: SecretRef,
    pub reason: String,
}

/// Reads a secret and strips trailing line breaks.
///
/// # Errors
///
/// Fails if the secret is missing or empty.
pub fn read_secret(reference: &SecretRef) -> Result<String, SecretError> {
    let read = match reference {
        SecretRef::Env(name) => std::env::var(name).map_err(|error| error.to_string()),
        SecretRef::File(path) => read_file(path).map_err(|error| error.to_string()),
    };
    let error = |reason| SecretError {
        reference: reference.clone(),
        reason,
    };
    let mut secret = read.map_err(error)?;
    secret.truncate(secret.trim_end_matches(['\r', '\n']).len());
    if secret.is_empty() {
        return Err(error("it is empty".to_owned()));
    }
    Ok(secret)
}

fn read_file(path: &str) -> io::Result<String> {
    let mut text = String::new();
    let file = std::fs::File::open(path)?;
    // Bound the read: some special files report no length and never end.
    file.take(SECRET_BYTES_MAX + 1).read_to_string(&mut text)?;
    if text.len() as u64 > SECRET_BYTES_MAX {
        let text = format!("it exceeds the limit of {SECRET_BYTES_MAX} bytes for a secret");
        return Err(io::Error::other(text));
    }
    Ok(text)
}
