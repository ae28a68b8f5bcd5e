//! Tests `pgcapture dev --nodes 3` from the user's side: real nodes, with faults injected and
//! repaired by other commands.

use std::{fs, path::Path};

use pgcapture_harness::{Result, Running, Server, Shell, until};
use rustix::process::{Pid, Signal, test_kill_process};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::{DEV, entries, serve, shell};

/// Starts a cluster whose control socket is in the shell's temporary directory.
async fn start(options: &str) -> Result<(Shell, Running)> {
    let mut shell = shell()?;
    let line = format!("dev --nodes 3 --port 0 {options}");
    let words = format!("dev cluster, 3 nodes … pgcapture dev kill 2 … {DEV}");
    let dev = serve(&mut shell, &line, &words).await?;
    Ok((shell, dev))
}

/// Returns the field `name` of every node in `dev status`.
async fn nodes(shell: &Shell, name: &str) -> Result<Value> {
    let status = shell.json("dev status").await?;
    let nodes = status["nodes"].as_array().into_iter().flatten();
    Ok(nodes.map(|node| node[name].clone()).collect())
}

async fn processes(shell: &Shell) -> Result<Vec<Pid>> {
    let pids: Vec<i32> = serde_json::from_value(nodes(shell, "pid").await?)?;
    Ok(pids.into_iter().filter_map(Pid::from_raw).collect())
}

/// Returns whether a process is running. A zombie does not count.
fn is_running(pid: Pid) -> bool {
    let status = fs::read_to_string(format!("/proc/{}/stat", pid.as_raw_nonzero()));
    let is_dead = status.is_ok_and(|text| text.contains(") Z "));
    !is_dead && test_kill_process(pid).is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_injects_and_heals_node_faults_and_cleans_up_on_exit() -> Result<()> {
    let (shell, mut dev) = start("").await?;
    let states = async || nodes(&shell, "state").await;
    assert_eq!(states().await?, json!(["running", "running", "running"]));
    let table = "dev status # NODE  NAME  STATE\ndev kill 2 # killed n2";
    shell.run(table).await?;
    assert_eq!(states().await?, json!(["running", "dead", "running"]));
    shell
        .run(
            "dev kill 2 # 7: next: pgcapture dev start 2
             dev start n2
             dev start 2 # 7
             dev pause 3",
        )
        .await?;
    assert_eq!(states().await?, json!(["running", "running", "paused"]));
    shell
        .run(
            "dev resume 3
             dev kill 9 # 4
             dev kill none # 2
             dev partition '1|2,3'",
        )
        .await?;
    let cut = nodes(&shell, "cut_off_from").await?;
    assert_eq!(cut, json!([[2, 3], [1], [1]]));
    shell.run("dev heal").await?;

    let processes = processes(&shell).await?;
    assert_eq!(processes.len(), 3);
    assert_eq!(dev.terminate(Signal::TERM).await?, Some(0));
    assert!(!processes.into_iter().any(is_running));
    assert_eq!(entries(&shell.temporary()), [""; 0]);
    shell.run("dev kill 1 # 6").await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn killing_dev_kills_its_nodes_including_a_paused_one() -> Result<()> {
    // If possible, put the data on a different file system from the temporary directory.
    let memory = Path::new("/dev/shm");
    let data = if memory.is_dir() {
        TempDir::new_in(memory)?
    } else {
        TempDir::new()?
    };
    let (shell, dev) = start(&format!("--data {}", data.path().display())).await?;
    shell.run("dev pause 3").await?;
    let processes = processes(&shell).await?;
    assert!(processes.iter().all(|pid| is_running(*pid)));
    dev.signal(Signal::KILL)?;
    until(
        "the nodes to exit and their files to be removed",
        async || {
            let left = [entries(&shell.temporary()), entries(data.path())].concat();
            let is_cleaned_up = left.is_empty() && !processes.iter().any(|pid| is_running(*pid));
            is_cleaned_up.then_some(()).ok_or(format!("{left:?}"))
        },
    )
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_cleans_up_an_external_server_when_its_control_socket_fails() -> Result<()> {
    let server = Server::start().await?;
    let mut shell = shell()?;
    // The nodes listen on consecutive ports from this one, so choose it below the ephemeral port
    // range.
    let is_free = |port| std::net::TcpListener::bind(("127.0.0.1", port)).is_ok();
    let port = (20_000..30_000)
        .find(|port| (*port..port + 8).all(is_free))
        .expect("free ports");
    // Occupy the control socket's path.
    let taken = format!("pgcapture-dev-{port}.sock");
    fs::create_dir(shell.temporary().join(&taken))?;
    shell.set("URL", &server.url("postgres"));
    let rejected = format!("dev --nodes 2 --port {port} --pg $URL # 1: cannot create a socket at");
    shell.run(&rejected).await?;
    assert_eq!(entries(&shell.temporary()), [taken]);
    let left = "SELECT slot_name FROM pg_replication_slots \
                UNION ALL SELECT pubname FROM pg_publication";
    let left = server.sql(left).await?;
    assert!(left.is_empty(), "{left:?}");
    Ok(())
}

/// Returns the ids of the inserted orders in `tail` output, in output order.
fn inserted(seen: &str) -> Vec<u64> {
    let lines = seen.lines();
    let ids = lines.filter_map(|line| {
        let (_, row) = line.split_once("INSERT public.orders id=")?;
        row.split(' ').next()?.parse().ok()
    });
    ids.collect()
}

/// Waits until `tail` has printed 20 more orders.
async fn wait_for_more_orders(tail: &Running) -> Result<()> {
    let wanted = inserted(&tail.output()).len() + 20;
    until("more orders", async || {
        let count = inserted(&tail.output()).len();
        let is_there = count >= wanted;
        is_there.then_some(()).ok_or(format!("{count} of {wanted}"))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_continues_on_another_node_when_its_owner_is_killed() -> Result<()> {
    let (mut shell, mut dev) = start("--load orders:200/s").await?;
    let endpoints = nodes(&shell, "endpoint").await?;
    let third = endpoints[2].as_str().unwrap_or_default();
    shell.set("THIRD", &format!("--endpoint {third}"));
    shell
        .run(
            "cluster health --until healthy $THIRD
             slot move orders n1 $THIRD
             slot ls --until healthy $THIRD",
        )
        .await?;
    let mut tail = shell.start("tail orders --table orders $THIRD")?;
    tail.until_output("INSERT public.orders").await?;

    shell.run("dev kill 1").await?;
    let has_moved = |slots: &Value| slots[0]["owner"] != "n1" && slots[0]["state"] == "following";
    shell.until("slot ls $THIRD", has_moved).await?;
    wait_for_more_orders(&tail).await?;
    // Commands connect to the first node by default. With that node down, they use the next one if
    // `dev` lists its running nodes in time, so retry.
    let is_listed = |slots: &Value| slots[0]["source"] == "orders";
    shell.until("slot ls", is_listed).await?;
    shell.until("cluster status", Value::is_object).await?;
    shell
        .run(
            "dev start 1
             cluster health --until healthy $THIRD",
        )
        .await?;
    wait_for_more_orders(&tail).await?;
    assert_eq!(tail.terminate(Signal::INT).await?, Some(130));
    // The load inserts consecutive ids, so a missing or duplicate row is visible.
    let ids = inserted(&tail.output());
    let is_next = |pair: &[u64]| pair[0] + 1 == pair[1];
    assert!(ids.windows(2).all(is_next), "{ids:?}");
    assert_eq!(dev.terminate(Signal::TERM).await?, Some(0));
    Ok(())
}
