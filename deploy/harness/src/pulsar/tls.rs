//! Self-signed certificates for a TLS cluster. All brokers share one server certificate, which
//! clients trust directly. The superuser has a client certificate, which the brokers trust
//! directly.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use rcgen::{CertificateParams, DnType, KeyPair};

use super::token::SUPERUSER;

/// Generates the certificates for one test run, and returns the settings that refer to them.
pub(crate) fn generate_certificates(folder: &Path) -> Result<String> {
    let names = ["127.0.0.1", "localhost"].map(str::to_owned);
    let made = rcgen::generate_simple_self_signed(names).context("generate a certificate")?;
    let (certificate, key) = (certificate_in(folder), folder.join("broker.key"));
    fs::write(&certificate, made.cert.pem()).context("write a certificate")?;
    fs::write(&key, made.signing_key.serialize_pem()).context("write a key")?;
    let client = client_in(folder);
    make_client(&client).context("generate a client certificate")?;
    let (certificate, key, client) = (certificate.display(), key.display(), client.0.display());
    Ok(format!(
        "tlsCertificateFilePath={certificate}\ntlsKeyFilePath={key}\ntlsTrustCertsFilePath={client}\n"
    ))
}

fn make_client((certificate, key): &(PathBuf, PathBuf)) -> Result<()> {
    let pair = KeyPair::generate()?;
    let mut about = CertificateParams::new(Vec::new())?;
    about.distinguished_name.push(DnType::CommonName, SUPERUSER);
    fs::write(certificate, about.self_signed(&pair)?.pem())?;
    fs::write(key, pair.serialize_pem())?;
    Ok(())
}

/// Returns the paths of the superuser's certificate and key.
pub(crate) fn client_in(folder: &Path) -> (PathBuf, PathBuf) {
    (folder.join("client.pem"), folder.join("client.key"))
}

pub(crate) fn certificate_in(folder: &Path) -> PathBuf {
    folder.join("broker.pem")
}
