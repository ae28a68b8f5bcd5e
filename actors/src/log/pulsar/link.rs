//! One connection to a Pulsar broker. Sends commands, receives frames, and automatically responds
//! to the broker's pings and authentication challenges.
//!
//! A link has no I/O task. Its owner drives it, so unread bytes stay in the socket and apply
//! back-pressure to the broker. The broker closes a link that is not driven for a minute.
//!
//! # Invariants
//!
//! - Every call may be dropped and retried, because the input and output buffers are kept in the
//!   link.

use std::{
    future::{pending, poll_fn},
    io,
    pin::Pin,
    task::Poll,
    time::Duration,
};

use bytes::{Buf, BytesMut};
use pulsar::proto::{
    AuthData, BaseCommand, CommandAuthResponse, CommandConnect, CommandPing, CommandPong,
    FeatureFlags, base_command::Type,
};
use tokio::{
    io::AsyncWrite,
    time::{Instant, timeout, timeout_at},
};
use tokio_util::io::poll_read_buf;

use super::{
    credentials::{Authenticator, Credentials},
    error::PulsarError,
    frame::{Frame, put_command, put_encoded_command, take_frame},
    pip344,
    transport::{self, Duplex, connection_error},
};
use crate::supervise::{Task, TaskKind, spawn};

/// Request timeout. A broker responds within milliseconds, unless it has to load the topic.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

/// After this long without input we send a ping. After twice as long, the broker is considered
/// down.
const PING_AFTER: Duration = Duration::from_secs(10);

/// The protocol version that we implement, which is the newest documented one.
const PROTOCOL_VERSION: i32 = 19;

/// Read buffer size, enough for a few entries.
const READ_BYTES: usize = 256 << 10;

/// Default message size limit, used if the broker does not report one.
const MESSAGE_BYTES_MAX: usize = 5 << 20;

/// The first Pulsar version with the access mode `ExclusiveWithFencing`.
const FENCING_SINCE: (u32, u32) = (2, 11);

/// The features that the broker reported when the connection was opened.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct ServerFeatures {
    /// The broker can report a topic's partitions without creating the topic.
    pub(super) supports_pip344: bool,
    /// The broker supports the access mode `ExclusiveWithFencing`. An older broker treats that mode
    /// as `Shared`.
    pub(super) supports_fencing: bool,
}

type CredentialsTask = Task<Result<Credentials, PulsarError>>;

/// The address of a broker, possibly behind a proxy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Broker {
    pub(super) is_tls: bool,
    /// `host:port`.
    pub(super) address: String,
    /// `host:port` of the target broker, when `address` is a proxy.
    pub(super) proxy_target: Option<String>,
}

/// A connection to a broker.
pub(super) struct Link {
    stream: Box<dyn Duplex>,
    address: String,
    authenticator: Authenticator,
    /// Fetches credentials for an authentication challenge. It is a task, so that cancelling
    /// [`Self::next`] does not restart a request to the OAuth2 issuer.
    challenge: Option<CredentialsTask>,
    input: BytesMut,
    /// Pending output. Callers that append to it must bound its size.
    pub(super) output: BytesMut,
    next_request: u64,
    /// A ping has been sent, and nothing has been received since.
    is_ping_pending: bool,
    /// The largest message that the broker accepts, including metadata.
    pub(super) message_bytes_max: usize,
    pub(super) server: ServerFeatures,
}

impl Link {
    /// Connects and logs in.
    pub(super) async fn connect(
        broker: &Broker,
        authenticator: &Authenticator,
    ) -> Result<Self, PulsarError> {
        let access = authenticator.access()?;
        let credentials = authenticator.credentials(&access).await?;
        let tls = broker.is_tls.then(|| access.tls()).transpose()?;
        let mut link = Self {
            stream: transport::open(&broker.address, tls).await?,
            address: broker.address.clone(),
            authenticator: authenticator.clone(),
            challenge: None,
            input: BytesMut::new(),
            output: BytesMut::new(),
            next_request: 1,
            is_ping_pending: false,
            message_bytes_max: MESSAGE_BYTES_MAX,
            server: ServerFeatures::default(),
        };
        let (auth_method_name, auth_data) = credentials.binary().unzip();
        link.put(BaseCommand {
            r#type: Type::Connect.into(),
            connect: Some(CommandConnect {
                client_version: concat!("pgcapture ", env!("CARGO_PKG_VERSION")).to_owned(),
                auth_method_name,
                auth_data,
                protocol_version: Some(PROTOCOL_VERSION),
                proxy_to_broker_url: broker.proxy_target.clone(),
                feature_flags: Some(FeatureFlags {
                    supports_auth_refresh: Some(true),
                    ..FeatureFlags::default()
                }),
                ..CommandConnect::default()
            }),
            ..BaseCommand::default()
        });
        let response = link
            .wait_for_frame(|command| command.connected.is_some())
            .await;
        if matches!(response, Err(PulsarError::Login { .. })) {
            authenticator.rejected(&credentials).await;
        }
        let response = response?;
        let connected = response.command.connected.unwrap_or_default();
        link.server = ServerFeatures {
            supports_pip344: pip344::is_supported(&response.encoded_command)?,
            supports_fencing: supports_fencing(&connected.server_version),
        };
        link.message_bytes_max = connected
            .max_message_size
            .and_then(|bytes| usize::try_from(bytes).ok())
            .filter(|bytes| *bytes > 0)
            .unwrap_or(MESSAGE_BYTES_MAX);
        Ok(link)
    }

    /// Queues a command. It is sent during the next call that waits for input.
    pub(super) fn put(&mut self, command: BaseCommand) {
        put_command(&command, &mut self.output);
    }

    /// Sends a request with a new id and waits for its response. Frames that arrive before the
    /// response are discarded.
    pub(super) async fn request(
        &mut self,
        build: impl FnOnce(u64) -> BaseCommand,
    ) -> Result<BaseCommand, PulsarError> {
        self.put(build(self.next_request));
        self.response().await
    }

    /// Like [`Self::request`], for a command with fields that `BaseCommand` does not have.
    pub(super) async fn request_encoded(
        &mut self,
        build: impl FnOnce(u64) -> Vec<u8>,
    ) -> Result<BaseCommand, PulsarError> {
        put_encoded_command(&build(self.next_request), &mut self.output);
        self.response().await
    }

    /// Waits for the response to the request that was just queued.
    async fn response(&mut self) -> Result<BaseCommand, PulsarError> {
        let number = self.next_request;
        self.next_request += 1;
        let frame = self.wait_for_frame(|command| request_id_of(command) == Some(number));
        Ok(frame.await?.command)
    }

    async fn wait_for_frame(
        &mut self,
        is_it: impl Fn(&BaseCommand) -> bool,
    ) -> Result<Frame, PulsarError> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        loop {
            let next = timeout_at(deadline, self.next()).await;
            let frame = next.map_err(|_| self.unresponsive())??;
            let command = &frame.command;
            if let Some(error) = &command.error {
                return Err(PulsarError::from_broker(error.error, error.message.clone()));
            }
            if is_it(command) {
                return Ok(frame);
            }
            if command.close_producer.is_some() || command.close_consumer.is_some() {
                return Err(PulsarError::Closed { what: "topic" });
            }
        }
    }

    /// Returns the next frame that is not about the connection itself.
    pub(super) async fn next(&mut self) -> Result<Frame, PulsarError> {
        loop {
            while let Some(frame) = take_frame(&mut self.input)? {
                if !self.handle_control_command(&frame.command) {
                    return Ok(frame);
                }
            }
            let Self {
                stream,
                input,
                output,
                challenge,
                ..
            } = self;
            let driven = tokio::select! {
                driven = timeout(PING_AFTER, drive(stream, input, output)) => driven,
                credentials = finish(challenge) => {
                    self.put(auth_response(&credentials?));
                    continue;
                }
            };
            match driven {
                Ok(Ok(())) => self.is_ping_pending = false,
                Ok(Err(source)) => return Err(connection_error(&self.address, source)),
                Err(_) if self.is_ping_pending => return Err(self.unresponsive()),
                Err(_) => {
                    self.is_ping_pending = true;
                    self.put(BaseCommand {
                        r#type: Type::Ping.into(),
                        ping: Some(CommandPing {}),
                        ..BaseCommand::default()
                    });
                }
            }
        }
    }

    /// Handles connection-level commands: ping, pong and authentication challenge. Returns whether
    /// `command` was one of them.
    fn handle_control_command(&mut self, command: &BaseCommand) -> bool {
        if command.ping.is_some() {
            self.put(BaseCommand {
                r#type: Type::Pong.into(),
                pong: Some(CommandPong {}),
                ..BaseCommand::default()
            });
        } else if command.auth_challenge.is_some() {
            let authenticator = self.authenticator.clone();
            let credentials =
                async move { authenticator.credentials(&authenticator.access()?).await };
            self.challenge = Some(spawn(TaskKind::Tool, &self.address, credentials));
        } else {
            return command.pong.is_some();
        }
        true
    }

    fn unresponsive(&self) -> PulsarError {
        PulsarError::Unresponsive {
            address: self.address.clone(),
        }
    }
}

/// Writes pending output, and returns once some input has been read.
async fn drive(
    stream: &mut Box<dyn Duplex>,
    input: &mut BytesMut,
    output: &mut BytesMut,
) -> io::Result<()> {
    if input.capacity() - input.len() < READ_BYTES / 4 {
        input.reserve(READ_BYTES);
    }
    let read = poll_fn(|context| {
        while !output.is_empty() {
            match Pin::new(&mut *stream).poll_write(context, output)? {
                Poll::Ready(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(written) => output.advance(written),
                Poll::Pending => break,
            }
        }
        // A pending flush continues with the next poll.
        match Pin::new(&mut *stream).poll_flush(context)? {
            Poll::Ready(()) | Poll::Pending => {}
        }
        poll_read_buf(Pin::new(&mut *stream), context, input)
    });
    match read.await? {
        0 => Err(io::ErrorKind::ConnectionReset.into()),
        _ => Ok(()),
    }
}

/// Waits for the task and clears it. Never returns while there is no task. Cancellation-safe.
async fn finish(challenge: &mut Option<CredentialsTask>) -> Result<Credentials, PulsarError> {
    let Some(task) = challenge else {
        return pending().await;
    };
    let joined = task.join().await;
    *challenge = None;
    joined.map_err(|end| PulsarError::Access {
        what: format!("the task that renews the credentials {end}"),
    })?
}

/// There is no feature flag for fencing, so this parses a version such as `Pulsar Server2.10.5`. A
/// server that reports another format is assumed to be recent.
fn supports_fencing(server_version: &str) -> bool {
    let Some(version) = server_version.strip_prefix("Pulsar Server") else {
        return true;
    };
    let mut numbers = version.split('.').map(|number| number.parse().ok());
    let (major, minor) = (numbers.next().flatten(), numbers.next().flatten());
    major
        .zip(minor)
        .is_none_or(|version| version >= FENCING_SINCE)
}

fn auth_response(credentials: &Credentials) -> BaseCommand {
    BaseCommand {
        r#type: Type::AuthResponse.into(),
        auth_response: Some(CommandAuthResponse {
            response: credentials.binary().map(|(method, data)| AuthData {
                auth_method_name: Some(method),
                auth_data: Some(data),
            }),
            protocol_version: Some(PROTOCOL_VERSION),
            ..CommandAuthResponse::default()
        }),
        ..BaseCommand::default()
    }
}

/// Returns the id of the request that a command responds to.
fn request_id_of(command: &BaseCommand) -> Option<u64> {
    let success = command.success.as_ref().map(|it| it.request_id);
    let producer = command.producer_success.as_ref().map(|it| it.request_id);
    let lookup = command.lookup_topic_response.as_ref();
    let partitions = command.partition_metadata_response.as_ref();
    let last = command.get_last_message_id_response.as_ref();
    let stats = command.consumer_stats_response.as_ref();
    success
        .or(producer)
        .or(lookup.map(|it| it.request_id))
        .or(partitions.map(|it| it.request_id))
        .or(last.map(|it| it.request_id))
        .or(stats.map(|it| it.request_id))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fencing_needs_pulsar_2_11() {
        assert!(!supports_fencing("Pulsar Server2.10.5"));
        for recent in ["Pulsar Server2.11.0", "Pulsar Server4.0.8", "other"] {
            assert!(supports_fencing(recent), "{recent}");
        }
    }
}
