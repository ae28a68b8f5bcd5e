//! What is asked of a TLS connection: versions, trust, our own certificate.

use std::{fmt::Display, fs, path::Path, sync::Arc};

use rustls::{
    ClientConfig, SupportedProtocolVersion,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, CertificateRevocationListDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
    version::{TLS12, TLS13},
};

use super::{
    identity,
    verifier::{Trust, Verifier},
};
use crate::postgres::config::{SslMode, TlsOptions, TlsVersion};

/// How PostgreSQL calls its protocol where TLS begins without a request.
const ALPN: &[u8] = b"postgresql";

/// Puts everything together; reads the files that the address names.
pub(super) fn client_config(options: &TlsOptions) -> Result<ClientConfig, String> {
    let provider = Arc::new(ring::default_provider());
    let verifier = verifier(options, &provider)?;
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(&versions(options))
        .map_err(|error| error.to_string())?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match (&options.certificate, &options.key) {
        (Some(certificate), Some(key)) if !options.hides_certificate => {
            let chain = certificates(certificate)?;
            let key_der = identity::read_key(key, options.key_password.as_ref())?;
            let signer = provider.key_provider.load_private_key(key_der);
            let signer = signer.map_err(|error| format!("{}: {error}", key.display()))?;
            // Not by the shorter way, which looks whether both fit and cannot read version 1.
            let identity = SingleCertAndKey::from(CertifiedKey::new(chain, signer));
            builder.with_client_cert_resolver(Arc::new(identity))
        }
        _ => builder.with_no_client_auth(),
    };
    config.enable_sni = !options.hides_name;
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
    let checks_name = options.mode == SslMode::VerifyFull;
    let checks_authority = checks_name || options.mode == SslMode::VerifyCa;
    if !checks_authority && options.root_cert.is_none() {
        return Ok(Verifier::of_any_certificate(provider));
    }
    let trust = Trust {
        roots: roots(options)?,
        revoked: revoked(options)?,
        checks_name,
    };
    Verifier::trusting(trust, provider)
}

fn roots(options: &TlsOptions) -> Result<Vec<CertificateDer<'static>>, String> {
    let roots = match &options.root_cert {
        Some(file) if !options.trusts_system() => certificates(file)?,
        _ => rustls_native_certs::load_native_certs().certs,
    };
    if roots.is_empty() {
        return Err("no root certificate to trust; set sslrootcert".to_owned());
    }
    Ok(roots)
}

fn certificates(file: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let unreadable = |error: &dyn Display| format!("{}: {error}", file.display());
    let certificates = CertificateDer::pem_file_iter(file).map_err(|error| unreadable(&error))?;
    let certificates = certificates.collect::<Result<Vec<_>, _>>();
    let certificates = certificates.map_err(|error| unreadable(&error))?;
    if certificates.is_empty() {
        return Err(unreadable(&"no certificate in it"));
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
