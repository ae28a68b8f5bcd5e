//! Views of certificates.

use std::path::PathBuf;

use serde::Serialize;

/// A newly created certificate and its files.
#[derive(Serialize)]
pub struct CreatedCertificateView {
    pub name: String,
    pub cert: PathBuf,
    pub key: PathBuf,
    pub ca: PathBuf,
    pub hosts: Vec<String>,
    pub expires: String,
}

#[derive(Serialize)]
pub struct CertificateView {
    pub name: String,
    pub file: PathBuf,
    /// One of `authority`, `node` and `client`.
    pub role: &'static str,
    pub hosts: Vec<String>,
    pub expires: String,
    pub days_left: i64,
    /// The certificate expires soon and must be renewed.
    pub ends_soon: bool,
}
