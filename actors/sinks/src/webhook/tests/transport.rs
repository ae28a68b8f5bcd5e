//! Tests of TLS and of unusual responses, against a server in this process.

use std::{
    sync::{Arc, Mutex},
    time::Duration,
};

use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::{ServerConfig, pki_types::PrivateKeyDer};
use tokio::{
    io::{
        self, AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _,
    },
    net::TcpListener,
    task::JoinSet,
};
use tokio_rustls::TlsAcceptor;

use super::fixtures::{connector, failure, inserts, open, target, with_secret, write};

const OK: &str = "HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";

/// The response to every request: `head` once, and then `repeated` without end.
#[derive(Clone, Default)]
struct Reply {
    head: String,
    repeated: String,
}

/// The heads of the requests of each connection.
type Connections = Arc<Mutex<Vec<Vec<String>>>>;

struct Server {
    url: String,
    connections: Connections,
    _task: JoinSet<()>,
}

impl Server {
    async fn start(head: &str, repeated: &str, tls: Option<TlsAcceptor>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}/", listener.local_addr().unwrap());
        let reply = Reply {
            head: head.to_owned(),
            repeated: repeated.to_owned(),
        };
        let connections = Connections::default();
        let seen = Arc::clone(&connections);
        let mut task = JoinSet::new();
        task.spawn(async move {
            let mut sessions = JoinSet::new();
            loop {
                let (stream, _) = listener.accept().await.unwrap();
                let (tls, reply, seen) = (tls.clone(), reply.clone(), Arc::clone(&seen));
                sessions.spawn(async move {
                    match tls {
                        Some(tls) => serve(tls.accept(stream).await?, reply, seen).await,
                        None => serve(stream, reply, seen).await,
                    }
                });
            }
        });
        Self {
            url,
            connections,
            _task: task,
        }
    }

    fn requests(&self) -> Vec<String> {
        self.connections.lock().unwrap().concat()
    }
}

async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    reply: Reply,
    seen: Connections,
) -> io::Result<()> {
    let index = {
        let mut seen = seen.lock().unwrap();
        seen.push(Vec::new());
        seen.len() - 1
    };
    let mut stream = io::BufReader::new(stream);
    loop {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            if stream.read_line(&mut head).await? == 0 {
                return Ok(());
            }
        }
        let length = head
            .lines()
            .find_map(|it| it.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |it| it.parse().unwrap())];
        stream.read_exact(&mut body).await?;
        seen.lock().unwrap()[index].push(head);
        stream.write_all(reply.head.as_bytes()).await?;
        stream.flush().await?;
        while !reply.repeated.is_empty() {
            stream.write_all(reply.repeated.as_bytes()).await?;
        }
    }
}

/// Returns a new CA in PEM format, and an acceptor with its certificate for `host`.
fn private_ca(host: &str) -> (String, TlsAcceptor) {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "CA");
    let ca = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let params = CertificateParams::new([host.to_owned()]).unwrap();
    let chain = vec![params.signed_by(&key, &ca).unwrap().der().clone()];
    let provider = crate::http::tls_provider();
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::Pkcs8(key.serialize_der().into()));
    (ca.pem(), Arc::new(config.unwrap()).into())
}

#[tokio::test]
async fn tls_needs_a_trusted_certificate_for_the_host() {
    let (ca, tls) = private_ca("127.0.0.1");
    let (other_ca, other_tls) = private_ca("other.example");
    let server = Server::start(OK, "", Some(tls)).await;
    let misnamed = Server::start(OK, "", Some(other_tls)).await;
    let trusting = |server: &Server, ca| with_secret(target(&server.url, &[]), "tls_ca", ca);
    for target in [
        target(&server.url, &[]),
        trusting(&server, &other_ca),
        trusting(&misnamed, &other_ca),
    ] {
        let error = connector(&target).check(&[]).await.unwrap_err();
        assert!(error.message.contains("certificate"), "{error}");
        assert!(failure(write(&target, &inserts(1..2)).await).is_retryable());
    }
    assert!(server.requests().is_empty() && misnamed.requests().is_empty());

    let target = with_secret(trusting(&server, &ca), "authorization", "Bearer abc\n");
    assert!(connector(&target).check(&[]).await.unwrap().is_empty());
    write(&target, &inserts(1..2)).await.unwrap();
    let [check, post] = server.requests().try_into().unwrap();
    assert!(check.starts_with("HEAD / ") && !check.contains("webhook-"));
    assert!(post.starts_with("POST / "), "{post}");
    assert!(post.contains("authorization: Bearer abc\r\n"), "{post}");
    assert!(
        post.contains("content-type: application/json\r\n"),
        "{post}"
    );
}

#[tokio::test]
async fn a_redirect_is_not_followed() {
    let elsewhere = Server::start(OK, "", None).await;
    for status in [301, 302, 303, 307, 308] {
        let location = &elsewhere.url;
        let head =
            format!("HTTP/1.1 {status} X\r\nlocation: {location}\r\ncontent-length: 0\r\n\r\n");
        let server = Server::start(&head, "", None).await;
        let target = target(&server.url, &[]);
        assert!(connector(&target).check(&[]).await.unwrap()[0].contains("redirect"));
        let error = failure(write(&target, &inserts(1..2)).await);
        assert!(error.message.contains("redirect"), "{error}");
    }
    assert!(elsewhere.requests().is_empty());
}

#[tokio::test]
async fn a_receiver_that_never_responds_times_out() {
    let server = Server::start("", "", None).await;
    let target = target(&server.url, &[("timeout", "100ms")]);
    let error = failure(write(&target, &inserts(1..2)).await);
    assert!(error.is_retryable() && error.message.contains("timed out"));
    assert!(connector(&target).check(&[]).await.is_err());
}

#[tokio::test]
async fn the_status_counts_even_if_the_body_stalls_or_never_ends() {
    for repeated in [String::new(), "hunter2 ".repeat(512)] {
        let server = Server::start("HTTP/1.1 200 OK\r\n\r\n", &repeated, None).await;
        assert_eq!(
            write(&target(&server.url, &[]), &inserts(1..2)).await,
            Ok(())
        );
        for status in [400, 401, 500] {
            let head = format!("HTTP/1.1 {status} hunter2\r\n\r\n");
            let server = Server::start(&head, &repeated, None).await;
            let error = write(&target(&server.url, &[]), &inserts(1..2)).await;
            let error = format!("{:?}", error.unwrap_err());
            assert!(error.contains(&format!("with {status}")), "{error}");
            assert!(!error.contains("hunter2"), "{error}");
        }
    }
}

#[tokio::test]
async fn requests_reuse_the_connection() {
    let server = Server::start(OK, "", None).await;
    let mut sink = open(&target(&server.url, &[])).await;
    for id in 0..10 {
        sink.write(&inserts(id..id + 1)).await.unwrap();
    }
    assert!(server.connections.lock().unwrap().len() < 10);
}

#[tokio::test]
async fn retry_after_is_reported_and_the_next_attempt_is_signed_again() {
    let head = "HTTP/1.1 429 X\r\nretry-after: 1\r\ncontent-length: 0\r\n\r\n";
    let server = Server::start(head, "", None).await;
    let (target, batch) = (target(&server.url, &[]), inserts(1..2));
    let error = failure(write(&target, &batch).await);
    assert!(error.message.contains("1s for Retry-After"), "{error}");
    assert_eq!(
        (error.retry_after, error.has_progressed),
        (Duration::from_secs(1), false)
    );
    tokio::time::sleep(error.retry_after).await;
    failure(write(&target, &batch).await);
    let requests = server.requests();
    let header = |request: usize, name: &str| {
        let mut lines = requests[request].lines();
        lines.find(|it| it.starts_with(name)).unwrap()
    };
    assert_eq!(header(0, "webhook-id"), header(1, "webhook-id"));
    assert!(header(0, "webhook-timestamp") < header(1, "webhook-timestamp"));
}
