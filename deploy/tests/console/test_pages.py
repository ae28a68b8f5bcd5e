"""Checks every page's layout and accessibility, and the use of the console by keyboard and without scripts."""

import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, expect
from servers import ROOT

from installation import Installation, request
from visitor import NODE_MODULES, Visitor


@pytest.fixture(scope="module")
def busy(installation: Installation) -> Iterator[str]:
    """Adds a consumer, a dump, an upgrade and a table without a key. Yields the dump's id."""
    cluster, shop = installation.cluster, installation.shop
    shop.sql("CREATE TABLE audit_log (line text)")
    billing = installation.add_upgrading_source("billing")
    with cluster.consuming("shop/indexer"), shop.inserting(), billing.inserting():
        yield cluster.json("dump", "start", "shop", "--consumer=indexer", "--table=public.orders")["id"]
    shop.sql("DROP TABLE audit_log")
    cluster.run("consumer", "rm", "shop/indexer", "--yes")
    cluster.run("upgrade", "finish", "billing", "--yes")
    cluster.run("source", "rm", "billing", "--yes")


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/", "shop/indexer"),
        ("/lag", "mirror"),
        ("/lag/shop%2Findexer", "Session to acknowledgement"),
        ("/sources", "billing"),
        ("/sources/shop", "CREATE TABLE audit_log"),
        ("/changes?stream=shop", "public.orders"),
        ("/dumps", "shop/indexer"),
        ("/dumps/DUMP", "public.orders"),
        ("/sinks", "hook"),
        ("/sinks/hook", "Dead letters"),
        ("/replicas", "dump source"),
        ("/replicas/mirror", "Resolved conflicts"),
        ("/upgrades", "pgcapture upgrade cutover billing"),
        ("/cluster", "leader"),
        ("/events", "shop assigned to"),
        ("/doctor?run=1", "public.audit_log"),
        ("/actions/seek-consumer?name=shop/indexer&value=earliest", "I understand"),
        ("/no-such-page", "no such page"),
    ],
)
def test_a_page_fits_every_width_and_is_accessible(operator: Visitor, busy: str, path: str, text: str) -> None:
    operator.open(path.replace("DUMP", busy))
    expect(operator.page.locator("main")).to_contain_text(text)
    if "changes" in path:
        operator.page.locator("summary").first.click()
    operator.check_layouts(re.sub(r"\W+", "-", path.split("?")[0]).strip("-") or "overview")


def test_every_edge_of_the_diagram_has_a_rate_and_a_delay(operator: Visitor, busy: str) -> None:
    lane = operator.page.locator(".flow > li", has_text="shop/indexer")
    expect(lane.locator(".edge.flowing")).to_have_text([re.compile(r"rate [\d.]+/s\s*delay <?[\d.]+ m?s")] * 4)


def test_an_upgrade_is_ticked_off_step_by_step(operator: Visitor, installation: Installation, busy: str) -> None:
    operator.open("/upgrades")
    done = operator.page.locator(".checklist > .done h3")
    expect(done).to_contain_text(["Plan", "Copy", "Catch up"])
    expect(done).to_have_count(3)
    # The load would fail at the cutover's fence, so this source has none.
    installation.add_upgrading_source("quiet")
    card = operator.card("Upgrade of quiet")
    command = card.locator("pre", has_text="cutover").inner_text()
    installation.cluster.run(*command.split()[1:])
    expect(card.locator(".done", has_text="Cut over")).to_contain_text("Writes were stopped for")
    installation.cluster.run(*card.locator("pre", has_text="finish").inner_text().split()[1:])
    expect(card).to_have_count(0)
    installation.cluster.run("source", "rm", "quiet", "--yes")


def test_the_login_page_is_accessible(visitor: Visitor) -> None:
    visitor.open("/")
    expect(visitor.page.locator("h1")).to_have_text("Sign in")
    visitor.check_layouts("login")


def test_the_keyboard_reaches_an_action_and_an_update_keeps_the_focus(operator: Visitor) -> None:
    page = operator.page
    operator.open("/sources/shop")
    for key in ("Tab", "Enter", "Tab", "Tab"):
        page.keyboard.press(key)
    expect(page.get_by_role("link", name="Pause source")).to_be_focused()
    sampled = page.locator("#sampled").inner_text()
    expect(page.locator("#sampled")).not_to_have_text(sampled)
    page.keyboard.press("Enter")
    expect(page.locator("h1")).to_have_text("Pause source: shop")


def test_an_update_keeps_typed_text_and_the_theme_survives_a_reload(operator: Visitor) -> None:
    page = operator.page
    operator.open("/dumps")
    page.get_by_label("Consumer").fill("shop/half")
    page.get_by_role("button", name="Theme").click()
    sampled = page.locator("#sampled").inner_text()
    expect(page.locator("#sampled")).not_to_have_text(sampled)
    expect(page.get_by_label("Consumer")).to_have_value("shop/half")
    page.reload()
    expect(page.locator("body")).to_have_css("background-color", "rgb(14, 17, 23)")


def test_the_console_works_without_scripts(browser: Browser, installation: Installation) -> None:
    installation.shop.sql("INSERT INTO orders (id, note) VALUES (-7, 'without scripts')")
    installation.cluster.run("source", "show", "shop", "--until=caught-up")
    with browser.new_context(ignore_https_errors=True, java_script_enabled=False) as context:
        visitor = Visitor(context.new_page(), installation)
        visitor.sign_in("operator", installation.url("/changes?stream=shop&key=-7"))
        visitor.page.locator("summary", has_text="id=-7").click()
        expect(visitor.page.locator("details[open]")).to_contain_text("without scripts")


def test_the_first_page_is_smaller_than_300_kib(installation: Installation, busy: str) -> None:
    page = request(installation.url(), "monitor").text
    paths = set(re.findall(r'"(/assets/[^"]+)"', page))
    paths |= {path.replace("console.js", "vendor/idiomorph.js") for path in paths}
    assets = [request(installation.url(path)) for path in paths]
    assert [asset.status for asset in assets] == [200] * 4
    assert len(page.encode()) + sum(len(asset.text.encode()) for asset in assets) < 300 * 1024


def test_the_bundled_library_is_the_published_one() -> None:
    published = NODE_MODULES / "idiomorph/dist/idiomorph.esm.js"
    assert (ROOT / "node/console/assets/vendor/idiomorph.js").read_text() == published.read_text()
