"""Fires each alert with a real fault, follows its runbook."""

import os
import signal
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import psycopg
import pytest

from clusters import Cluster, Source, run_webhook
from environment import Site
from runbook import Incident
from support import eventually, get

SOURCE_URL = "postgres://pgcapture@db.internal/shop"


@contextmanager
def captured(site: Site, cluster: Cluster, name: str, *flags: str) -> Iterator[Source]:
    """Adds a source for one test. Its removal must end its alerts."""
    yield Source(site.postgres, cluster, name, *flags)
    cluster.run("source", "rm", name, "--yes")


def move_source(site: Site, cluster: Cluster, source: str) -> None:
    owner = cluster.move(source)
    site.prometheus.wait_for(f'pgcapture_slot_state{{instance="{owner.metrics}", source="{source}"}} == 1')


def add_stopped_consumer(cluster: Cluster, uri: str) -> None:
    with cluster.consuming(uri):
        cluster.run("consumer", "show", uri, "--until=caught-up")


def transfer_leadership(cluster: Cluster) -> None:
    leader = cluster.leader()
    cluster.run("cluster", "transfer", next(node.name for node in cluster.nodes if node is not leader))


def test_a_job_with_two_clusters_and_then_without_targets(site: Site) -> None:
    job = "pgcapture-mixed"
    Incident(site.prometheus, site.healthy, "PgcaptureSeveralLeaders", job=job).confirm()
    site.prometheus.remove_targets(job)
    Incident(site.prometheus, site.healthy, "PgcaptureMetricsMissing", job=job).confirm()


def test_a_paused_source(site: Site) -> None:
    with captured(site, site.faulty, "paused") as source:
        site.faulty.run("source", "pause", source.name)
        paused = Incident(site.prometheus, site.faulty, "PgcaptureSourcePaused", source=source.name)
        paused.confirm({SOURCE_URL: source.url})
        paused.fix()
        paused.wait_until_resolved()


def test_a_database_that_refuses_connections_and_whose_source_is_then_removed(site: Site) -> None:
    with captured(site, site.faulty, "refused") as source, psycopg.connect(site.postgres, autocommit=True) as server:
        server.execute("ALTER DATABASE refused ALLOW_CONNECTIONS false")
        server.execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'refused'")
        down = Incident(site.prometheus, site.faulty, "PgcaptureSourceDown", source=source.name)
        down.confirm()
        site.faulty.run("source", "pause", source.name)
        server.execute("ALTER DATABASE refused ALLOW_CONNECTIONS true")
        site.prometheus.wait_for('ALERTS{alertname="PgcaptureSourcePaused", source="refused"}')
    down.wait_until_resolved()
    Incident(site.prometheus, site.faulty, "PgcaptureSourcePaused", source=source.name).wait_until_resolved()


def test_a_publication_that_omits_deletes(site: Site) -> None:
    with captured(site, site.faulty, "partial") as source:
        source.sql("ALTER PUBLICATION pgcapture_partial SET (publish = 'insert, update')")
        Incident(site.prometheus, site.faulty, "PgcaptureSourceWarning", source=source.name, code="PGC-S81").confirm()


def test_a_walsender_that_is_frozen_and_then_blocked_in_a_backlog(site: Site) -> None:
    with captured(site, site.faulty, "frozen", "--reader=slot", "--option=poll_slot=false") as source:
        source.sql("CREATE TYPE mood AS ENUM ('sad'); ALTER TABLE orders ADD mood mood")
        site.faulty.run("source", "show", source.name, "--until=caught-up")
        [(walsender,)] = source.sql("SELECT active_pid FROM pg_replication_slots WHERE database = 'frozen'")
        stalled = Incident(site.prometheus, site.faulty, "PgcaptureSourceStalled", source=source.name)
        lagging = Incident(site.prometheus, site.faulty, "PgcaptureSourceLagging", source=source.name)
        with psycopg.connect(source.url) as blocker:
            os.kill(walsender, signal.SIGSTOP)
            try:
                # The node measures its backlog once it has received an old transaction that spans much WAL.
                source.write_wal(segments=1)
                source.insert()
                source.sql("INSERT INTO orders (mood) VALUES ('sad')")
                source.write_wal(segments=2)
                with source.inserting(size=20_000):
                    stalled.confirm({SOURCE_URL: source.url})
                # The walsender reads this catalog when it reaches the row with the enum.
                blocker.execute("LOCK pg_enum")
            finally:
                os.kill(walsender, signal.SIGCONT)
            lagging.confirm()
        lagging.wait_until_resolved()
        stalled.wait_until_resolved()


def test_a_stopped_consumer_retains_wal_also_after_its_source_moves(site: Site) -> None:
    cluster = site.faulty
    with captured(site, cluster, "stopped", "--wal-budget=32MiB") as source:
        add_stopped_consumer(cluster, "stopped/search")
        source.insert()
        source.write_wal(segments=3)
        consumer = {"stream": source.name, "consumer": "search"}
        lagging = Incident(site.prometheus, cluster, "PgcaptureConsumerLagging", **consumer)
        disconnected = Incident(site.prometheus, cluster, "PgcaptureConsumerDisconnected", **consumer)
        high = Incident(site.prometheus, cluster, "PgcaptureRetainedWalHigh", source=source.name)
        near_limit = Incident(site.prometheus, cluster, "PgcaptureRetainedWalNearLimit", source=source.name)
        incidents = (lagging, disconnected, high, near_limit)
        for incident in incidents:
            incident.confirm({SOURCE_URL: source.url})
        move_source(site, cluster, source.name)
        site.prometheus.wait_for_evaluations()
        for incident in incidents:
            incident.confirm()
        near_limit.fix()
        disconnected.fix()
        for incident in incidents:
            incident.wait_until_resolved()


def test_a_dropped_slot(site: Site) -> None:
    with captured(site, site.faulty, "dropped") as source:
        source.add_dump_source()
        site.faulty.run("source", "pause", source.name)

        def drop_slot() -> None:
            idle = "pg_replication_slots WHERE database = 'dropped' AND NOT active"
            assert source.sql(f"SELECT pg_drop_replication_slot(slot_name) FROM {idle}")

        eventually(drop_slot)
        site.faulty.run("source", "resume", source.name)
        gap = Incident(site.prometheus, site.faulty, "PgcaptureGap", source=source.name)
        down = Incident(site.prometheus, site.faulty, "PgcaptureSourceDown", source=source.name)
        gap.confirm()
        down.confirm()
        gap.fix()
        down.wait_until_resolved()
        # Consumers still lack the lost changes, so accepting the gap must not end this alert.
        gap.confirm()


def test_a_dump_without_a_consumer_and_then_without_privileges(site: Site) -> None:
    cluster = site.faulty
    with captured(site, cluster, "dumped") as source:
        source.sql("CREATE ROLE reader LOGIN REPLICATION; GRANT SELECT ON orders TO reader")
        source.add_dump_source(source.url.replace("postgres@", "reader@"))
        dump = cluster.json("dump", "start", source.name, "--consumer=search", "--table=public.orders", "--detach")[
            "id"
        ]
        stalled = Incident(site.prometheus, cluster, "PgcaptureDumpStalled", stream=source.name, consumer="search")
        stalled.confirm({"d-41": dump})
        source.sql("REVOKE SELECT ON orders FROM reader")
        with cluster.consuming("dumped/search"):
            failed = Incident(site.prometheus, cluster, "PgcaptureDumpFailed")
            failed.confirm({"d-41": dump})
            transfer_leadership(cluster)
            source.sql("GRANT SELECT ON orders TO reader")
            eventually(failed.fix)
            cluster.run("dump", "watch", dump)
            failed.wait_until_resolved()
            stalled.wait_until_resolved()


def test_a_sink_whose_target_is_down_and_then_needs_a_resync(site: Site) -> None:
    cluster = site.faulty
    with run_webhook() as target, captured(site, cluster, "hooked") as source:
        source.add_dump_source()
        source.add_sink("hook", target, "--option=resync=manual")
        target.status = 503
        source.insert()
        down = Incident(site.prometheus, cluster, "PgcaptureSinkDown", sink="hook")
        lagging = Incident(site.prometheus, cluster, "PgcaptureSinkLagging", sink="hook")
        stale = Incident(site.prometheus, cluster, "PgcaptureSinkStale", sink="hook")
        down.confirm()
        lagging.confirm()
        target.status = 204
        down.fix()
        cluster.run("sink", "set", "hook", "exclude_columns=public.orders.note")
        stale.confirm()
        stale.fix()
        for incident in (down, lagging, stale):
            incident.wait_until_resolved()
        cluster.run("sink", "rm", "hook", "--yes")


def test_a_replica_that_is_locked_and_then_conflicts(site: Site) -> None:
    cluster = site.faulty
    with captured(site, cluster, "copied") as source:
        copy = source.add_replica("mirror", site.postgres)
        lagging = Incident(site.prometheus, cluster, "PgcaptureReplicaLagging", replica="mirror")
        down = Incident(site.prometheus, cluster, "PgcaptureReplicaDown", replica="mirror")
        with psycopg.connect(copy.url) as blocker:
            blocker.execute("LOCK orders; DELETE FROM orders")
            source.sql("UPDATE orders SET note = 'changed'")
            lagging.confirm({"postgres://pgcapture@replica.internal/shop": copy.url})
        down.confirm()
        move_source(site, cluster, source.name)
        down.fix()
        down.wait_until_resolved()
        lagging.wait_until_resolved()
        cluster.run("replica", "rm", "mirror", "--yes")


def test_a_replica_that_lacks_a_constraint(site: Site) -> None:
    cluster = site.faulty
    with captured(site, cluster, "checked") as source:
        copy = source.add_replica("drifted", site.postgres)
        cluster.run("replica", "set", "drifted", "--schema-check=1s")
        copy.sql("ALTER TABLE orders DROP CONSTRAINT orders_pkey")
        differs = Incident(site.prometheus, cluster, "PgcaptureReplicaMayDiffer", replica="drifted")
        differs.confirm()
        differs.fix()
        differs.wait_until_resolved()
        cluster.run("replica", "rm", "drifted", "--yes")


def test_repeated_elections(site: Site) -> None:
    term = f'max(pgcapture_raft_term{{job="{site.faulty.job}"}})'
    while not site.prometheus.alerts(alertname="PgcaptureFrequentElections", job=site.faulty.job):
        eventually(lambda: transfer_leadership(site.faulty))
        site.prometheus.wait_for(f"{term} >= {site.faulty.json('cluster', 'status')['term']}")
    Incident(site.prometheus, site.faulty, "PgcaptureFrequentElections").confirm()


def test_losing_the_leader_and_then_quorum(site: Site) -> None:
    cluster = site.faulty
    first = cluster.leader()
    first.kill()
    member_down = Incident(site.prometheus, cluster, "PgcaptureMemberDown", member=first.name)
    not_scraped = Incident(site.prometheus, cluster, "PgcaptureScrapeFailing", instance=first.metrics)
    no_leader = Incident(site.prometheus, cluster, "PgcaptureNoLeader")
    member_down.confirm()
    not_scraped.confirm()
    no_leader.wait_until_resolved()
    # The leader survives, and must notice that it has no quorum.
    leader = cluster.leader()
    second = next(node for node in cluster.nodes if node not in (first, leader))
    second.kill()
    no_leader.confirm()
    first.start()
    second.start()
    for incident in (no_leader, member_down, not_scraped):
        incident.wait_until_resolved()


def test_a_certificate_that_expires_tomorrow(site: Site) -> None:
    site.single.run("cert", "issue", "n1", "--host=n1.internal", "--days=1", "--force")
    labels = {"instance": site.single.nodes[0].metrics, "certificate": "node"}
    expiring = Incident(site.prometheus, site.single, "PgcaptureCertificateExpiring", **labels)
    expiring.confirm()
    expiring.fix()
    expiring.wait_until_resolved()


def test_retention_overtakes_a_consumer(site: Site) -> None:
    cluster = site.single
    with captured(site, cluster, "overtaken") as source:
        source.add_dump_source()
        add_stopped_consumer(cluster, "overtaken/search")
        for _ in range(8):
            source.insert(count=10, size=100_000)
        overtaken = Incident(
            site.prometheus, cluster, "PgcaptureConsumerOvertaken", stream=source.name, consumer="search"
        )
        overtaken.confirm()
        overtaken.fix()
        overtaken.wait_until_resolved()


def test_a_flipped_bit_in_the_change_log(site: Site) -> None:
    cluster, node = site.single, site.single.nodes[0]
    with captured(site, cluster, "flipped") as source:
        for _ in range(3):
            source.insert(count=10, size=100_000)
        cluster.run("source", "show", source.name, "--until=caught-up")
        # A restart empties the node's cache, so that it reads the file.
        node.restart()
        cluster.run("source", "show", source.name, "--until=caught-up")
        segment = min(file for file in (node.data / "logs/flipped").iterdir() if file.stat().st_size > 500_000)
        with segment.open("r+b") as file:
            file.seek(file.read().index(b"x" * 1000))
            file.write(b"y")
        with pytest.raises(AssertionError, match="corrupt"):
            cluster.run("tail", source.name, "--from=earliest", "--exit-at-end")
        Incident(
            site.prometheus, cluster, "PgcaptureChangeLogCorrupt", source=source.name, instance=node.metrics
        ).confirm()


def test_a_disk_that_fills_up(site: Site) -> None:
    cluster, node = site.single, site.single.nodes[0]
    if not node.data.is_mount():
        pytest.skip("mounting a small disk needs root")
    low = Incident(site.prometheus, cluster, "PgcaptureDiskLow", instance=node.metrics)
    filler = node.data / "filler"
    with captured(site, cluster, "cramped") as source:
        low.wait_until_resolved()
        try:
            with pytest.raises(OSError, match="No space left"), filler.open("wb", buffering=0) as file:
                while True:
                    file.write(bytes(1 << 20))
            source.insert()
            low.confirm()
        finally:
            filler.unlink()
        low.wait_until_resolved()
        cluster.run("source", "show", source.name, "--until=caught-up")


def test_consumers_that_stall_on_large_rows(site: Site) -> None:
    cluster, node = site.single, site.single.nodes[0]
    node.restart("--set=limits.memory=128MiB", "--set=limits.max_row=8MiB", "--set=log.retention.size=1GiB")
    with captured(site, cluster, "bulky") as source, ExitStack() as consumers:
        # Consumers at the same position would share their rows, so each starts at another one.
        starts = []
        for _ in range(10):
            starts.append(source.sql("SELECT pg_current_wal_lsn()::text")[0][0])
            source.insert(size=8_000_000)
        cluster.run("source", "show", source.name, "--until=caught-up")
        site.prometheus.wait_for_evaluations()
        for number, start in enumerate(starts):
            consumers.enter_context(cluster.consuming(f"bulky/stalled{number}", start, stalls=True))
        Incident(site.prometheus, cluster, "PgcaptureMemoryPressure", instance=node.metrics).confirm()


def test_a_node_that_keeps_crashing(site: Site) -> None:
    node = site.single.nodes[0]
    while not site.prometheus.alerts(alertname="PgcaptureNodeRestarting", job=site.single.job):
        node.restart()
        site.prometheus.wait_for_evaluations()
        # The rule sees a restart as a fall in CPU time, so the node must first use more than its startup does.
        for _ in range(50):
            get(f"http://{node.metrics}/metrics")
        site.prometheus.wait_for_evaluations()
    Incident(site.prometheus, site.single, "PgcaptureNodeRestarting", instance=node.metrics).confirm()
