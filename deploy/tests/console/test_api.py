"""Compares /api/v1 with the commands, and with its OpenAPI description."""

import re
from typing import Any

from jsonschema import Draft202012Validator
from openapi_spec_validator import validate

from installation import Installation, request
from support import eventually

# These differ between two calls, even on an idle cluster.
VOLATILE = re.compile(r".*(_lsn|_seconds|_bytes|_index|_entries|_to_limit)|stages|last_seen|evidence")


def stable(value: Any) -> Any:
    if isinstance(value, dict):
        return [(key, None if VOLATILE.fullmatch(key) else stable(it)) for key, it in value.items()]
    return [stable(it) for it in value] if isinstance(value, list) else value


def test_every_endpoint_matches_its_command_and_its_description(installation: Installation) -> None:
    cluster = installation.cluster
    installation.add_upgrading_source("ledger")
    cluster.run("consumer", "seek", "shop/api", "--to=latest", "--yes")
    dump = cluster.json("dump", "start", "shop", "--consumer=api", "--table=public.orders", "--detach")["id"]
    cluster.run("dump", "cancel", dump, "--yes")
    names = {"lag": "shop/api", "consumers": "shop/api", "dumps": dump, "replicas": "mirror", "sinks": "hook"}
    names |= {"sources": "shop", "streams": "shop", "upgrades": "ledger"}
    description = installation.api("/openapi.json")
    validate(description)
    assert len(description["paths"]) > 20

    def compare(template: str, operation: Any) -> None:
        name = names.get(template.split("/")[1], "")
        served = installation.api(re.sub(r"\{.*\}", name, template), "operator")
        schema = operation["responses"]["200"]["content"]["application/json"]["schema"]
        Draft202012Validator({**schema, "components": description["components"]}).validate(served)
        for command in re.findall(r"`pgcapture (.*) -o json`", operation["summary"]):
            printed = cluster.json(*(name if word.isupper() else word for word in command.split()))
            assert stable(served) == stable(printed), command

    for template, item in description["paths"].items():
        eventually(lambda: compare(template, item["get"]))  # noqa: B023 (it is called before the next iteration)
    cluster.run("consumer", "rm", "shop/api", "--yes")
    cluster.run("upgrade", "finish", "ledger", "--yes")
    cluster.run("source", "rm", "ledger", "--yes")


def test_an_error_has_a_status_a_code_and_a_next_step(installation: Installation) -> None:
    for path, token, status, code in (
        ("/sources", "", 401, "PGC-N08"),
        ("/sources/none", "monitor", 404, "PGC-N10"),
        ("/lag/none", "monitor", 404, "PGC-N10"),
        ("/none", "monitor", 404, "PGC-N10"),
        ("/events?limit=many", "monitor", 400, "PGC-N12"),
        ("/sources/%ff", "monitor", 400, "PGC-N12"),
        ("/consumers?steam=shop", "monitor", 400, "PGC-N12"),
    ):
        response = request(installation.url(f"/api/v1{path}"), token)
        assert response.status == status and f'"code": "{code}"' in response.text and '"next"' in response.text, path
    assert request(installation.url("/api/v1/lag"), "operator", "POST").status == 405
