//! Connections from the CLI to a node: endpoints, TLS, token and timeouts.
//!
//! If there are several endpoints, each is tried once, in order, until one accepts the connection.
//! If that node fails later, the command fails, because only the caller knows whether a retry is
//! safe. `tail` does its own retries.

mod probe;

use std::{net::IpAddr, path::Path, time::Duration};

use pgcapture_actors::causes::with_causes;
use pgcapture_config::tls;
use pgcapture_engine::codes;
use pgcapture_proto::{
    admin::v1::{
        admin_client::AdminClient, cluster_client::ClusterClient,
        doctor_service_client::DoctorServiceClient, dumps_client::DumpsClient,
        manifest_service_client::ManifestServiceClient, replicas_client::ReplicasClient,
        sink_service_client::SinkServiceClient, upgrades_client::UpgradesClient,
    },
    pgcapture::{agent_client::AgentClient, db_log_gateway_client::DbLogGatewayClient},
};
use tonic::{
    Request, Status,
    metadata::{Ascii, MetadataValue},
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity},
};

use self::probe::ClientTls;
use crate::{Failure, Global};

/// The maximum size of a response. A row can be as large as the node's row size limit.
const RESPONSE_BYTES_MAX: usize = 1 << 30;

/// The HTTP/2 keepalive interval and timeout, which detect a dead node on an open stream.
const KEEPALIVE: Duration = Duration::from_secs(10);

/// The next endpoint is tried if one does not accept the connection within this time.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum number of addresses in `--endpoint`. Each can cost [`CONNECT_TIMEOUT`], and no cluster
/// has more voters than this.
const ENDPOINTS_MAX: usize = 16;

const HTTPS_PORT: u16 = 443;

/// A gRPC channel that adds the authentication token to requests.
pub(super) type Authorised = InterceptedService<Channel, Token>;

/// Adds the token to every request.
#[derive(Clone, Debug)]
pub struct Token(Option<MetadataValue<Ascii>>);

impl Interceptor for Token {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request
                .metadata_mut()
                .insert("authorization", token.clone());
        }
        Ok(request)
    }
}

/// Connects to the admin API. Each call times out after `--timeout`.
pub async fn admin(global: &Global) -> Result<AdminClient<Authorised>, Failure> {
    admin_within(global, global.timeout.0).await
}

/// Connects to the admin API. Each call times out after `limit`.
pub(super) async fn admin_within(
    global: &Global,
    limit: Duration,
) -> Result<AdminClient<Authorised>, Failure> {
    let channel = connect(global, Some(limit)).await?;
    let client = AdminClient::with_interceptor(channel, token(global)?);
    Ok(client.max_decoding_message_size(RESPONSE_BYTES_MAX))
}

/// Connects to the cluster API. Each call times out after `--timeout`.
pub(super) async fn cluster(global: &Global) -> Result<ClusterClient<Authorised>, Failure> {
    let channel = connect(global, Some(global.timeout.0)).await?;
    let client = ClusterClient::with_interceptor(channel, token(global)?);
    Ok(client.max_decoding_message_size(RESPONSE_BYTES_MAX))
}

/// Connects to the replicas API. Each call times out after `--timeout`.
pub(super) async fn replicas(global: &Global) -> Result<ReplicasClient<Authorised>, Failure> {
    let channel = connect(global, Some(global.timeout.0)).await?;
    let client = ReplicasClient::with_interceptor(channel, token(global)?);
    Ok(client.max_decoding_message_size(RESPONSE_BYTES_MAX))
}

/// Connects to the sinks API. Each call times out after `--timeout`.
pub(super) async fn sinks(global: &Global) -> Result<SinkServiceClient<Authorised>, Failure> {
    let channel = connect(global, Some(global.timeout.0)).await?;
    let client = SinkServiceClient::with_interceptor(channel, token(global)?);
    Ok(client.max_decoding_message_size(RESPONSE_BYTES_MAX))
}

/// Connects to the service for `apply` and `export`.
pub(super) async fn manifests(
    global: &Global,
) -> Result<ManifestServiceClient<Authorised>, Failure> {
    let channel = connect(global, Some(global.timeout.0)).await?;
    Ok(ManifestServiceClient::with_interceptor(
        channel,
        token(global)?,
    ))
}

/// Connects to the doctor API. Each call times out after `--timeout`.
pub(super) async fn doctor(global: &Global) -> Result<DoctorServiceClient<Authorised>, Failure> {
    let channel = connect(global, Some(global.timeout.0)).await?;
    let client = DoctorServiceClient::with_interceptor(channel, token(global)?);
    Ok(client.max_decoding_message_size(RESPONSE_BYTES_MAX))
}

/// Connects to the upgrades API. Each call times out after `--timeout`.
pub(super) async fn upgrades(global: &Global) -> Result<UpgradesClient<Authorised>, Failure> {
    let channel = connect(global, Some(global.timeout.0)).await?;
    Ok(UpgradesClient::with_interceptor(channel, token(global)?))
}

/// Connects to the dumps API. Each call times out after `--timeout`.
pub(super) async fn dumps(global: &Global) -> Result<DumpsClient<Authorised>, Failure> {
    let channel = connect(global, Some(global.timeout.0)).await?;
    let client = DumpsClient::with_interceptor(channel, token(global)?);
    Ok(client.max_decoding_message_size(RESPONSE_BYTES_MAX))
}

/// Connects to the agent API of a node or of the Go implementation. Each call times out after
/// `--timeout`.
pub(super) async fn agent(global: &Global) -> Result<AgentClient<Authorised>, Failure> {
    let channel = connect(global, Some(global.timeout.0)).await?;
    Ok(AgentClient::with_interceptor(channel, token(global)?))
}

/// Connects to the dumps API without a call timeout, for watching a dump.
pub(super) async fn dump_watch(global: &Global) -> Result<DumpsClient<Authorised>, Failure> {
    let channel = connect(global, None).await?;
    let client = DumpsClient::with_interceptor(channel, token(global)?);
    Ok(client.max_decoding_message_size(RESPONSE_BYTES_MAX))
}

/// Connects to the stream API of one node, without a call timeout.
pub(super) async fn gateway(
    global: &Global,
    node: &NodeEndpoint,
) -> Result<DbLogGatewayClient<Authorised>, Failure> {
    let channel = node.connect(None).await?;
    let client = DbLogGatewayClient::with_interceptor(channel, token(global)?);
    Ok(client.max_decoding_message_size(RESPONSE_BYTES_MAX))
}

/// Connects to the first endpoint that accepts the connection.
async fn connect(global: &Global, limit: Option<Duration>) -> Result<Channel, Failure> {
    let mut failures = Vec::new();
    for node in endpoints(global)? {
        match node.connect(limit).await {
            Ok(channel) => return Ok(channel),
            Err(failure) => failures.push(failure),
        }
    }
    Err(combine_failures(failures))
}

/// Combines the failures of all endpoints: returns the first failure, with the messages of all.
fn combine_failures(failures: Vec<Failure>) -> Failure {
    let texts: Vec<String> = failures.iter().map(|it| it.text.clone()).collect();
    let mut failures = failures.into_iter();
    let mut first = failures
        .next()
        .unwrap_or_else(|| Failure::usage("no endpoint"));
    first.text = texts.join("\n  ");
    first
}

/// One of the nodes in `--endpoint`.
#[derive(Clone, Debug)]
pub(super) struct NodeEndpoint {
    /// The address as the user wrote it.
    pub(super) name: String,
    endpoint: Endpoint,
    client_tls: Option<ClientTls>,
}

impl NodeEndpoint {
    /// Connects. If `limit` is set, each call on the channel times out after it.
    async fn connect(&self, limit: Option<Duration>) -> Result<Channel, Failure> {
        let endpoint = match limit {
            Some(limit) => self.endpoint.clone().timeout(limit),
            None => self.endpoint.clone(),
        };
        let channel = endpoint.connect().await.map_err(|error| {
            let text = format!("cannot reach {}: {}", self.name, with_causes(&error));
            match tls::certificate_rejection(&error) {
                Some(_) => Failure::new(5, &codes::config::UNTRUSTED, text),
                None if tls::is_plaintext_peer(&error) => {
                    let text = format!("{} does not use TLS, but this command does", self.name);
                    Failure::new(5, &codes::config::ONE_SIDED_TLS, text)
                }
                None => Failure::new(6, &codes::node::UNREACHABLE, text),
            }
        })?;
        self.check_trust().await?;
        Ok(channel)
    }

    /// Fails if the node rejects the client certificate, which the gRPC connection itself does not
    /// report.
    async fn check_trust(&self) -> Result<(), Failure> {
        let uri = self.endpoint.uri().clone();
        let (Some(client_tls), Some(host)) =
            (self.client_tls.clone(), uri.host().map(str::to_owned))
        else {
            return Ok(());
        };
        let host = host.trim_matches(['[', ']']).to_owned();
        let port = uri.port_u16().unwrap_or(HTTPS_PORT);
        let probed =
            tokio::task::spawn_blocking(move || probe::trust_error(&host, port, &client_tls)).await;
        let Some(error) = probed.ok().flatten() else {
            return Ok(());
        };
        let output = tls::certificate_rejection(&error).unwrap_or_else(|| error.to_string());
        let text = format!("{}: {output}", self.name);
        Err(Failure::new(5, &codes::config::UNTRUSTED, text))
    }
}

/// Parses `--endpoint`, a comma-separated list of addresses. An address's scheme also applies to
/// the addresses after it.
pub(super) fn endpoints(global: &Global) -> Result<Vec<NodeEndpoint>, Failure> {
    endpoints_with(global, &TlsFiles::read(global)?)
}

fn endpoints_with(global: &Global, files: &TlsFiles) -> Result<Vec<NodeEndpoint>, Failure> {
    let client_tls = files.client_tls();
    let has_tls = files.ca.is_some() || files.identity.is_some();
    let mut scheme = if has_tls { "https" } else { "http" };
    let mut nodes = Vec::new();
    let names = global.endpoint.split(',').map(str::trim);
    for name in names.filter(|name| !name.is_empty()) {
        let address = match name.split_once("://") {
            Some((own @ ("http" | "https"), address)) => {
                scheme = own;
                address
            }
            Some((other, _)) => {
                return Err(Failure::usage(format!(
                    "\"{other}\" is not a valid endpoint scheme; use host:port, http://… or https://…"
                )));
            }
            None => name,
        };
        let is_https = scheme == "https";
        let url = format!("{scheme}://{address}");
        let endpoint = endpoint(global, &url, is_https.then_some(files))?;
        if global.token_file.is_some() && !is_https && !is_loopback(&endpoint) {
            let text = format!("the token would be sent to {address} unencrypted");
            return Err(Failure::new(2, &codes::config::CLEAR_TOKEN, text));
        }
        nodes.push(NodeEndpoint {
            name: name.to_owned(),
            endpoint,
            client_tls: client_tls.clone().filter(|_| is_https),
        });
    }
    match nodes.len() {
        0 => Err(Failure::usage("--endpoint is empty")),
        count if count > ENDPOINTS_MAX => Err(Failure::usage(format!(
            "--endpoint lists {count} nodes; the maximum is {ENDPOINTS_MAX}"
        ))),
        _ => Ok(nodes),
    }
}

/// Returns whether an endpoint is on loopback. Such traffic does not leave the machine, so it needs
/// no TLS.
fn is_loopback(endpoint: &Endpoint) -> bool {
    let host = endpoint.uri().host().unwrap_or_default();
    let address = host.trim_matches(['[', ']']).parse::<IpAddr>();
    host == "localhost" || address.is_ok_and(|address| address.is_loopback())
}

fn endpoint(global: &Global, url: &str, files: Option<&TlsFiles>) -> Result<Endpoint, Failure> {
    let bad = |error: tonic::transport::Error| {
        Failure::usage(format!("endpoint \"{url}\" cannot be used: {error}"))
    };
    let endpoint = Endpoint::from_shared(url.to_owned())
        .map_err(bad)?
        .connect_timeout(global.timeout.0.min(CONNECT_TIMEOUT))
        .http2_keep_alive_interval(KEEPALIVE)
        .keep_alive_timeout(KEEPALIVE)
        .tcp_nodelay(true);
    match files {
        Some(files) => endpoint.tls_config(files.tls()).map_err(bad),
        None => Ok(endpoint),
    }
}

/// The contents of the `--ca`, `--cert` and `--key` files, read once for all endpoints.
struct TlsFiles {
    ca: Option<Vec<u8>>,
    /// The client certificate and its key.
    identity: Option<(Vec<u8>, Vec<u8>)>,
}

impl TlsFiles {
    fn read(global: &Global) -> Result<Self, Failure> {
        let ca = global.ca.as_deref().map(read).transpose()?;
        let identity = match (&global.cert, &global.key) {
            (Some(cert), Some(key)) => Some((read(cert)?, read(key)?)),
            _ => None,
        };
        Ok(Self { ca, identity })
    }

    fn tls(&self) -> ClientTlsConfig {
        let mut tls = ClientTlsConfig::new();
        if let Some(ca) = &self.ca {
            tls = tls.ca_certificate(Certificate::from_pem(ca));
        }
        if let Some((cert, key)) = &self.identity {
            tls = tls.identity(Identity::from_pem(cert, key));
        }
        tls
    }

    /// Returns the CA and the client certificate for the TLS probe, or `None` if no CA is set.
    fn client_tls(&self) -> Option<ClientTls> {
        Some(ClientTls {
            ca: self.ca.clone()?,
            identity: self.identity.clone(),
        })
    }
}

fn token(global: &Global) -> Result<Token, Failure> {
    let Some(file) = &global.token_file else {
        return Ok(Token(None));
    };
    let text = read(file)?;
    let text = String::from_utf8_lossy(&text);
    let mut value: MetadataValue<Ascii> =
        format!("Bearer {}", text.trim()).parse().map_err(|_| {
            let text = format!("{} does not contain a valid token", file.display());
            Failure::new(5, &codes::node::DENIED, text)
        })?;
    value.set_sensitive(true);
    Ok(Token(Some(value)))
}

fn read(path: &Path) -> Result<Vec<u8>, Failure> {
    pgcapture_actors::settings_file::read(path)
        .map_err(|error| Failure::usage(format!("cannot read {}: {error}", path.display())))
}

#[cfg(test)]
mod tests {
    use std::fs;

    use clap::Parser as _;

    use super::*;

    #[derive(clap::Parser)]
    struct Typed {
        #[command(flatten)]
        global: Global,
    }

    fn global(endpoint: &str) -> Global {
        Typed::parse_from(["pgcapture", "--endpoint", endpoint]).global
    }

    fn urls(endpoint: &str) -> Vec<String> {
        let nodes = endpoints(&global(endpoint)).unwrap();
        let urls = nodes.iter().map(|node| node.endpoint.uri().to_string());
        urls.collect()
    }

    #[test]
    fn several_addresses_are_separated_by_commas() {
        assert_eq!(
            urls("n1:7700, n2:7700,"),
            ["http://n1:7700/", "http://n2:7700/"]
        );
        let secure = urls("https://n1:7700,n2:7700");
        assert_eq!(secure, ["https://n1:7700/", "https://n2:7700/"]);
        for bad in ["", ",", "ftp://n1:7700", "n1 n2"] {
            assert_eq!(
                endpoints(&global(bad)).map(drop).unwrap_err().exit,
                2,
                "{bad}"
            );
        }
        let many = vec!["n:1"; ENDPOINTS_MAX + 1].join(",");
        assert_eq!(endpoints(&global(&many)).map(drop).unwrap_err().exit, 2);
    }

    #[test]
    fn a_token_is_sent_to_remote_hosts_only_over_tls() {
        for (endpoint, is_good) in [
            ("127.0.0.1:7700,localhost:7701,[::1]:7702", true),
            ("https://n1:7700", true),
            ("n1:7700", false),
            ("127.0.0.1:7700,10.0.0.1:7700", false),
            ("http://localhost.example:7700", false),
        ] {
            let mut global = global(endpoint);
            global.token_file = Some("/token".into());
            let nodes = endpoints(&global).map(drop);
            assert_eq!(nodes.is_ok(), is_good, "{endpoint}");
            if let Err(failure) = nodes {
                assert_eq!((failure.exit, failure.code.as_str()), (2, "PGC-C012"));
            }
        }
    }

    #[test]
    fn certificates_are_read_once_for_all_addresses() {
        let folder = tempfile::tempdir().unwrap();
        let authority = folder.path().join("ca.pem");
        let key = rcgen::generate_simple_self_signed(["n1".to_owned()]).unwrap();
        fs::write(&authority, key.cert.pem()).unwrap();
        let mut global = global("n1:7700,n2:7700,n3:7700");
        global.ca = Some(authority.clone());
        let files = TlsFiles::read(&global).unwrap();
        fs::remove_file(&authority).unwrap();
        let nodes = endpoints_with(&global, &files).unwrap();
        assert_eq!(nodes.len(), 3);
        assert!(nodes.iter().all(|node| node.client_tls.is_some()));
        let failure = super::endpoints(&global).map(drop).unwrap_err();
        assert!(failure.text.contains("cannot read"), "{failure:?}");
    }

    #[tokio::test]
    async fn the_next_address_is_tried_and_all_failures_are_reported() {
        // A bound socket refuses connections until it listens.
        let sockets = [(); 2].map(|()| tokio::net::TcpSocket::new_v4().unwrap());
        let [closed, open] = sockets.each_ref().map(|socket| {
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            socket.local_addr().unwrap()
        });
        let both = format!("{closed},{open}");
        let failure = connect(&global(&both), None).await.unwrap_err();
        assert_eq!(failure.exit, 6);
        for address in [closed, open] {
            assert!(failure.text.contains(&address.to_string()), "{failure:?}");
        }
        let [_closed, second] = sockets;
        let _listener = second.listen(8).unwrap();
        assert!(connect(&global(&both), None).await.is_ok());
    }
}
