//! Builds the TLS client configuration: protocol versions, trusted roots, and the client
//! certificate and key.

use std::{fmt::Display, fs, os::unix::fs::MetadataExt as _, path::Path, sync::Arc};

use pkcs8::EncryptedPrivateKeyInfoRef;
use rustls::{
    ClientConfig, SupportedProtocolVersion,
    crypto::CryptoProvider,
    pki_types::{
        CertificateDer, CertificateRevocationListDer, PrivateKeyDer, PrivatePkcs8KeyDer,
        pem::PemObject,
    },
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};

use super::verifier::{Trust, Verifier};
use crate::postgres::{
    config::{SslMode, TlsOptions, TlsVersion},
    secret::Secret,
};

/// PostgreSQL's ALPN protocol name, for direct TLS negotiation.
const ALPN: &[u8] = b"postgresql";

/// A key owned by root may be group-readable. PostgreSQL has the same rule for its own key.
const GROUP_READ_PERMISSION: u32 = 0o040;
/// Permission bits for group and others.
const GROUP_OTHER_PERMISSIONS: u32 = 0o077;
const ENCRYPTED: &str = "-----BEGIN ENCRYPTED PRIVATE KEY-----";

/// Builds the configuration, reading the files that the connection string names.
pub(super) fn client_config(options: &TlsOptions) -> Result<ClientConfig, String> {
    let provider = Arc::new(crate::crypto::provider());
    let verifier = verifier(options, &provider)?;
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions(options))
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match (&options.certificate, &options.key) {
        (Some(certificate), Some(key)) if !options.disables_client_cert => {
            let chain = certificates(certificate)?;
            let key_der = read_key(key, options.key_password.as_ref())?;
            let signer = provider.key_provider.load_private_key(key_der);
            let signer = signer.map_err(|error| format!("{}: {error}", key.display()))?;
            // Avoid `with_client_auth_cert`: it checks that the key matches the certificate, and
            // cannot parse X.509 version 1.
            let identity = SingleCertAndKey::from(CertifiedKey::new(chain, signer));
            builder.with_client_cert_resolver(Arc::new(identity))
        }
        _ => builder.with_no_client_auth(),
    };
    config.enable_sni = !options.disables_sni;
    if options.is_direct {
        config.alpn_protocols.push(ALPN.to_vec());
    }
    Ok(config)
}

fn versions(options: &TlsOptions) -> Vec<&'static SupportedProtocolVersion> {
    match (options.version_min, options.version_max) {
        (TlsVersion::V13, _) => vec![&TLS13],
        (TlsVersion::V12, Some(TlsVersion::V12)) => vec![&TLS12],
        (TlsVersion::V12, _) => vec![&TLS13, &TLS12],
    }
}

fn verifier(options: &TlsOptions, provider: &Arc<CryptoProvider>) -> Result<Verifier, String> {
    let checks_authority = matches!(options.mode, SslMode::VerifyCa | SslMode::VerifyFull);
    if !checks_authority && options.root_cert.is_none() {
        return Ok(Verifier::accept_any(provider));
    }
    let trust = Trust {
        roots: roots(options)?,
        revoked: revoked(options)?,
        checks_name: checks_name(options),
    };
    Verifier::trusting(trust, provider)
}

/// Returns the file with the trusted roots, or `None` for the system's roots.
fn root_file(options: &TlsOptions) -> Option<&Path> {
    options
        .root_cert
        .as_deref()
        .filter(|_| !options.trusts_system())
}

/// Anyone can get a certificate from a public CA, so the system's roots need a host name check.
fn checks_name(options: &TlsOptions) -> bool {
    options.mode == SslMode::VerifyFull || root_file(options).is_none()
}

fn roots(options: &TlsOptions) -> Result<Vec<CertificateDer<'static>>, String> {
    let roots = match root_file(options) {
        Some(file) => certificates(file)?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    if roots.is_empty() {
        return Err("no trusted root certificate found; set sslrootcert".to_owned());
    }
    Ok(roots)
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let unreadable = |error: &dyn Display| format!("{}: {error}", file.display());
    let certificates = CertificateDer::pem_file_iter(file).map_err(|error| unreadable(&error))?;
    let certificates = certificates.collect::<Result<Vec<_>, _>>();
    let certificates = certificates.map_err(|error| unreadable(&error))?;
    if certificates.is_empty() {
        return Err(unreadable(&"the file contains no certificate"));
    }
    Ok(certificates)
}

fn revoked(options: &TlsOptions) -> Result<Vec<CertificateRevocationListDer<'static>>, String> {
    let mut files: Vec<_> = options.crl.clone().into_iter().collect();
    if let Some(directory) = &options.crl_dir {
        let unreadable = |error: std::io::Error| format!("{}: {error}", directory.display());
        for entry in fs::read_dir(directory).map_err(unreadable)? {
            files.push(entry.map_err(unreadable)?.path());
        }
    }
    let mut lists = Vec::new();
    for file in files {
        let unreadable = |error: &dyn Display| format!("{}: {error}", file.display());
        let found = CertificateRevocationListDer::pem_file_iter(&file);
        for list in found.map_err(|error| unreadable(&error))? {
            lists.push(list.map_err(|error| unreadable(&error))?);
        }
    }
    Ok(lists)
}

/// Reads a private key. Like libpq, rejects a key file that other users can read.
fn read_key(file: &Path, password: Option<&Secret>) -> Result<PrivateKeyDer<'static>, String> {
    let rejected = |why: String| format!("{}: {why}", file.display());
    let metadata = fs::metadata(file).map_err(|error| rejected(error.to_string()))?;
    let allowed = if metadata.uid() == 0 {
        GROUP_READ_PERMISSION
    } else {
        0
    };
    if metadata.mode() & GROUP_OTHER_PERMISSIONS & !allowed != 0 {
        return Err(rejected(
            "other users can access this key; run chmod 600".to_owned(),
        ));
    }
    let bytes = crate::settings_file::read(file).map_err(|error| rejected(error.to_string()))?;
    let text = String::from_utf8_lossy(&bytes);
    if text.contains("Proc-Type: 4,ENCRYPTED") {
        let why = "the key is encrypted in a legacy format; convert it: openssl pkcs8 -topk8 -in KEY -out NEW";
        return Err(rejected(why.to_owned()));
    }
    if let Some(at) = text.find(ENCRYPTED) {
        let pem = text.get(at..).unwrap_or_default();
        return decrypt_key(pem, password).map_err(rejected);
    }
    let key = if text.contains("-----BEGIN") {
        PrivateKeyDer::from_pem_slice(&bytes).map_err(|error| error.to_string())
    } else {
        PrivateKeyDer::try_from(bytes).map_err(str::to_owned)
    };
    key.map_err(rejected)
}

fn decrypt_key(pem: &str, password: Option<&Secret>) -> Result<PrivateKeyDer<'static>, String> {
    let Some(password) = password else {
        return Err("the key is encrypted; set sslpassword".to_owned());
    };
    let (_, document) =
        pkcs8::SecretDocument::from_pem(pem).map_err(|error| format!("invalid key: {error}"))?;
    let key = EncryptedPrivateKeyInfoRef::try_from(document.as_bytes());
    let key = key.map_err(|error| format!("invalid encrypted key: {error}"))?;
    let opened = key.decrypt(password.expose());
    let opened = opened.map_err(|_| "sslpassword does not decrypt the key".to_owned())?;
    let opened = PrivatePkcs8KeyDer::from(opened.as_bytes().to_vec());
    Ok(PrivateKeyDer::Pkcs8(opened))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::postgres::config::Config;

    fn config(query: &str) -> Config {
        Config::parse(&format!("postgres://u@h/d?{query}")).unwrap()
    }

    #[test]
    fn the_system_roots_are_never_trusted_without_a_host_name_check() {
        for (query, expected) in [
            ("sslmode=require&sslrootcert=system", true),
            ("sslmode=verify-ca&sslrootcert=system", true),
            ("sslmode=verify-ca", true),
            ("sslmode=require&sslrootcert=/etc/ca.pem", false),
            ("sslmode=verify-ca&sslrootcert=/etc/ca.pem", false),
            ("sslmode=verify-full&sslrootcert=/etc/ca.pem", true),
        ] {
            assert_eq!(checks_name(&config(query).tls), expected, "{query}");
        }
    }

    #[test]
    fn pg_dump_gets_the_only_mode_that_libpq_allows_with_the_system_roots() {
        let url = config("sslmode=require&sslrootcert=system").redacted();
        assert!(url.contains("sslmode=verify-full"), "{url}");
    }
}
