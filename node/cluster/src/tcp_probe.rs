//! TCP probe: checks whether a process listens at an address.
//!
//! A refused connection is the only proof of a dead process that a network can give: the host is up
//! and the process is not. A timeout or any other failure (no route, a DNS failure, no free file
//! descriptor on this node) proves nothing.

use std::{
    io::{self, ErrorKind},
    time::Duration,
};

use tokio::{net::TcpStream, time::timeout};

/// The result of a TCP probe.
#[derive(Debug)]
pub(crate) enum ProbeResult {
    /// The connection was accepted.
    Accepted,
    /// The connection was refused, so no process listens at the address.
    Refused,
    /// The probe was inconclusive, for the given reason.
    Unknown(String),
}

impl ProbeResult {
    fn of_failure(error: &io::Error) -> Self {
        if error.kind() == ErrorKind::ConnectionRefused {
            return Self::Refused;
        }
        Self::Unknown(error.to_string())
    }

    pub(crate) const fn is_refused(&self) -> bool {
        matches!(self, Self::Refused)
    }
}

/// Probes an address (`host:port`), with the timeout `most`.
pub(crate) async fn tcp_probe(address: &str, most: Duration) -> ProbeResult {
    match timeout(most, TcpStream::connect(address)).await {
        Ok(Ok(_)) => ProbeResult::Accepted,
        Ok(Err(error)) => ProbeResult::of_failure(&error),
        Err(_) => ProbeResult::Unknown(format!("no response within {most:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{listening, refusing, silent};

    #[tokio::test]
    async fn only_a_refused_connection_is_classified_as_refused() {
        let most = Duration::from_secs(10);
        let (_listener, address) = listening();
        assert!(matches!(
            tcp_probe(&address, most).await,
            ProbeResult::Accepted
        ));
        assert!(tcp_probe(refusing(), most).await.is_refused());
        let (_full, address) = silent().await;
        for knocked in [
            tcp_probe("n2", most).await,
            tcp_probe(&address, Duration::from_millis(100)).await,
            ProbeResult::of_failure(&ErrorKind::NetworkUnreachable.into()),
        ] {
            assert!(matches!(knocked, ProbeResult::Unknown(_)), "{knocked:?}");
        }
    }
}
