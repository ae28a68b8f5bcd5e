//! Tables of certificates.

use pgcapture_api::certificate::{CertificateView, CreatedCertificateView};

use crate::show::output::{self, Column, View};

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
