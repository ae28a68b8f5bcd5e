"""One Prometheus scrapes three clusters: a healthy one, one for planted faults, and a single node with tight limits."""

from collections.abc import Iterator
from contextlib import ExitStack

import pytest
from servers import run_postgres

from clusters import run_cluster
from environment import Site
from prometheus import run_prometheus, scrape_job, shortened_rules
from support import small_disk, tool

TIGHT_LIMITS = """
[limits]
max_row = "1MiB"
[log]
segment = "1MiB"
compress = false
retention = { size = "4MiB" }
"""


@pytest.fixture(scope="session")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    tool("prometheus")
    with ExitStack() as stack:
        directories = {name: tmp_path_factory.mktemp(name) for name in ("healthy", "faulty", "single")}
        stack.enter_context(small_disk(directories["single"] / "n1"))
        healthy, faulty, single = clusters = [
            stack.enter_context(run_cluster(f"pgcapture-{name}", directories[name], size, config))
            for name, size, config in (("healthy", 3, ""), ("faulty", 3, ""), ("single", 1, TIGHT_LIMITS))
        ]
        jobs = [scrape_job(cluster.job, [node.metrics for node in cluster.nodes]) for cluster in clusters]
        jobs.append(scrape_job("pgcapture-mixed", [node.metrics for node in (*healthy.nodes, *single.nodes)]))
        prometheus = stack.enter_context(run_prometheus(tmp_path_factory.mktemp("prometheus"), jobs, shortened_rules()))
        servers = [stack.enter_context(run_postgres()) for _ in range(2)]
        for cluster in clusters:
            cluster.wait_until_up()
        yield Site(prometheus, healthy, faulty, single, *servers)
