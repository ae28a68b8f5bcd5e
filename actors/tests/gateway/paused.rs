//! Shared helpers of the gateway tests. The clock is paused and jumps to the next timer whenever
//! all tasks are idle.

use pgcapture_actors::cursors::SubscriptionId;

/// Runs a test on an actix system, as a node does, with the clock paused.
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
