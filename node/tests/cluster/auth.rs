//! Authentication and authorization on a running node: with and without TLS, roles, certificate
//! rotation, and the HTTP responses to unauthenticated clients.

use std::{fs, os::unix::fs::PermissionsExt as _, path::PathBuf, sync::Arc};

use pgcapture_harness::{Node, Result, get};
use rustls::{
    ClientConfig, RootCertStore,
    pki_types::{CertificateDer, ServerName, pem::PemObject as _},
};
use serde_json::json;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::tls::{create_ca, flags, issue};
use crate::{
    PROGRAM,
    support::assertions::{has_metrics, until_runs},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_tls_mismatch_between_client_and_node_is_reported() -> Result<()> {
    let certs = create_ca().await?;
    let flags = flags(&certs, "operator", &certs);
    let block = issue(&certs, "n1").await?;
    let mut secure = Node::setup(PROGRAM).config(&block).start().await?;
    secure.set("OPERATOR", &flags);
    secure
        .run(
            "cluster status $OPERATOR
             cluster status # 5: PGC-C011 … --ca",
        )
        .await?;

    // Simulate a world-readable data directory created by an older version.
    let mut plain = Node::setup(PROGRAM).create()?;
    let data = plain.data();
    fs::create_dir(&data)?;
    fs::set_permissions(&data, fs::Permissions::from_mode(0o755))?;
    plain.start_again().await?;
    let mode = |path: PathBuf| fs::metadata(path).map(|it| it.permissions().mode() & 0o777);
    let modes = (mode(data.clone())?, mode(data.join("node.redb"))?);
    assert_eq!(modes, (0o700, 0o600));
    plain.set("OPERATOR", &flags);
    plain
        .run("cluster status $OPERATOR # 5: PGC-C011 … does not use TLS")
        .await?;

    // 0.0.0.0 is not a loopback address, but it still reaches only this machine.
    fs::write(plain.file("token"), "secret")?;
    let port = plain.address().replace("127.0.0.1", "0.0.0.0");
    plain.set("PGCAPTURE_ENDPOINT", &port);
    let rejected = "cluster status --token-file $FOLDER/token # 2: PGC-C012 … --ca";
    plain.run(rejected).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn roles_are_enforced_and_revoked_without_a_restart() -> Result<()> {
    let certs = create_ca().await?;
    certs
        .run("cert issue search --client --dir $FOLDER")
        .await?;
    let block = issue(&certs, "n1").await?;
    let node = Node::setup(PROGRAM).config(&block);
    let mut node = node
        .config("[auth]\nroles = \"$FOLDER/roles.toml\"")
        .create()?;
    let search = "[certificate.search]\nroles = [\"read\"]\nstreams = [\"shop\"]\n";
    let operator = "[certificate.operator]\nroles = [\"operate\"]\n";
    let token = node.file("token");
    fs::write(&token, "s3cret")?;
    let secret = format!("secret = \"file:{}\"", token.display());
    let dumper = format!("[token.dumper]\n{secret}\nroles = [\"dump\"]\n");
    let roles = node.file("roles.toml");
    fs::write(&roles, format!("{search}{operator}{dumper}"))?;
    node.start_again().await?;
    let ca = format!("--ca {}", certs.file("ca.crt").display());
    node.set("OPERATOR", &flags(&certs, "operator", &certs));
    node.set("SEARCH", &flags(&certs, "search", &certs));
    node.set("ANONYMOUS", &ca);
    // With a roles file, a token works without a client certificate. Clients with neither are
    // rejected.
    node.set("TOKEN", &format!("{ca} --token-file {}", token.display()));
    // A client cannot learn whether streams outside its grant exist.
    node.run(
        "source ls $OPERATOR
         source ls $SEARCH # 5: PGC-C013 … read
         dump ls $TOKEN
         source ls $TOKEN # 5: PGC-C013 … dump
         dump ls $ANONYMOUS # 5: PGC-N08
         tail bank $SEARCH # 5: PGC-C013 … bank
         tail shop $SEARCH # 4: shop",
    )
    .await?;

    fs::write(&roles, search)?;
    until_runs(&node, "source ls $OPERATOR # 5: PGC-N08").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_certificate_is_loaded_without_a_restart() -> Result<()> {
    let certs = create_ca().await?;
    let issue = "cert issue n1 --host localhost --force --dir $FOLDER --days";
    let block = certs.run(&format!("{issue} 100")).await?.stdout;
    let mut node = Node::setup(PROGRAM).config(&block).start().await?;
    node.set("OPERATOR", &flags(&certs, "operator", &certs));
    certs.run(&format!("{issue} 800")).await?;
    let listed = certs.json("cert show --dir $FOLDER").await?;
    let mut listed = listed.as_array().into_iter().flatten();
    let own = listed
        .find(|it| it["name"] == "n1")
        .expect("its certificate");
    let reported = (&own["role"], &own["days_left"]);
    assert_eq!(reported, (&json!("node"), &json!(799)));

    let expires = own["expires"].as_str().unwrap_or_default();
    let taken = format!("loaded a new certificate … {expires}");
    node.until_logged(&taken).await?;
    node.run("cluster health $OPERATOR").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn unauthenticated_clients_see_only_readiness() -> Result<()> {
    let certs = create_ca().await?;
    let block = issue(&certs, "n1").await?;
    let auth = format!("{block}[auth]\ntoken = \"file:$FOLDER/token\"");
    let mut node = Node::setup(PROGRAM).config(&auth).create()?;
    fs::write(node.file("token"), "secret")?;
    // Listen on a non-loopback address, as for clients on other machines.
    let open = node.metrics().replace("127.0.0.1", "0.0.0.0");
    let open = format!("metrics = \"{open}\"");
    let closed = format!("metrics = \"{}\"", node.metrics());
    node.configure(&node.configuration()?.replace(&closed, &open))?;
    node.start_again().await?;
    let connect = || TcpStream::connect(node.metrics());
    let bearer = "authorization: Bearer secret\r\n";

    let ready = get(connect().await?, "/readyz", "").await?;
    let is_bare = ready.starts_with("HTTP/1.1 200") && ready.ends_with("\r\n\r\nready\n");
    assert!(is_bare, "{ready}");
    for more in ["", bearer] {
        let rejected = get(connect().await?, "/metrics", more).await?;
        assert!(rejected.starts_with("HTTP/1.1 403"), "{rejected}");
    }

    let mut roots = RootCertStore::empty();
    let ca = fs::read(certs.file("ca.crt"))?;
    roots.add(CertificateDer::from_pem_slice(&ca)?)?;
    let config = ClientConfig::builder_with_provider(pgcapture_actors::crypto::provider().into())
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots);
    let connector = TlsConnector::from(Arc::new(config.with_no_client_auth()));
    for (more, response) in [("", "HTTP/1.1 403"), (bearer, "HTTP/1.1 200")] {
        let name = ServerName::try_from("localhost")?;
        let stream = connector.connect(name, connect().await?).await?;
        let page = get(stream, "/metrics", more).await?;
        assert!(page.starts_with(response), "{page}");
    }
    node.kill().await?;

    let reported = format!("{open}\nmetrics_open = true");
    node.configure(&node.configuration()?.replace(&open, &reported))?;
    node.start_again().await?;
    has_metrics(&node, &["pgcapture_node_ready 1"]).await
}
