//! Tests of authentication and authorization with tokens, certificates and the roles file.

use std::{fs, path::Path};

use pgcapture_actors::clock;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use rustls::pki_types::CertificateDer;
use tempfile::TempDir;
use tonic::Code;

use super::*;

const JOIN: &str = "/pgcapture.peer.v1.Raft/Join";
const CAPTURE: &str = "/pgcapture.DBLogGateway/Capture";
const REMOVE: &str = "/pgcapture.admin.v1.Admin/RemoveSource";
const PROBE: &str = "/grpc.health.v1.Health/Check";

/// A test CA and the credential files of a node.
struct Fixture {
    folder: TempDir,
    issuer: Issuer<'static, KeyPair>,
}

impl Fixture {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(Vec::new()).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let cert = params.self_signed(&key).unwrap();
        fs::write(folder.path().join("ca"), cert.pem()).unwrap();
        let harness = Self {
            folder,
            issuer: Issuer::new(params, key),
        };
        let key = KeyPair::generate().unwrap();
        let own = params_of("n1", ExtendedKeyUsagePurpose::ServerAuth, 4000);
        let own = own.signed_by(&key, &harness.issuer).unwrap();
        harness.write("cert", &own.pem());
        harness.write("key", &key.serialize_pem());
        harness.write("token", "secret\n");
        harness
    }

    fn path(&self, name: &str) -> String {
        self.folder.path().join(name).display().to_string()
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(Path::new(&self.path(name)), text).unwrap();
    }

    fn pair(&self) -> String {
        format!(
            "[tls]\ncert = \"{}\"\nkey = \"{}\"\n",
            self.path("cert"),
            self.path("key")
        )
    }

    fn authority(&self) -> String {
        format!("client_ca = \"{}\"\n", self.path("ca"))
    }

    fn token(&self) -> String {
        format!("[auth]\ntoken = \"file:{}\"\n", self.path("token"))
    }

    fn guard(&self, config: &str) -> Guard {
        let config = Config::from_text("x", config).unwrap();
        Guard::read(&config, Tls::read(&config).unwrap()).unwrap()
    }

    fn caller(&self, name: &str, purpose: ExtendedKeyUsagePurpose, last_year: i32) -> Caller {
        let key = KeyPair::generate().unwrap();
        let params = params_of(name, purpose, last_year);
        let cert = params.signed_by(&key, &self.issuer).unwrap();
        let chain: Vec<CertificateDer<'static>> = vec![cert.der().clone()];
        Caller {
            chain: chain.into(),
            transport: Transport::Tls,
        }
    }

    fn node(&self, name: &str) -> Caller {
        self.caller(name, ExtendedKeyUsagePurpose::ServerAuth, 4000)
    }

    fn client(&self, name: &str) -> Caller {
        self.caller(name, ExtendedKeyUsagePurpose::ClientAuth, 4000)
    }
}

fn params_of(name: &str, purpose: ExtendedKeyUsagePurpose, last_year: i32) -> CertificateParams {
    let mut params = CertificateParams::new(vec![name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.extended_key_usages = vec![purpose];
    params.not_before = rcgen::date_time_ymd(2000, 1, 1);
    params.not_after = rcgen::date_time_ymd(last_year, 1, 1);
    params
}

fn anonymous(transport: Transport) -> Caller {
    Caller {
        transport,
        ..Caller::default()
    }
}

/// Returns the status code of a rejected call, or `None` if the call is admitted.
fn rejection(guard: &Guard, path: &str, caller: &Caller, token: Option<&str>) -> Option<Code> {
    let header = token.map(|token| HeaderValue::from_str(token).unwrap());
    let admitted = guard.admit(path, caller, header.as_ref());
    admitted.err().map(|status| status.code())
}

#[test]
fn only_the_right_token_passes() {
    let harness = Fixture::new();
    let guard = harness.guard(&harness.token());
    let plain = anonymous(Transport::Plain);
    let of = |path: &str, token: Option<&str>| rejection(&guard, path, &plain, token);
    assert_eq!(of(CAPTURE, Some("Bearer secret")), None);
    for bad in [
        None,
        Some(""),
        Some("secret"),
        Some("Bearer "),
        Some("Bearer secre"),
    ] {
        assert_eq!(of(CAPTURE, bad), Some(Code::Unauthenticated), "{bad:?}");
        assert_eq!(of(PROBE, bad), None, "probes have no token");
    }
    assert_eq!(rejection(&Guard::default(), REMOVE, &plain, None), None);
    assert!(!format!("{guard:?}").contains("secret"));
}

#[test]
fn a_token_does_not_grant_the_node_role_under_tls() {
    let harness = Fixture::new();
    let token = Some("Bearer secret");
    // Without TLS, the token is the only credential. Membership in `[node] peers` then decides
    // whether a node may join.
    let plain = harness.guard(&harness.token());
    let header = HeaderValue::from_static("Bearer secret");
    let admitted = plain.admit(JOIN, &anonymous(Transport::Plain), Some(&header));
    assert!(!admitted.unwrap().is_node);
    // With TLS, only a certificate from the CA can identify a node.
    let alone = harness.guard(&(harness.pair() + &harness.token()));
    let denied = Some(Code::Unauthenticated);
    assert_eq!(
        rejection(&alone, JOIN, &anonymous(Transport::Tls), token),
        denied
    );
    assert_eq!(
        rejection(&alone, REMOVE, &anonymous(Transport::Tls), token),
        None
    );
}

#[test]
fn without_a_roles_file_certificates_keep_their_default_access() {
    let harness = Fixture::new();
    let guard = harness.guard(&(harness.pair() + &harness.authority()));
    let (node, client) = (harness.node("n2"), harness.client("operator"));
    let denied = Some(Code::Unauthenticated);
    for _ in 0..2 {
        assert_eq!(rejection(&guard, JOIN, &node, None), None);
        assert_eq!(rejection(&guard, JOIN, &client, None), denied);
        assert_eq!(rejection(&guard, REMOVE, &client, None), None);
    }
    // An expired certificate or one from another CA is not a node certificate, even on repeated
    // attempts.
    let expired = harness.caller("n2", ExtendedKeyUsagePurpose::ServerAuth, 2001);
    let foreign = Fixture::new().node("n2");
    for caller in [&expired, &foreign, &anonymous(Transport::Tls)] {
        assert_eq!(rejection(&guard, JOIN, caller, None), denied);
        assert_eq!(rejection(&guard, JOIN, caller, None), denied);
    }
}

#[test]
fn with_a_roles_file_unlisted_clients_are_rejected() {
    let harness = Fixture::new();
    harness.write("search", "s3arch");
    harness.write(
        "roles",
        &format!(
            "[token.search]\nsecret = \"file:{}\"\nroles = [\"read\"]\nstreams = [\"shop\"]\n\
             [certificate.operator]\nroles = [\"operate\"]\n",
            harness.path("search")
        ),
    );
    let roles = format!("roles = \"{}\"\n", harness.path("roles"));
    let guard = harness.guard(&(harness.pair() + &harness.authority() + &harness.token() + &roles));
    let (operator, other) = (harness.client("operator"), harness.client("other"));
    let (unknown, denied) = (Some(Code::Unauthenticated), Some(Code::PermissionDenied));
    let search = Some("Bearer s3arch");
    for (path, caller, token, response) in [
        (REMOVE, &operator, None, None),
        (JOIN, &operator, None, denied),
        (CAPTURE, &other, None, unknown),
        (CAPTURE, &anonymous(Transport::Tls), search, None),
        // The shared token is no longer accepted.
        (CAPTURE, &other, Some("Bearer secret"), unknown),
        (CAPTURE, &other, search, None),
        (REMOVE, &other, search, denied),
        (JOIN, &other, search, denied),
        (JOIN, &harness.node("n2"), None, None),
        (PROBE, &other, None, None),
    ] {
        assert_eq!(
            rejection(&guard, path, caller, token),
            response,
            "{path} {token:?}"
        );
    }
    let header = HeaderValue::from_static("Bearer s3arch");
    let admitted = guard.admit(CAPTURE, &other, Some(&header)).unwrap();
    assert!(admitted.streams.allows_uri("shop/x") && !admitted.streams.allows_uri("bank"));
    assert!(guard.is_authenticated(&operator, None) && !guard.is_authenticated(&other, None));
}

#[test]
fn a_plaintext_client_of_a_tls_listener_gets_a_tls_error() {
    let harness = Fixture::new();
    let guard = harness.guard(&(harness.pair() + &harness.token()));
    let header = HeaderValue::from_static("Bearer secret");
    let status = guard.admit(CAPTURE, &anonymous(Transport::PlainAtTls), Some(&header));
    let status = status.unwrap_err();
    assert!(status.message().contains("PGC-C011"), "{status:?}");
    assert_eq!(
        rejection(&guard, PROBE, &anonymous(Transport::PlainAtTls), None),
        None
    );
    assert!(!guard.is_authenticated(&anonymous(Transport::PlainAtTls), Some(&header)));
    assert!(guard.is_authenticated(&anonymous(Transport::Tls), Some(&header)));
    // If no token is configured, no token authenticates a caller.
    let guard = harness.guard(&(harness.pair() + &harness.authority()));
    assert!(!guard.is_authenticated(&anonymous(Transport::Tls), Some(&header)));
}

#[test]
fn certificates_that_expire_soon_are_reported() {
    let harness = Fixture::new();
    let key = KeyPair::generate().unwrap();
    let mut own = params_of("n1", ExtendedKeyUsagePurpose::ServerAuth, 4000);
    let soon = clock::now().unix_micros() / 1_000_000 + 5 * 86_400;
    own.not_after = rcgen::date_time_ymd(1970, 1, 1) + std::time::Duration::from_secs(soon as u64);
    harness.write("cert", &own.signed_by(&key, &harness.issuer).unwrap().pem());
    harness.write("key", &key.serialize_pem());
    let guard = harness.guard(&(harness.pair() + &harness.authority()));
    let warnings = guard.warnings();
    assert_eq!(warnings.len(), 1, "{warnings:?}");
    assert!(warnings[0].contains("PGC-C014"), "{warnings:?}");
}
