//! Waits until the node has stored a subscription. A new subscription that starts at the latest change is
//! then certain to receive the program's next write.
//!
//! A node sends nothing when it accepts a session. This module therefore opens an extra session without
//! credits and closes it at once. Its final status proves that the subscription is stored.

use std::{future::poll_fn, sync::Arc, time::Duration};

use tonic::transport::Endpoint;

use crate::{backoff::Backoff, error::Error, link::Plan};

/// How long to wait while the node reports temporary failures, such as an election.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns once the subscription exists or is rejected, or after a timeout. Returns no error, because the
/// stream's main session reports and retries any failure.
pub(crate) async fn until_subscribed(plan: &Plan, endpoint: &Endpoint) {
    let mut probe = Plan {
        shared: Arc::default(),
        credits: None,
        ..plan.clone()
    };
    let parameters = &mut probe.init.parameters.get_or_insert_default().fields;
    if parameters
        .get("Start")
        .is_some_and(|it| *it != "latest".into())
    {
        return;
    }
    parameters.insert("Credits".to_owned(), 0.into());
    let attempts = async {
        let mut backoff = Backoff::default();
        while let Err(error) = run(probe.clone(), endpoint.clone()).await {
            tracing::debug!(%error, "cannot confirm that the subscription exists");
            if !error.is_retryable() {
                return;
            }
            tokio::time::sleep(backoff.next(rand::random())).await;
        }
    };
    if tokio::time::timeout(CONFIRM_TIMEOUT, attempts)
        .await
        .is_err()
    {
        tracing::warn!(
            uri = plan.init.uri,
            "the node has not confirmed the subscription; a new one starts only when the node accepts it"
        );
    }
}

async fn run(probe: Plan, endpoint: Endpoint) -> Result<(), Error> {
    let mut link = probe.open(endpoint).await?;
    link.session().close();
    while poll_fn(|cx| link.poll_message(cx)).await?.is_some() {}
    Ok(())
}
