//! A TLS probe that checks whether a node accepts the CLI's client certificate.
//!
//! A node rejects a certificate after the client's part of the handshake is complete, so over
//! HTTP/2 the connection just breaks with no visible reason. The probe opens a separate connection
//! and waits for the node's first message, which may be the rejection. Only a definite TLS error is
//! reported. Any other failure is left to the real connection.

use std::{
    fmt, io,
    net::{TcpStream, ToSocketAddrs as _},
    sync::Arc,
    time::Duration,
};

use rustls::{
    ClientConfig, ClientConnection, ProtocolVersion, RootCertStore,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject as _},
};

/// If the node sends nothing within this time, it has not rejected the certificate.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The trusted CA and the client certificate, in PEM format.
#[derive(Clone)]
pub(super) struct ClientTls {
    pub(super) ca: Vec<u8>,
    /// The client certificate and its key.
    pub(super) identity: Option<(Vec<u8>, Vec<u8>)>,
}

/// Omits the fields, because the key is a secret.
impl fmt::Debug for ClientTls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Shown").finish_non_exhaustive()
    }
}

/// Returns the TLS error if either side does not trust the other. Returns `None` if they do, or if
/// the probe is inconclusive. Blocking.
pub(super) fn trust_error(host: &str, port: u16, client_tls: &ClientTls) -> Option<rustls::Error> {
    let config = config(client_tls)?;
    let name = ServerName::try_from(host.to_owned()).ok()?;
    let mut tls = ClientConnection::new(Arc::new(config), name).ok()?;
    let error = wait(host, port, &mut tls).err()?;
    error.into_inner()?.downcast().ok().map(|error| *error)
}

/// Completes the handshake and waits for the node's first message. A rustls error is wrapped in the
/// returned I/O error.
fn wait(host: &str, port: u16, tls: &mut ClientConnection) -> io::Result<()> {
    let address = (host, port).to_socket_addrs()?.next();
    let address = address.ok_or(io::ErrorKind::NotFound)?;
    let mut socket = TcpStream::connect_timeout(&address, PROBE_TIMEOUT)?;
    socket.set_read_timeout(Some(PROBE_TIMEOUT))?;
    socket.set_write_timeout(Some(PROBE_TIMEOUT))?;
    while tls.is_handshaking() {
        tls.complete_io(&mut socket)?;
    }
    while tls.wants_write() {
        tls.write_tls(&mut socket)?;
    }
    // Before TLS 1.3, a completed handshake already means that the node accepted the certificate.
    if tls.protocol_version() == Some(ProtocolVersion::TLSv1_3) {
        tls.read_tls(&mut socket)?;
        tls.process_new_packets().map_err(io::Error::other)?;
    }
    Ok(())
}

fn config(client_tls: &ClientTls) -> Option<ClientConfig> {
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(&client_tls.ca) {
        roots.add(root.ok()?).ok()?;
    }
    let builder = ClientConfig::builder_with_provider(pgcapture_actors::crypto::provider().into());
    let builder = builder.with_safe_default_protocol_versions().ok()?;
    let builder = builder.with_root_certificates(roots);
    let mut config = match &client_tls.identity {
        None => builder.with_no_client_auth(),
        Some((cert, key)) => {
            let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(cert).collect();
            let key = PrivateKeyDer::from_pem_slice(key).ok()?;
            builder.with_client_auth_cert(chain.ok()?, key).ok()?
        }
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Some(config)
}
