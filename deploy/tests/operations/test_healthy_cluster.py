"""A cluster with every feature in use raises no alert, and fills the dashboard.

When test_alerts.py has run before, the other clusters in the same Prometheus still have firing alerts.
"""

import json
import math
import re
import time
from collections.abc import Iterator

import pytest
from servers import ROOT

from clusters import Source, run_webhook
from environment import Site
from prometheus import RULES
from support import eventually, get, run, tool

DASHBOARD = json.loads((ROOT / "deploy/grafana/pgcapture.json").read_text())
PANELS = [panel for panel in DASHBOARD["panels"] if panel["type"] != "row"]
QUERIES = [target["expr"] for panel in PANELS for target in panel["targets"]]


@pytest.fixture(scope="module")
def busy(site: Site) -> Iterator[Site]:
    """Gives the healthy cluster a steady load, a consumer, a finished dump, a sink and a logical replica."""
    # The faulty cluster has had a source of this name, whose gap must not be attributed to this one.
    source = Source(site.healthy_postgres, site.healthy, "dropped")
    # These two receive no changes, while their server writes WAL.
    for reader in ("slot", "log"):
        Source(site.healthy_postgres, site.healthy, f"idle_{reader}", f"--reader={reader}")
    with run_webhook() as target, site.healthy.consuming("dropped/search"):
        source.add_dump_source()
        source.add_sink("hook", target)
        source.add_replica("mirror", site.healthy_postgres)
        site.healthy.run("dump", "start", source.name, "--consumer=search", "--table=public.orders")
        with source.inserting(size=10_000):
            yield site


def wait_until_quiet(site: Site) -> None:
    """Waits for three seconds without a pending or firing alert. A busy machine can delay a scrape at any time."""

    def check() -> None:
        end = time.monotonic() + 3
        while time.monotonic() < end:
            assert [alert["labels"] for alert in site.prometheus.alerts(job=site.healthy.job)] == []
            time.sleep(0.25)

    site.prometheus.wait_for_evaluations()
    eventually(check)
    rules = [rule for group in site.prometheus.api("rules")["groups"] for rule in group["rules"]]
    assert {rule["name"]: rule["health"] for rule in rules} == dict.fromkeys(RULES, "ok")


def test_no_alert_fires(busy: Site) -> None:
    wait_until_quiet(busy)


@pytest.mark.parametrize("query", QUERIES, ids=range(len(QUERIES)))
def test_a_dashboard_query_returns_data(busy: Site, query: str) -> None:
    expanded = query.replace("$job", busy.healthy.job).replace("$__rate_interval", "1m")

    def check() -> None:
        assert any(map(math.isfinite, busy.prometheus.values(expanded))), query

    eventually(check)


def test_the_dashboard_has_units_and_variables(busy: Site) -> None:
    datasource, job = DASHBOARD["templating"]["list"]
    for panel in PANELS:
        assert panel["datasource"]["uid"] == f"${{{datasource['name']}}}"
        assert panel["fieldConfig"]["defaults"]["unit"]
    [(selector, label)] = re.findall(r"label_values\((.*), (\w+)\)", job["query"])
    assert busy.healthy.job in busy.prometheus.api(f"label/{label}/values", **{"match[]": selector})
    assert all('job="$job"' in query for query in QUERIES)


def test_rules_and_panels_use_only_metrics_that_nodes_export(busy: Site) -> None:
    """A misspelt name in one term of an `or` would otherwise go unnoticed."""
    expressions = " ".join([*QUERIES, *(rule["expr"] for rule in RULES.values())])
    used = set(re.findall(r"\b(?:pgcapture|process)_\w+", expressions))
    assert used - set(busy.prometheus.api("label/__name__/values")) == set()


def test_promtool_accepts_the_metrics(busy: Site) -> None:
    findings = set()
    for node in busy.healthy.nodes:
        status, text = get(f"http://{node.metrics}/metrics")
        assert status == 200
        findings.update(run(tool("promtool"), "check", "metrics", stdin=text, exit_codes=(0, 3)).splitlines())
    assert findings == set()


def test_no_alert_remains_after_a_failover(busy: Site) -> None:
    for node in (busy.healthy.leader(), busy.healthy.owner("dropped")):
        node.restart()
        busy.healthy.wait_until_up()
    busy.healthy.move("dropped")
    wait_until_quiet(busy)
