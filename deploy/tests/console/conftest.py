"""All tests share one cluster and one browser. Each test leaves the cluster healthy."""

import shutil
from collections.abc import Iterator

import pytest
from playwright.sync_api import Browser, expect, sync_playwright

from installation import Installation, run_installation
from support import WAIT_SECONDS, tool
from visitor import Visitor

# Chromium must not contact its makers' servers.
FLAGS = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--no-proxy-server"]


@pytest.fixture(scope="session")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Installation]:
    with run_installation(tmp_path_factory.mktemp("console")) as installation:
        yield installation


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    expect.set_options(timeout=WAIT_SECONDS * 1000)
    # The shell has the same engine, and opens a page in less than half the time.
    chromium = shutil.which("chromium-headless-shell") or tool("chromium")
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=chromium, args=FLAGS)


@pytest.fixture
def visitor(browser: Browser, installation: Installation) -> Iterator[Visitor]:
    """A visitor who has not signed in."""
    with browser.new_context(ignore_https_errors=True, reduced_motion="reduce") as context:
        context.set_default_timeout(WAIT_SECONDS * 1000)
        visitor = Visitor(context.new_page(), installation)
        yield visitor
        assert visitor.faults == []


@pytest.fixture
def operator(visitor: Visitor) -> Visitor:
    visitor.sign_in("operator")
    expect(visitor.page.locator("h1")).to_have_text("Overview")
    return visitor
