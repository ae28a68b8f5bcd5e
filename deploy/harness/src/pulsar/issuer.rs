//! A mock OAuth2 issuer for the client credentials grant. It signs tokens that the cluster's brokers accept.

use std::{
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context as _, Result};
use serde_json::{Value, json};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader},
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};

use super::token::{SUPERUSER, Secret};

/// Connections are served one at a time, so a stalled client must not block the others.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// A running issuer, stopped on drop.
#[derive(Debug)]
pub struct OAuth2Issuer {
    state: Arc<State>,
    _server: JoinSet<()>,
}

#[derive(Debug)]
struct State {
    url: String,
    secret: Secret,
    lifetime: Duration,
    issued: AtomicUsize,
}

impl OAuth2Issuer {
    /// The only client id that the issuer accepts.
    pub const CLIENT_ID: &str = "pgcapture";
    /// The secret of that client.
    pub const CLIENT_SECRET: &str = "canary-client-secret";
    /// The audience that a request must name.
    pub const AUDIENCE: &str = "pulsar";
    /// The scope that a request must name.
    pub const SCOPE: &str = "topics";

    pub(super) async fn start(secret: Secret, lifetime: Duration) -> Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let state = Arc::new(State {
            url: format!("http://{}/realm", listener.local_addr()?),
            secret,
            lifetime,
            issued: AtomicUsize::new(0),
        });
        let (mut server, served) = (JoinSet::new(), Arc::clone(&state));
        server.spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                match timeout(REQUEST_TIMEOUT, served.serve(stream)).await {
                    Ok(Ok(())) => {}
                    failed => eprintln!("the OAuth2 issuer dropped a request: {failed:?}"),
                }
            }
        });
        Ok(Self {
            state,
            _server: server,
        })
    }

    #[must_use]
    pub fn url(&self) -> &str {
        &self.state.url
    }

    /// The number of tokens issued so far.
    #[must_use]
    pub fn issued(&self) -> usize {
        self.state.issued.load(Ordering::SeqCst)
    }
}

impl State {
    async fn serve(&self, stream: TcpStream) -> Result<()> {
        let mut stream = BufReader::new(stream);
        let mut head = String::new();
        while stream.read_line(&mut head).await? > "\r\n".len() {}
        let head = head.to_ascii_lowercase();
        let mut lines = head.lines();
        let request = lines.next().context("the request is empty")?;
        let length = lines.find_map(|line| line.strip_prefix("content-length: "));
        let mut form = vec![0; length.unwrap_or("0").parse()?];
        stream.read_exact(&mut form).await?;
        let (status, body) = self.respond(request, &String::from_utf8(form)?);
        let response = format!(
            "HTTP/1.1 {status}\r\nContent-Type: application/json\r\nConnection: close\r\n\r\n{body}"
        );
        Ok(stream.write_all(response.as_bytes()).await?)
    }

    fn respond(&self, request: &str, form: &str) -> (&'static str, Value) {
        if request.starts_with("get /realm/.well-known/openid-configuration ") {
            let endpoint = format!("{}/token", self.url);
            return ("200 OK", json!({ "token_endpoint": endpoint }));
        }
        if !request.starts_with("post /realm/token ") {
            return ("404 Not Found", json!({}));
        }
        let required = [
            ("grant_type", "client_credentials"),
            ("client_id", OAuth2Issuer::CLIENT_ID),
            ("client_secret", OAuth2Issuer::CLIENT_SECRET),
            ("audience", OAuth2Issuer::AUDIENCE),
            ("scope", OAuth2Issuer::SCOPE),
        ];
        let has = |field| form.split('&').any(|it| it.split_once('=') == Some(field));
        if !required.into_iter().all(has) {
            // The response deliberately echoes the secret, which the client must keep out of its
            // error messages.
            let error = json!({"error": "invalid_client", "error_description": form});
            return ("401 Unauthorized", error);
        }
        self.issued.fetch_add(1, Ordering::SeqCst);
        let token = json!({
            "access_token": self.secret.token_for(SUPERUSER, self.lifetime),
            "token_type": "Bearer",
            "expires_in": self.lifetime.as_secs(),
        });
        ("200 OK", token)
    }
}
