//! Whether anybody listens at an address: the one proof of death that a network can give.
//!
//! A refused connection says that the host lives and the process does not. Silence, and every other failure
//! (no route, a name that cannot be looked up, no file handle left here), prove nothing.

use std::{
    io::{self, ErrorKind},
    time::Duration,
};

use tokio::{net::TcpStream, time::timeout};

/// What became of a connection.
#[derive(Debug)]
pub(crate) enum Knock {
    /// It was taken.
    Taken,
    /// It was refused: nobody listens there.
    Refused,
    /// Nothing is known, and why.
    Unknown(String),
}

impl Knock {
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

/// Tries an address (`host:port`), for no longer than this.
pub(crate) async fn knock(address: &str, most: Duration) -> Knock {
    match timeout(most, TcpStream::connect(address)).await {
        Ok(Ok(_)) => Knock::Taken,
        Ok(Err(error)) => Knock::of_failure(&error),
        Err(_) => Knock::Unknown(format!("no answer within {most:?}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{listening, refusing, silent};

    #[tokio::test]
    async fn only_a_refusal_is_one() {
        let most = Duration::from_secs(10);
        let (_listener, address) = listening();
        assert!(matches!(knock(&address, most).await, Knock::Taken));
        assert!(knock(refusing(), most).await.is_refused());
        let (_full, address) = silent().await;
        for knocked in [
            knock("n2", most).await,
            knock(&address, Duration::from_millis(100)).await,
            Knock::of_failure(&ErrorKind::NetworkUnreachable.into()),
        ] {
            assert!(matches!(knocked, Knock::Unknown(_)), "{knocked:?}");
        }
    }
}
