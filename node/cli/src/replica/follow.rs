//! Shows the progress of a replica's initial copy until the replica reaches the `following` state.
//!
//! This module only polls. Ctrl-C, a lost connection or a closed terminal does not affect the copy.
//! Polling is retried if the node is briefly unreachable.

use std::time::Duration;

use pgcapture_api::replica::ReplicaView;
use pgcapture_proto::admin::v1::GetReplicaRequest;
use tokio::time::{Instant, sleep};

use crate::{
    Failure, Global, connect,
    interrupt::Interrupt,
    screen::{Progress, ProgressDisplay},
    show::{
        output,
        replica::{halted, progress_text},
    },
};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Shows progress until the replica is `following`. `give_up` is the command that would remove it.
pub(crate) async fn until_following(
    global: &Global,
    name: &str,
    give_up: &str,
) -> Result<ReplicaView, Failure> {
    let mut interrupt = Interrupt::listen()?;
    let mut screen = ProgressDisplay::new(global);
    let ended = tokio::select! {
        ended = follow(global, name, &mut screen) => Some(ended),
        () = interrupt.recv() => None,
    };
    screen.clear();
    match ended {
        Some(followed) => followed,
        None => {
            output::stderr(&format!(
                "the initial copy of {name} continues in the background; watch it with: pgcapture replica \
                 show {name} --watch\n  or cancel it with: pgcapture {give_up} --yes\n"
            ));
            Err(Failure::interrupted())
        }
    }
}

async fn follow(
    global: &Global,
    name: &str,
    screen: &mut ProgressDisplay<'_>,
) -> Result<ReplicaView, Failure> {
    let mut seen_at = Instant::now();
    loop {
        match poll(global, name).await {
            Ok(replica) => {
                seen_at = Instant::now();
                if replica.state == "following" {
                    return Ok(replica);
                }
                if let Some(failure) = halted(&replica) {
                    return Err(failure);
                }
                // A new replica has no state until its worker has started.
                if replica.state != "unknown" || replica.trouble.is_some() {
                    screen.show(&replica);
                }
            }
            Err(failure) if failure.exit == 4 => {
                let text =
                    format!("replica {name} was removed before its initial copy had finished");
                let next =
                    "no action is needed if you cancelled it; otherwise add it again".to_owned();
                return Err(Failure {
                    text,
                    next,
                    ..failure
                });
            }
            // Exit code 6 means that the node is unreachable. Any other failure is the node's
            // response.
            Err(failure) if failure.exit != 6 => return Err(failure),
            Err(failure) if seen_at.elapsed() >= global.timeout.0 => {
                let next = format!(
                    "the initial copy continues when its node is up; then run: pgcapture replica \
                         show {name}"
                );
                return Err(failure.next(next));
            }
            Err(failure) => screen.report_unreachable(&failure.text),
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn poll(global: &Global, name: &str) -> Result<ReplicaView, Failure> {
    let name = name.to_owned();
    let mut client = connect::replicas(global).await?;
    let replica = client.get_replica(GetReplicaRequest { name }).await?;
    Ok(ReplicaView::from(replica.into_inner()))
}

impl Progress for ReplicaView {
    fn heading(&self) -> String {
        format!("copying {} to {}", self.source, self.name)
    }

    fn ratio(&self) -> f64 {
        self.copied_ratio()
    }

    fn text(&self) -> String {
        progress_text(self)
    }

    fn waits_for(&self) -> Option<&str> {
        self.diagnostic_code()
    }
}
