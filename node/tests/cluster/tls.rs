//! Mutual TLS with certificates from `pgcapture cert`, between three nodes and their clients. A
//! client with no certificate, or one from another CA, is rejected with an explanation.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, time::Duration};

use pgcapture::{Client, Error, RawEvents};
use pgcapture_harness::{Cluster, Node, Result, Server, Shell};
use pgcapture_proto::peer::v1::{IdentifyRequest, raft_client::RaftClient};
use serde_json::json;
use tonic::{
    Code, Status,
    transport::{Certificate, ClientTlsConfig, Endpoint, Identity},
};

use crate::PROGRAM;

/// Creates a CA and an operator certificate. All files are in the returned shell's directory.
pub(crate) async fn create_ca() -> Result<Shell> {
    let certs = Shell::new(PROGRAM)?;
    certs
        .run(
            "cert init --dir $FOLDER # next: pgcapture cert issue
             cert issue operator --client --dir $FOLDER",
        )
        .await?;
    Ok(certs)
}

/// Issues a node certificate and returns the configuration block for it.
pub(crate) async fn issue(certs: &Shell, name: &str) -> Result<String> {
    let issue = format!("cert issue {name} --host localhost --dir $FOLDER");
    Ok(certs.run(&issue).await?.stdout)
}

/// Returns CLI flags that present a certificate from the CA in `shows` and trust the CA in
/// `trusts`.
pub(crate) fn flags(shows: &Shell, name: &str, trusts: &Shell) -> String {
    let ca = trusts.file("ca.crt");
    let own = shows.file(name);
    let (ca, own) = (ca.display(), own.display());
    format!("--ca {ca} --cert {own}.crt --key {own}.key")
}

/// Opens a stream with the client crate, presenting the operator certificate from `shows` and
/// trusting the CA in `trusts`.
async fn subscribe(node: &Node, shows: &Shell, trusts: &Shell) -> Result<RawEvents, Error> {
    let client = Client::builder(format!("https://{}", node.address()))
        .ca_file(trusts.file("ca.crt"))
        .identity_files(shows.file("operator.crt"), shows.file("operator.key"))
        .give_up_after(Duration::from_secs(10));
    let consumer = client.connect().await?.consumer("rust");
    consumer.stream("shop").subscribe_raw().await
}

/// Calls a node-only RPC with the certificate `name`. Returns the error status, if any.
async fn identify(node: &Node, certs: &Shell, name: &str) -> Result<Option<Status>> {
    let read = |file: &str| fs::read(certs.file(file));
    let identity = Identity::from_pem(read(&format!("{name}.crt"))?, read(&format!("{name}.key"))?);
    let ca = Certificate::from_pem(read("ca.crt")?);
    let tls = ClientTlsConfig::new().identity(identity).ca_certificate(ca);
    let endpoint = Endpoint::from_shared(format!("https://{}", node.address()))?;
    let channel = endpoint.tls_config(tls)?.connect().await?;
    let request = IdentifyRequest::default();
    Ok(RaftClient::new(channel).identify(request).await.err())
}

fn mode(file: &Path) -> Result<u32> {
    Ok(fs::metadata(file)?.permissions().mode() & 0o777)
}

#[tokio::test(flavor = "multi_thread")]
async fn certificate_files_are_created_correctly_and_overwritten_only_with_force() -> Result<()> {
    let certs = create_ca().await?;
    let key = certs.file("ca.key");
    assert_eq!(mode(&key)?, 0o600);
    let before = fs::read(&key)?;
    let again = "cert init --dir $FOLDER # 7: ca.key already exists … --force";
    certs.run(again).await?;
    assert_eq!(fs::read(&key)?, before);

    let block = issue(&certs, "n1").await?;
    assert!(block.starts_with("[tls]\ncert = \"/"), "{block}");
    assert_eq!(mode(&certs.file("n1.key"))?, 0o600);
    let issue = "cert issue n1 --ip 10.0.0.1 --dir $FOLDER";
    certs
        .run(&format!("{issue} # 7: n1.key already exists"))
        .await?;
    let made = certs.json(&format!("{issue} --force")).await?;
    assert_eq!(made["hosts"], json!(["10.0.0.1", "localhost", "127.0.0.1"]));
    certs
        .run(
            "cert issue n2 --dir $FOLDER # 2: --client
             cert issue ../n2 --client --dir $FOLDER # 2
             cert issue ca --client --dir $FOLDER # 2
             cert issue n2 --host 'no host' --dir $FOLDER # 2",
        )
        .await?;
    let empty = Shell::new(PROGRAM)?;
    let rejected = "cert issue n1 --client --dir $FOLDER # 1: PGC-C008 … next: pgcapture cert init";
    empty.run(rejected).await?;
    assert!(!empty.file("n1.key").exists());
    Ok(())
}

/// Checks that a row can be consumed through every node.
async fn captures(cluster: &Cluster) -> Result<()> {
    cluster
        .server
        .sql("CREATE TABLE t (id bigint PRIMARY KEY)")
        .await?;
    let add = "cluster health --until healthy $OPERATOR
               source add shop --url $URL $OPERATOR
               cluster health --until healthy $OPERATOR";
    cluster.node(1).run(add).await?;
    cluster.server.sql("INSERT INTO t VALUES (7)").await?;
    for node in &cluster.nodes {
        let tail = "tail shop --from earliest -n 1 $OPERATOR # INSERT public.t id=7";
        node.run(tail).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_and_clients_authenticate_each_other_by_their_ca() -> Result<()> {
    let (certs, others) = tokio::try_join!(create_ca(), create_ca())?;
    let mut setups = Vec::new();
    for name in ["n1", "n2", "n3"] {
        let tls = issue(&certs, name).await?;
        setups.push(Node::setup(PROGRAM).config(&tls));
    }
    let mut cluster = Cluster::start(Server::setup(), setups).await?;
    let ca = certs.file("ca.crt").display().to_string();
    for node in &mut cluster.nodes {
        node.set("OPERATOR", &flags(&certs, "operator", &certs));
        node.set("FOREIGN", &flags(&others, "operator", &certs));
        node.set("NOTHING", &format!("--ca {ca}"));
        node.set("DISTRUST", &flags(&certs, "operator", &others));
    }
    captures(&cluster).await?;

    // A client with a certificate from another CA, a client with no certificate, and a client that
    // trusts another CA.
    let node = cluster.node(1);
    node.run(
        "cluster status $FOREIGN # 5: PGC-C009 … pgcapture cert issue
         cluster status $NOTHING # 5: PGC-C009 … pgcapture cert issue
         cluster status $DISTRUST # 5: PGC-C009 … pgcapture cert issue",
    )
    .await?;

    // The Rust client reports the same errors.
    for (shows, trusts, output) in [
        (&others, &certs, "this client's certificate"),
        (&certs, &others, "certificate of the node"),
    ] {
        let error = subscribe(node, shows, trusts)
            .await
            .unwrap_err()
            .to_string();
        let is_reported = error.contains(output) && error.contains("identity_files");
        assert!(is_reported, "{error}");
    }

    // Clients may not call the peer API.
    for (name, code) in [("operator", Some(Code::Unauthenticated)), ("n1", None)] {
        let rejected = identify(node, &certs, name).await?;
        assert_eq!(rejected.map(|status| status.code()), code, "{name}");
    }

    // A node with a certificate from another CA is rejected and logs the reason.
    let tls = issue(&others, "n4").await?;
    let mut untrusted = Node::setup(PROGRAM).config(&tls).create()?;
    let peers = cluster.nodes.iter().map(|node| node.address());
    let peers: Vec<_> = peers.chain([untrusted.address()]).collect();
    let name = format!("name = \"n4\"\npeers = {peers:?}");
    let config = untrusted.configuration()?.replace("name = \"n1\"", &name);
    untrusted.configure(&config)?;
    untrusted.launch()?;
    untrusted.until_logged("\"code\":\"PGC-C009\"").await?;
    let members = node.run("cluster members $OPERATOR").await?;
    assert!(!members.stdout.contains("n4"), "{members:?}");
    untrusted.kill().await?;

    // A stream rereads its certificate files when it reconnects.
    let mut stream = subscribe(node, &certs, &certs).await?;
    for file in ["operator.crt", "operator.key"] {
        fs::copy(others.file(file), certs.file(file))?;
    }
    cluster.nodes[1].kill().await?;
    let rejected = loop {
        match stream.next().await.expect("the stream ends with an error") {
            Ok(event) => event.ack().await?,
            Err(error) => break error.to_string(),
        }
    };
    assert!(rejected.contains("this client's certificate"), "{rejected}");
    Ok(())
}
