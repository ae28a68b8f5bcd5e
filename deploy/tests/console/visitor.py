"""A browser tab that is signed in, and that records every sign of a broken page."""

import os
from pathlib import Path
from urllib.parse import urlsplit

from playwright.sync_api import ConsoleMessage, Locator, Page, Request, expect
from servers import ROOT

from installation import Installation

NODE_MODULES = Path(os.environ.get("PGCAPTURE_NODE_MODULES", ROOT / "node/console/node_modules"))
WIDTHS = {"desktop": 1360, "tablet": 820, "phone": 375}


class Visitor:
    def __init__(self, page: Page, installation: Installation) -> None:
        self.page = page
        self.installation = installation
        self.faults: list[str] = []
        page.on("console", self._record_message)
        page.on("pageerror", lambda error: self.faults.append(str(error)))
        page.on("dialog", lambda dialog: self.faults.append(f"dialog: {dialog.message}"))
        page.on("request", self._record_request)

    def _record_message(self, message: ConsoleMessage) -> None:
        # The browser also logs each response with an error status, which some tests provoke.
        if message.type == "error" and not message.text.startswith("Failed to load resource"):
            self.faults.append(message.text)

    def _record_request(self, request: Request) -> None:
        if urlsplit(request.url).netloc not in (node.metrics for node in self.installation.cluster.nodes):
            self.faults.append(f"request to {request.url}")

    def sign_in(self, token: str, url: str = "") -> None:
        self.page.goto(url or self.installation.url())
        self.page.get_by_label("Token").fill(f"{token}-secret")
        self.page.get_by_role("button", name="Sign in").click()

    def open(self, path: str) -> None:
        self.page.goto(self.installation.url(path))
        expect(self.page.locator("h1")).not_to_have_text("One moment")

    @property
    def verdict(self) -> Locator:
        return self.page.locator(".verdict")

    def card(self, heading: str) -> Locator:
        return self.page.locator(".card", has=self.page.get_by_role("heading", name=heading, exact=True))

    def check_accessibility(self) -> None:
        self.page.evaluate((NODE_MODULES / "axe-core/axe.min.js").read_text())
        violations = self.page.evaluate("axe.run({resultTypes: ['violations']})")["violations"]
        found = [(it["id"], node["html"], node["failureSummary"]) for it in violations for node in it["nodes"][:2]]
        assert found == [], self.page.url

    def check_layouts(self, name: str) -> None:
        """Checks the page at each width. The desktop has the light theme, and the phone has the dark one."""
        for device, width in WIDTHS.items():
            self.page.set_viewport_size({"width": width, "height": 900})
            self.page.emulate_media(color_scheme="dark" if device == "phone" else "light")
            if directory := os.environ.get("PGCAPTURE_SCREENSHOTS"):
                self.page.screenshot(path=f"{directory}/{name}-{device}.png", full_page=True)
            assert self.page.evaluate("document.documentElement.scrollWidth") <= width, (name, device)
            if device != "tablet":
                self.check_accessibility()
