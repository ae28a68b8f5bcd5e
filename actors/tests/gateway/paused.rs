//! What the gateway's tests share. Their time stands still, and jumps to the next thing that is due whenever everybody waits.

use pgcapture_actors::cursors::SubscriptionId;

/// Runs a test as a node runs, with time paused.
pub(crate) fn run(test: impl Future<Output = ()>) {
    let runtime = || {
        tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .start_paused(true)
            .build()
            .unwrap()
    };
    actix::System::with_tokio_rt(runtime).block_on(test);
}

pub(crate) fn shop() -> SubscriptionId {
    SubscriptionId {
        stream: "shop".to_owned(),
        consumer: "shop".to_owned(),
    }
}
