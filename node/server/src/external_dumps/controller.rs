//! Pulls the ranges of one uri from an external controller with `DBLogController.PullDumpInfo`.

use std::time::Duration;

use pgcapture_engine::{backoff::Backoff, codes::dump_source::EXTERNAL_FAILED};
use pgcapture_proto::pgcapture::{
    DumpInfoRequest, db_log_controller_client::DbLogControllerClient,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, transport::Channel};

use super::{
    agent::Agent,
    connect::{channel, describe, failed},
    offers::Offers,
};
use crate::resolver::ExternalDumps;

const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(5));

/// A stream that lasted this long was healthy. Its failure counts as a new outage and logs a new
/// warning.
const HEALTHY_AFTER: Duration = Duration::from_secs(10);

/// How long a closing stream waits for the controller to read the last acknowledgement.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Offers the controller's ranges and reconnects after errors, until `stop`.
pub(super) async fn pull(source: &ExternalDumps, offers: &Offers, stop: &CancellationToken) {
    let (code, next, uri) = (EXTERNAL_FAILED.code, EXTERNAL_FAILED.next, &source.uri);
    let peers = channel("controller", &source.controller).and_then(|channel| {
        Ok((
            DbLogControllerClient::new(channel),
            Agent::new(&source.agent)?,
        ))
    });
    let (mut client, agent) = match peers {
        Ok(peers) => peers,
        Err(error) => return tracing::error!(code, next, uri, "dumps are disabled: {error}"),
    };
    let mut backoff = RECONNECT_BACKOFF;
    while !stop.is_cancelled() {
        let started = Instant::now();
        let Err(status) = serve_stream(&mut client, uri, &agent, offers, stop).await else {
            return;
        };
        if started.elapsed() >= HEALTHY_AFTER {
            backoff.reset();
        }
        if backoff.failure_count() == 0 {
            let error = failed("controller", &source.controller, describe(&status));
            tracing::warn!(code, next, uri, "cannot pull dumps; retrying: {error}");
        }
        let pause = sleep(backoff.next_delay(rand::random()));
        stop.run_until_cancelled(pause).await;
    }
}

/// Serves one stream until it fails, or until `stop`.
async fn serve_stream(
    client: &mut DbLogControllerClient<Channel>,
    uri: &str,
    agent: &Agent,
    offers: &Offers,
    stop: &CancellationToken,
) -> Result<(), Status> {
    let closed = || Status::unavailable("the stream has ended");
    let (requests, outbound) = mpsc::channel(1);
    let first = DumpInfoRequest {
        uri: uri.to_owned(),
        requeue_reason: String::new(),
    };
    requests.send(first).await.map_err(|_| closed())?;
    // A Go controller sends its response headers only with the first range.
    let call = client.pull_dump_info(ReceiverStream::new(outbound));
    let Some(response) = stop.run_until_cancelled(call).await else {
        return Ok(());
    };
    let mut ranges = response?.into_inner();
    while let Some(range) = stop.run_until_cancelled(ranges.message()).await {
        let (number, ended) = offers.add(range?.ok_or_else(closed)?, agent.clone());
        let requeue_reason = tokio::select! {
            biased;
            Ok(reason) = ended => reason,
            () = stop.cancelled() => break,
            // The controller sends nothing while a range is in progress, so any event here ends the stream.
            end = ranges.message() => {
                offers.end(number, String::new());
                return Err(end.err().unwrap_or_else(closed));
            }
        };
        let reply = DumpInfoRequest {
            uri: String::new(),
            requeue_reason,
        };
        requests.send(reply).await.map_err(|_| closed())?;
    }
    drop(requests);
    let drained = async { while let Ok(Some(_)) = ranges.message().await {} };
    if timeout(CLOSE_TIMEOUT, drained).await.is_err() {
        tracing::debug!(
            uri,
            "the controller did not close its stream; the last range may be repeated"
        );
    }
    Ok(())
}
