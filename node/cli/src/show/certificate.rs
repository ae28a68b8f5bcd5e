//! Output views of certificates.

use std::path::PathBuf;

use serde::Serialize;

use crate::show::output::{self, Column, View};

/// A newly created certificate and its files.
#[derive(Serialize)]
pub(crate) struct CreatedCertificateView {
    pub(crate) name: String,
    pub(crate) cert: PathBuf,
    pub(crate) key: PathBuf,
    pub(crate) ca: PathBuf,
    pub(crate) hosts: Vec<String>,
    pub(crate) expires: String,
}

impl View for CreatedCertificateView {
    const COLUMNS: &'static [Column] = &[
        ("NAME", false),
        ("CERT", false),
        ("KEY", false),
        ("CA", false),
        ("HOSTS", false),
        ("EXPIRES", false),
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.cert.display().to_string(),
            self.key.display().to_string(),
            self.ca.display().to_string(),
            output::joined(&self.hosts),
            self.expires.clone(),
        ]
    }
}

#[derive(Serialize)]
pub(crate) struct CertificateView {
    pub(crate) name: String,
    pub(crate) file: PathBuf,
    /// One of `authority`, `node` and `client`.
    pub(crate) role: &'static str,
    pub(crate) hosts: Vec<String>,
    pub(crate) expires: String,
    pub(crate) days_left: i64,
    /// The certificate expires soon and must be renewed.
    pub(crate) ends_soon: bool,
}

impl View for CertificateView {
    const COLUMNS: &'static [Column] = &[
        ("NAME", false),
        ("ROLE", false),
        ("HOSTS", false),
        ("EXPIRES", false),
        ("DAYS", true),
        ("FILE", false),
    ];
    fn cells(&self) -> Vec<String> {
        vec![
            self.name.clone(),
            self.role.to_owned(),
            output::joined(&self.hosts),
            self.expires.clone(),
            self.days_left.to_string(),
            self.file.display().to_string(),
        ]
    }
}
