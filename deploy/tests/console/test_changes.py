"""The live tail and the search for a row's changes."""

import html
import re
from collections.abc import Iterator

import pytest
from playwright.sync_api import expect

from clusters import Source
from installation import Installation, request
from visitor import Visitor

HOSTILE = "<img src=x onerror=alert(1)>\"'></code><script>alert(2)</script>"


@pytest.fixture(scope="module")
def store(installation: Installation) -> Iterator[Source]:
    yield Source(installation.postgres, installation.cluster, "store")
    installation.cluster.run("source", "rm", "store", "--yes")


def commit(installation: Installation, source: Source, *statements: str) -> None:
    for statement in statements:
        source.sql(statement)
    installation.cluster.run("source", "show", source.name, "--until=caught-up")


def test_a_search_shows_what_happened_to_a_row(operator: Visitor, installation: Installation, store: Source) -> None:
    commit(
        installation,
        store,
        "CREATE TYPE state AS ENUM ('new', 'paid'); CREATE TABLE sales (id int PRIMARY KEY, state state, sum numeric)",
        "INSERT INTO sales VALUES (7309, 'new', 44.43), (73090, 'new', 1)",
        "INSERT INTO sales SELECT n, 'new', n FROM generate_series(1, 2000) n",
        "UPDATE sales SET state = 'paid' WHERE id = 7309",
        "DELETE FROM sales WHERE id = 7309",
    )
    page = operator.page
    operator.open("/sources")
    expect(page.get_by_role("link", name="store", exact=True).first).to_be_visible()
    page.get_by_role("navigation").get_by_role("link", name="Changes").click()
    page.get_by_label("Stream").select_option("store")
    page.get_by_label("Table").fill("sales")
    page.get_by_label("Key").fill("7309")
    page.get_by_role("button", name="Search").click()
    expect(page.locator(".operation")).to_have_text(["DELETE", "UPDATE", "INSERT"])
    page.locator("summary", has_text="state: new → paid").click()
    expect(page.locator("[open] .changed td")).to_have_text(["new", "paid"])
    operator.check_layouts("changes-search")


def test_a_search_finds_unusual_keys_and_explains_a_miss(installation: Installation, store: Source) -> None:
    commit(
        installation,
        store,
        "CREATE TABLE codes (code char(5) PRIMARY KEY, name text)",
        "INSERT INTO codes VALUES ('ab', 'padded'), ('a,b', 'with comma')",
    )
    for query, expected in (
        ("table=codes&key=ab", "padded"),
        ("table=codes&key=code%3Dab+++", "padded"),
        ("table=codes&key=code%3Da,b", "with comma"),
        ("table=codes&key=zz", "No matching change"),
        ("table=codes&key=cod%3Dab", "No change has a column named"),
        ("table=CODES&key=ab", "no change of a table named"),
    ):
        assert expected in request(installation.url(f"/changes?stream=store&{query}"), "operator").text, query


def test_the_live_tail_adds_matching_changes(operator: Visitor, store: Source) -> None:
    operator.open("/changes?stream=store&table=orders&op=UPDATE")
    expect(operator.page.locator(".empty")).to_contain_text("No matching change")
    for note in ("first", "second"):
        store.insert()
        store.sql(f"UPDATE orders SET note = '{note}' WHERE id = 1")
        expect(operator.page.locator("summary").first).to_contain_text(note)
    expect(operator.page.locator(".operation")).to_have_text(["UPDATE", "UPDATE"])
    expect(operator.page.locator(".empty")).to_have_count(0)


def test_paging_back_shows_each_change_once(installation: Installation, store: Source) -> None:
    singles = [f"INSERT INTO pages VALUES ({number})" for number in range(1, 31)]
    large = "INSERT INTO pages SELECT generate_series(31, 430)"
    commit(installation, store, "CREATE TABLE pages (id int PRIMARY KEY)", *singles, large)
    found: list[int] = []
    paths = ["/changes?stream=store&table=pages"]
    while paths:
        text = request(installation.url(html.unescape(paths[0])), "operator").text
        found += map(int, re.findall(r"<code>id=(\d+)</code>", text))
        paths = re.findall(r'class="older"><a href="([^"]+)"', text)
    assert found == list(range(430, 0, -1))


def test_names_values_and_ddl_stay_text(operator: Visitor, installation: Installation, store: Source) -> None:
    name, literal = HOSTILE[:40].replace('"', '""'), HOSTILE.replace("'", "''")
    commit(
        installation,
        store,
        f'CREATE TABLE "{name}" ("{name}" text PRIMARY KEY)',
        f"INSERT INTO \"{name}\" VALUES ('{literal}')",
    )
    installation.cluster.run("consumer", "seek", "store/<b>x'&amp;", "--to=latest", "--yes")
    page = operator.page
    for path, text in (
        ("/changes?stream=store", HOSTILE),
        ("/sources/store", 'CREATE TABLE "<img src=x'),
        ("/lag", "store/<b>x'&amp;"),
        ("/changes?stream=store&key=%22%3E%3Cb%3E%3Cimg%20src=x%3E", '"><b><img src'),
    ):
        operator.open(path)
        expect(page.locator("main")).to_contain_text(text)
        expect(page.locator("main :is(img, script, b)")).to_have_count(0)
    operator.open("/lag")
    page.get_by_role("link", name="store/<b>x").click()
    expect(page.locator("h1")).to_have_text("store/<b>x'&amp;")
