"""Runs the actions in the browser, and checks their effects and their equivalent commands."""

import shlex

from playwright.sync_api import expect

from installation import Installation, request
from support import eventually
from visitor import Visitor


def act(visitor: Visitor, label: str, value: str = "") -> list[str]:
    """Runs the action of a button on the current page. Returns the arguments of the command that was shown."""
    page = visitor.page
    page.get_by_role("link", name=label, exact=True).click()
    if value:
        field = page.locator("main [name=value]")
        field.select_option(value) if label == "Move slot" else field.fill(value)
        page.get_by_role("button", name="Continue").click()
    program, *arguments = shlex.split(page.locator("pre").inner_text())
    assert program == "pgcapture"
    for confirmation in page.get_by_role("checkbox").all():
        confirmation.check()
    page.get_by_role("button", name=label).click()
    expect(page.locator("#done")).to_contain_text("Done")
    return arguments


def test_pausing_and_resuming(operator: Visitor, installation: Installation) -> None:
    cluster = installation.cluster
    for kind, name in (("source", "shop"), ("sink", "hook"), ("replica", "mirror")):
        operator.open(f"/{kind}s/{name}")
        pause = act(operator, f"Pause {kind}")
        assert cluster.json(kind, "show", name)["state"] == "paused"
        resume = act(operator, f"Resume {kind}")
        cluster.run(kind, "show", name, "--until=healthy")
        cluster.run(*pause)
        expect(operator.page.locator(".title .badge")).to_have_text("paused")
        # Updates of the page keep the confirmation, and a reload removes it.
        expect(operator.page.locator("#done")).to_contain_text(f"Done: resume {kind}")
        operator.page.reload()
        expect(operator.page.locator("#done")).to_be_empty()
        cluster.run(*resume)
        cluster.run(kind, "show", name, "--until=healthy")


def test_moving_a_slot(operator: Visitor, installation: Installation) -> None:
    cluster = installation.cluster
    other = next(node.name for node in cluster.nodes if node is not cluster.owner("shop"))
    operator.open("/sources/shop")
    command = act(operator, "Move slot", other)
    assert cluster.json("source", "show", "shop")["owner"] == other
    assert cluster.json(*command)["from"] == other
    cluster.run("cluster", "health", "--until=healthy")


def test_a_seek_is_validated_and_needs_a_confirmation(operator: Visitor, installation: Installation) -> None:
    cluster, page = installation.cluster, operator.page
    installation.shop.insert()
    cluster.run("source", "show", "shop", "--until=caught-up")
    cluster.run("consumer", "seek", "shop/it's mine", "--to=earliest", "--yes")
    before = cluster.json("consumer", "show", "shop/it's mine")["floor"]
    operator.open("/actions/seek-consumer?name=shop/it's%20mine&value=yesterday")
    expect(page.locator("main")).to_contain_text('"yesterday" is not a start position')

    own_page = {"Origin": installation.url("")}
    form = "name=shop/it's+mine&value=latest"
    unconfirmed = request(installation.url("/actions/seek-consumer"), "operator", "POST", own_page, form)
    assert (unconfirmed.status, cluster.json("consumer", "show", "shop/it's mine")["floor"]) == (400, before)

    operator.open("/lag")
    page.get_by_role("link", name="shop/it's mine").click()
    command = act(operator, "Seek", "latest")
    assert cluster.json("consumer", "show", "shop/it's mine")["lag_bytes"] == 0
    assert "moved from" in cluster.run(*command)
    cluster.run("consumer", "rm", "shop/it's mine", "--yes")


def test_starting_pausing_and_cancelling_a_dump(operator: Visitor, installation: Installation) -> None:
    cluster, page = installation.cluster, operator.page
    cluster.run("consumer", "seek", "shop/loader", "--to=latest", "--yes")
    operator.open("/lag")
    page.get_by_role("link", name="shop/loader").click()
    start = act(operator, "Start a dump", "public.*")
    first = page.locator("h1").inner_text()
    expect(operator.card("Progress by table")).to_contain_text("public.orders")
    commands = []
    for label, state in (("Pause dump", "paused"), ("Resume dump", "active"), ("Cancel dump", "cancelled")):
        commands.append(act(operator, label))
        assert cluster.json("dump", "show", first)["state"] == state
    second = cluster.json(*start)["id"]
    for command in commands:
        cluster.run(*(second if word == first else word for word in command))
    assert cluster.json("dump", "show", second)["state"] == "cancelled"
    cluster.run("consumer", "rm", "shop/loader", "--yes")


def test_resyncing_a_sink(operator: Visitor, installation: Installation) -> None:
    cluster = installation.cluster
    operator.open("/sinks/hook")
    command = act(operator, "Resync", "*.*")

    def count_finished(count: int) -> None:
        states = [dump["state"] for dump in cluster.json("dump", "ls") if dump["uri"] == "shop/sink.hook"]
        assert states == ["finished"] * count

    eventually(lambda: count_finished(1))
    cluster.run("sink", "show", "hook", "--until=done")
    cluster.run(*command)
    eventually(lambda: count_finished(2))


def test_repairing_a_halted_replica_whose_conflict_a_monitor_cannot_read(
    operator: Visitor, installation: Installation
) -> None:
    cluster, shop, mirror = installation.cluster, installation.shop, installation.mirror
    operator.open("/replicas/mirror")
    mirror.sql("INSERT INTO orders VALUES (918273, 'only here')")
    shop.sql("INSERT INTO orders VALUES (918273, 'conflict')")
    expect(operator.verdict).to_contain_text("918273")
    operator.check_layouts("replica-halted")

    for path in ("/", "/lag/replica:mirror", "/replicas/mirror", "/doctor?run=1", "/api/v1/replicas", "/api/v1/lag"):
        for token in ("monitor", "analyst"):
            text = request(installation.url(path), token).text
            assert "918273" not in text and "need the read role" in text, (path, token)
    assert "918273" in installation.api("/replicas/mirror", "operator")["trouble"]["text"]
    assert "918273" not in installation.api("/replicas/mirror")["trouble"]["text"]

    assert act(operator, "Skip the change") == ["replica", "skip", "mirror"]
    cluster.run("replica", "show", "mirror", "--until=caught-up")
    assert mirror.sql("SELECT note FROM orders WHERE id = 918273") == [("only here",)]
    command = act(operator, "Copy tables again", "public.orders")

    def check_copied() -> None:
        assert mirror.sql("SELECT note FROM orders WHERE id = 918273") == [("conflict",)]

    eventually(check_copied)
    cluster.run(*command)
    cluster.run("replica", "show", "mirror", "--until=caught-up")
    operator.open("/")
    expect(operator.verdict).to_contain_text("a row change was skipped")
    cluster.run("replica", "verify", "mirror")
    expect(operator.verdict).not_to_contain_text("a row change was skipped")
