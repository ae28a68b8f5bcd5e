"""A three-node cluster with TLS and roles, and a shop that has every kind of destination."""

import http.client
import json
import os
import ssl
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from servers import run_postgres

from clusters import Cluster, Database, Node, Source, Webhook, run_cluster, run_webhook
from support import run

# Each token's secret is its name followed by "-secret".
TOKENS = {
    "operator": 'roles = ["operate"]',
    "monitor": 'roles = ["monitor"]',
    "analyst": 'roles = ["monitor", "read"]\nstreams = ["shop"]',
    "consumer": 'roles = ["read"]\nstreams = ["shop"]',
    "temporary": 'roles = ["monitor"]',
}


@dataclass
class Response:
    status: int
    headers: http.client.HTTPMessage
    text: str


def request(
    url: str,
    token: str = "",
    method: str = "GET",
    headers: Mapping[str, str] | None = None,
    body: str | None = None,
    certificate: tuple[str, str] | None = None,
) -> Response:
    """Sends exactly these headers, and follows no redirect."""
    scheme, _, rest = url.partition("://")
    address, _, path = rest.partition("/")
    tls = ssl.create_default_context()
    tls.check_hostname, tls.verify_mode = False, ssl.CERT_NONE
    if certificate:
        tls.load_cert_chain(*certificate)
    connection = (
        http.client.HTTPSConnection(address, context=tls) if scheme == "https" else http.client.HTTPConnection(address)
    )
    authorization = {"Authorization": f"Bearer {token}-secret"} if token else {}
    try:
        connection.request(method, f"/{path}", body, {**authorization, **(headers or {})})
        response = connection.getresponse()
        return Response(response.status, response.headers, response.read().decode())
    finally:
        connection.close()


@dataclass
class Installation:
    cluster: Cluster
    postgres: str
    # An upgrade needs a second server.
    other_postgres: str
    shop: Source
    target: Webhook
    mirror: Database
    # The data directory of n3 if it is a file system of its own, which takes root to mount.
    small_disk: Path | None

    def url(self, path: str = "/", node: Node | None = None) -> str:
        return f"https://{(node or self.cluster.nodes[0]).metrics}{path}"

    def add_upgrading_source(self, name: str) -> Source:
        source = Source(self.postgres, self.cluster, name)
        self.cluster.run("upgrade", "start", name, "--to", Database(self.other_postgres, name).url)
        return source

    def api(self, path: str, token: str = "monitor") -> Any:
        response = request(self.url(f"/api/v1{path}"), token)
        assert response.status == 200, response.text
        return json.loads(response.text)


@contextmanager
def _small_disk(path: Path) -> Iterator[Path | None]:
    if os.geteuid() != 0:
        yield None
        return
    path.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", path)
    try:
        yield path
    finally:
        run("umount", "--lazy", path)


@contextmanager
def run_installation(directory: Path) -> Iterator[Installation]:
    roles = ['[certificate.operator]\nroles = ["operate"]']
    for name, grant in TOKENS.items():
        (directory / f"{name}.token").write_text(f"{name}-secret")
        roles.append(f'[token.{name}]\nsecret = "file:{directory}/{name}.token"\n{grant}')
    (directory / "roles.toml").write_text("\n".join(roles))
    config = f'[auth]\nroles = "{directory}/roles.toml"\n[console]\nhosts = ["cdc.example"]'
    with ExitStack() as stack:
        disk = stack.enter_context(_small_disk(directory / "n3"))
        postgres, other_postgres = (stack.enter_context(run_postgres()) for _ in range(2))
        cluster = stack.enter_context(run_cluster("console", directory, 3, config))
        target = stack.enter_context(run_webhook())
        cluster.wait_until_up()
        shop = Source(postgres, cluster, "shop")
        shop.add_dump_source()
        shop.add_sink("hook", target)
        mirror = shop.add_replica("mirror", postgres)
        yield Installation(cluster, postgres, other_postgres, shop, target, mirror, disk)
