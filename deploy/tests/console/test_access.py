"""Who may see and do what: logins, roles, host names and origins."""

from pathlib import Path

import pytest
from playwright.sync_api import expect
from servers import BINARY, reserved_port

from clusters import Source, run_cluster
from installation import Installation, request
from support import eventually, run, running, wait_for_status
from visitor import Visitor


def test_signing_in_and_out(visitor: Visitor, installation: Installation) -> None:
    page = visitor.page
    for token, message in (("wrong", "does not accept this token"), ("consumer", "neither the role monitor")):
        visitor.sign_in(token)
        expect(page.locator("main")).to_contain_text(message)
    visitor.sign_in("monitor", installation.url("/sources?q=shop"))
    expect(page).to_have_url(installation.url("/sources?q=shop"))
    [cookie] = page.context.cookies()
    assert cookie["httpOnly"] and cookie["secure"] and "secret" not in cookie["value"]
    page.get_by_role("button", name="Sign out").click()
    expect(page.locator("h1")).to_have_text("Sign in")
    replayed = request(installation.url("/api/v1/sources"), headers={"Cookie": f"{cookie['name']}={cookie['value']}"})
    assert replayed.status == 401
    assert all("-secret" not in node.config.with_suffix(".log").read_text() for node in installation.cluster.nodes)


def test_revoking_a_token_ends_its_open_page(visitor: Visitor, installation: Installation) -> None:
    visitor.sign_in("temporary")
    expect(visitor.page.locator("h1")).to_have_text("Overview")
    (installation.cluster.directory / "temporary.token").unlink()
    expect(visitor.page.locator("h1")).to_have_text("Sign in")


def test_a_monitor_sees_no_rows_and_changes_nothing(visitor: Visitor, installation: Installation) -> None:
    visitor.sign_in("monitor", installation.url("/sources/shop"))
    expect(visitor.card("DDL history")).to_contain_text("needs the role read")
    expect(visitor.page.get_by_role("link", name="Pause source")).to_have_count(0)
    for path in ("/changes?stream=shop", "/changes/rows?stream=shop", "/actions/pause-source?name=shop"):
        assert request(installation.url(path), "monitor").status == 403, path
    own_page = {"Origin": installation.url("")}
    for action in ("pause-source", "start-dump"):
        response = request(installation.url(f"/actions/{action}"), "monitor", "POST", own_page, "name=shop&value=*.*")
        assert response.status == 403
    assert not installation.api("/sources/shop")["paused"]


def test_the_monitor_role_on_the_command_line(installation: Installation) -> None:
    directory = installation.cluster.directory
    flags = [f"--endpoint={installation.cluster.nodes[1].address}", f"--ca={directory}/certs/ca.crt"]
    command: list[str | Path] = [BINARY, *flags, f"--token-file={directory}/monitor.token"]
    for allowed in ("lag", "source show shop", "stream show shop", "dump ls", "sink ls", "cluster events"):
        run(*command, *allowed.split())
    for denied in (
        "tail shop --exit-at-end",
        "source pause shop",
        "dump start shop --table=public.orders",
        "replica verify mirror",
        "export",
    ):
        assert "PGC-C013" in run(*command, *denied.split(), exit_codes=[5]), denied


def test_rows_need_the_read_role_for_their_stream(installation: Installation) -> None:
    Source(installation.postgres, installation.cluster, "payroll")
    assert "public.orders" in request(installation.url("/changes?stream=shop"), "analyst").text
    for stream in ("payroll", "shop/../payroll"):
        denied = request(installation.url(f"/changes?stream={stream}"), "analyst")
        assert denied.status == 403 and "public.orders" not in denied.text
    assert request(installation.url("/api/v1/streams/payroll"), "consumer").status == 403
    assert request(installation.url("/api/v1/streams/shop"), "consumer").status == 200
    assert request(installation.url("/api/v1/sources"), "consumer").status == 403
    assert request(installation.url("/"), "consumer").status == 403
    installation.cluster.run("source", "rm", "payroll", "--yes")


def test_a_node_with_tls_serves_nothing_in_plain_text(installation: Installation) -> None:
    plain = installation.url("/lag").replace("https", "http")
    assert request(plain, "monitor").headers["location"] == installation.url("/lag")
    assert request(plain.replace("/lag", "/api/v1/lag"), "monitor").status == 401


def test_a_node_that_requires_certificates_requires_them_here_too(tmp_path: Path) -> None:
    with run_cluster("certificates", tmp_path, 1) as cluster:
        cluster.nodes[0].wait_until_ready()
        response = request(f"https://{cluster.nodes[0].metrics}/api/v1/sources")
        assert response.status == 401 and "requires a client certificate" in response.text
        operator = (f"{tmp_path}/certs/operator.crt", f"{tmp_path}/certs/operator.key")
        assert request(f"https://{cluster.nodes[0].metrics}/api/v1/sources", certificate=operator).status == 200


@pytest.mark.parametrize(
    ("listener", "more", "status"),
    [
        ("127.0.0.1", "", 200),
        ("0.0.0.0", "metrics_open = true", 403),
        ("127.0.0.1", "[console]\nenabled = false", 404),
        ("127.0.0.1", '[console]\nhosts = ["cdc.example"]', 403),
    ],
)
def test_a_node_without_authentication(tmp_path: Path, listener: str, more: str, status: int) -> None:
    with reserved_port() as port:
        config = tmp_path / "node.toml"
        config.write_text(f'[node]\ndata_dir = "data"\nlisten = "127.0.0.1:0"\nmetrics = "{listener}:{port}"\n{more}')
        url = f"http://127.0.0.1:{port}"
        with running([BINARY, "start", "-c", config], tmp_path / "node.log"):
            wait_for_status(f"{url}/readyz")
            assert [request(url + path).status for path in ("/", "/api/v1/health")] == [status] * 2
            if status == 200:
                check_open_console(url)


def check_open_console(url: str) -> None:
    def check_empty_state() -> None:
        assert "pgcapture source add" in request(url).text

    eventually(check_empty_state)
    assert "default-src 'none'" in request(url).headers["content-security-policy"]
    for host in ("rebound.example", "192.0.2.7"):
        rejected = request(url, headers={"Host": host})
        assert rejected.status == 403 and "PGC-N21" in rejected.text, host
    assert request(url, headers={"X-Forwarded-For": "192.0.2.7"}).status == 403
    for headers in ({}, {"Origin": "http://other.example"}, {"Origin": "http://127.0.0.1:1"}):
        assert request(f"{url}/actions/pause-source", "", "POST", headers, "name=shop").status == 403
    assert request(f"{url}/actions/pause-source", "", "POST", {"Origin": url}, "name=shop").status == 404
    assert request(f"{url}/actions/pause-source", "", "POST", {"Origin": url}, "name=" + "x" * 20_000).status == 400


def test_a_configured_host_name_is_accepted(installation: Installation) -> None:
    for host, status in (("cdc.example", 200), ("other.example", 403)):
        assert request(installation.url("/api/v1/health"), "monitor", headers={"Host": host}).status == status
