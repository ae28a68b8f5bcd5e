"""Plants faults, and checks that an open overview names each cause without a reload.

No test fails for being slow. `pytest -s` prints how long each cause took to appear.
"""

import errno
import re
import time
from collections.abc import Iterator
from contextlib import contextmanager

import psycopg
import pytest
from playwright.sync_api import expect

from installation import Installation
from visitor import Visitor


def wait_until_healthy(visitor: Visitor) -> None:
    expect(visitor.verdict).to_contain_text("Everything is healthy")


@contextmanager
def naming(visitor: Visitor, fault: str, pattern: str) -> Iterator[None]:
    """The block plants a fault, which the verdict must then describe."""
    wait_until_healthy(visitor)
    began = time.monotonic()
    yield
    expect(visitor.verdict).to_contain_text(re.compile(pattern))
    print(f"\n{fault}: named after {time.monotonic() - began:.1f} s: {visitor.verdict.inner_text()!r}")


def test_a_stopped_consumer(operator: Visitor, installation: Installation) -> None:
    cluster, shop = installation.cluster, installation.shop
    with cluster.consuming("shop/search", start="latest"):
        cluster.run("consumer", "show", "shop/search", "--until=healthy")
    with naming(operator, "stopped consumer", r"Consumer shop/search is .* late: it has not been connected since"):
        shop.insert()
    expect(operator.verdict).to_contain_text("pgcapture consumer rm shop/search --yes")
    operator.check_layouts("overview-late")

    operator.verdict.get_by_role("link", name="Details").click()
    expect(operator.page.locator(".stages .longest")).to_contain_text("Log to session")
    lag = cluster.json("lag", "search")
    assert lag["cause"] == "not_connected"
    assert lag["delay_seconds"] == pytest.approx(sum(lag["stages"].values()), abs=1e-3)
    assert "it has not been connected since" in cluster.run("lag", "search")

    with cluster.consuming("shop/search", stalls=True):
        expect(operator.verdict).to_contain_text("it has acknowledged nothing since it connected")
        expect(operator.page.locator(".stages li").last).to_contain_text(re.compile(r"\d s"))
        assert cluster.json("lag", "shop/search")["stages"]["session_to_ack"] >= 5
        operator.check_layouts("consumer-late")
    cluster.run("consumer", "rm", "shop/search", "--yes")


def test_a_refusing_sink(operator: Visitor, installation: Installation) -> None:
    with naming(operator, "refusing sink", r"Sink hook is .*: it is retrying a failed write .*503"):
        installation.target.status = 503
        installation.shop.insert()
    installation.target.status = 204
    installation.cluster.run("sink", "resume", "hook")
    wait_until_healthy(operator)


def test_a_long_transaction(operator: Visitor, installation: Installation) -> None:
    with psycopg.connect(installation.shop.url, application_name="nightly report") as connection:
        with naming(operator, "long transaction", "Source shop has a long transaction"):
            connection.execute("INSERT INTO orders (note) VALUES ('open')")
        expect(operator.verdict).to_contain_text('application "nightly report"')
        fix = operator.verdict.locator("code").inner_text()
        assert fix == f"SELECT pg_terminate_backend({connection.info.backend_pid});"
    wait_until_healthy(operator)


def test_a_full_log_disk(operator: Visitor, installation: Installation) -> None:
    disk = installation.small_disk or pytest.skip("mounting a small file system requires root")
    installation.cluster.run("slot", "move", "shop", "n3")
    installation.cluster.run("source", "show", "shop", "--until=caught-up")
    try:
        with naming(operator, "full log disk", r"disk of .*n3 is full"):
            with pytest.raises(OSError) as full, (disk / "filler").open("wb", buffering=0) as filler:
                while True:
                    filler.write(bytes(1 << 20))
            assert full.value.errno == errno.ENOSPC
            installation.shop.sql(
                "INSERT INTO orders (note) SELECT string_agg(md5(random()::text), '')"
                " FROM generate_series(1, 100000) n GROUP BY n % 20"
            )
        expect(operator.verdict).to_contain_text("PGC-L01")
    finally:
        (disk / "filler").unlink(missing_ok=True)
    wait_until_healthy(operator)


def test_a_dead_node_and_then_no_quorum(operator: Visitor, installation: Installation) -> None:
    cluster, page = installation.cluster, operator.page
    _, second, third = cluster.nodes
    cluster.run("slot", "move", "shop", "n2")
    cluster.run("source", "show", "shop", "--until=caught-up")
    with naming(operator, "dead node", r"Node n2 is (down|not responding): 2 of 3 voters are up"):
        second.kill()
    cluster.run("source", "show", "shop", "--until=healthy")
    operator.open("/sources/shop")
    expect(operator.card("Failovers and moves").locator("tbody tr").first).to_contain_text(re.compile(r"n2.*\d m?s"))

    operator.open("/")
    third.kill()
    expect(operator.verdict).to_contain_text("The cluster has no quorum")
    expect(page.locator("#notices")).to_contain_text(re.compile(r"what node n1 knows.*confirmed by a quorum at .* ago"))
    expect(page.locator(".flow")).to_contain_text("mirror")
    operator.check_layouts("overview-no-quorum")
    for path in ("/lag", "/sources", "/sources/shop", "/sinks/hook", "/replicas", "/cluster", "/events"):
        operator.open(path)
        expect(page.locator("main .card").first).to_be_visible()

    operator.open("/")
    second.start()
    third.start()
    wait_until_healthy(operator)


def test_a_page_says_when_its_own_node_has_died(visitor: Visitor, installation: Installation) -> None:
    node = installation.cluster.node("n2")
    visitor.sign_in("monitor", installation.url("/", node))
    wait_until_healthy(visitor)
    node.kill()
    expect(visitor.page.get_by_role("alert")).to_contain_text(re.compile(r"This page is from .* UTC and cannot be"))
    node.start()
    # The restart has ended the session.
    expect(visitor.page.locator("h1")).to_have_text("Sign in")
    installation.cluster.run("cluster", "health", "--until=healthy")
