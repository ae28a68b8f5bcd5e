//! Tests of the harness's Pulsar cluster. Skipped if Pulsar is not installed.

use std::sync::Arc;

use pgcapture_harness::{Pulsar, Result, get};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
};
use tokio_rustls::{
    TlsConnector,
    rustls::{
        ClientConfig, RootCertStore,
        pki_types::{CertificateDer, ServerName, pem::PemObject as _},
    },
};

const HEALTH: &str = "/admin/v2/brokers/health";
const TENANTS: &str = "/admin/v2/tenants";
const TOPICS: &str = "/admin/v2/persistent/public/default";
const PARTITIONS: &str = "/admin/v2/persistent/public/default/kept/partitions";

/// All checks share one test, because starting the cluster takes longer than all of them together.
#[tokio::test]
async fn a_cluster_matches_its_setup_and_survives_component_failures() -> Result<()> {
    let setup = Pulsar::setup().brokers(2).token_auth().tls();
    let Some(mut pulsar) = setup.message_bytes_max(1 << 20).start().await? else {
        return Ok(());
    };
    let connected = connect(&pulsar, &pulsar.token()).await?;
    // Field 3 of the broker's response (the maximum message size), as a varint.
    let limit = [0x18, 0x80, 0x80, 0x40];
    let has_limit = connected.windows(limit.len()).any(|bytes| bytes == limit);
    assert!(has_limit, "{connected:?}");
    let rejected = connect(&pulsar, &pulsar.bad_token()).await?;
    let rejected = String::from_utf8_lossy(&rejected).into_owned();
    assert!(rejected.contains("Failed to authenticate"), "{rejected}");
    let address = pulsar.admin().replace("http://", "");
    for token in [pulsar.bad_token(), pulsar.token_of("somebody")] {
        let header = format!("Authorization: Bearer {token}\r\n");
        let page = get(TcpStream::connect(&address).await?, TENANTS, &header).await?;
        assert!(page.starts_with("HTTP/1.1 401"), "{page}");
    }

    // Each broker owns some of these topics, and redirects requests for the others to their owner.
    for number in 0..4 {
        let topic = format!("{TOPICS}/topic-{number}");
        pulsar.put(&topic, ()).await?;
        pulsar.get(&format!("{topic}/stats")).await?;
    }
    pulsar.put(PARTITIONS, 3).await?;
    pulsar.kill_broker(0).await?;
    assert_eq!(pulsar.get(HEALTH).await?, "ok", "the other broker responds");
    pulsar.start_broker(0).await?;
    pulsar.kill_bookie().await?;
    pulsar.start_bookie().await?;
    pulsar.stop_broker(1).await?;
    assert_eq!(pulsar.get(HEALTH).await?, "ok");
    assert_eq!(pulsar.get(PARTITIONS).await?["partitions"], 3);
    Ok(())
}

/// Sends a CONNECT command to the broker over TLS, and returns the response frame.
async fn connect(pulsar: &Pulsar, token: &str) -> Result<Vec<u8>> {
    let mut trusted = RootCertStore::empty();
    trusted.add(CertificateDer::from_pem_file(pulsar.certificate())?)?;
    #[expect(deprecated, reason = "ring is the only provider in the build")]
    let provider = tokio_rustls::rustls::crypto::ring::default_provider();
    let config = ClientConfig::builder_with_provider(provider.into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(trusted);
    let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
    let url = pulsar.tls_url().expect("it serves TLS");
    let addresses = url.trim_start_matches("pulsar+ssl://");
    let stream = TcpStream::connect(addresses.split(',').next().unwrap_or_default()).await?;
    let name = ServerName::try_from("127.0.0.1")?;
    let mut stream = connector.connect(name, stream).await?;

    // CommandConnect: client_version, auth_data, protocol_version, auth_method_name.
    let fields = [
        field(1, b"test"),
        field(3, token.as_bytes()),
        vec![4 << 3, 19],
        field(5, b"token"),
    ];
    // BaseCommand: type CONNECT, connect.
    let command = [vec![1 << 3, 2], field(2, &fields.concat())].concat();
    let size = u32::try_from(command.len())?;
    let frame = [&(size + 4).to_be_bytes(), &size.to_be_bytes(), &command[..]].concat();
    stream.write_all(&frame).await?;
    let mut response = vec![0; stream.read_u32().await? as usize];
    stream.read_exact(&mut response).await?;
    Ok(response)
}

/// Encodes a length-delimited protobuf field of fewer than 16,384 bytes.
fn field(number: u8, bytes: &[u8]) -> Vec<u8> {
    let length = bytes.len();
    let length = [(length % 128) as u8 | 128, (length / 128) as u8];
    [&[number << 3 | 2], &length[..], bytes].concat()
}
