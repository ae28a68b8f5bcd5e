//! Runs tests on the same runtime as a node: actors on the current thread and tasks on worker
//! threads.

use std::{pin::Pin, time::Duration};

/// Overall timeout for a test that hangs in a wait without its own timeout.
const TEST_TIMEOUT: Duration = Duration::from_secs(600);

pub(crate) fn on_node_runtime(test: impl Future<Output = ()>) {
    run(Box::pin(test));
}

/// Not generic, so that the runtime is compiled once and not for each test.
fn run(test: Pin<Box<dyn Future<Output = ()> + '_>>) {
    let runtime = || {
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        builder.worker_threads(2).enable_all().build().unwrap()
    };
    let limited = async { tokio::time::timeout(TEST_TIMEOUT, test).await };
    let ended = actix::System::with_tokio_rt(runtime).block_on(limited);
    ended.expect("the test ends");
}
