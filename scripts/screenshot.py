"""Drive the demo in Chromium and save the README's screenshots."""

import argparse
import re
import sys
from pathlib import Path

from playwright.sync_api import Page, expect, sync_playwright

from tests.browser.conftest import ARGUMENTS, find_chromium
from tests.support.servers import serve_command


def stage(page: Page) -> None:
    """Leave client A live, B resumed and C offline, after a server kill."""
    a, b, c = (page.locator(".pane").nth(index) for index in range(3))
    for pane in (b, c):
        expect(pane).to_contain_text("3 of 3")
        expect(pane).to_contain_text("live on")
        pane.get_by_text("Drop connection").click()
    for total, button in enumerate(["Commit an order"] * 3 + ["kill -9"], start=4):
        page.get_by_role("button", name=button).click()
        expect(a).to_contain_text(f"{total} of {total}")
    b.get_by_text("Reconnect").click()
    expect(b).to_contain_text("7 of 7")
    for pane in (a, b):
        expect(pane).to_contain_text("live on")
        expect(pane).to_contain_text(re.compile(r"[4-7]\sevents"))
    page.mouse.click(0, 0)


def main() -> None:
    parser = argparse.ArgumentParser(prog="make screenshot", description=__doc__)
    parser.add_argument("--width", type=int, default=1200)
    parser.add_argument("--output", type=Path, default=Path("docs/images"))
    options = parser.parse_args()
    expect.set_options(timeout=120_000)
    with (
        serve_command(sys.executable, "-m", "tidegate", "demo", "--port", "0", alive="/") as url,
        sync_playwright() as playwright,
    ):
        browser = playwright.chromium.launch(executable_path=find_chromium(), args=ARGUMENTS)
        page = browser.new_page(
            viewport={"width": options.width, "height": 600}, device_scale_factor=1.5
        )
        page.goto(url)
        stage(page)
        page.evaluate("scrollTo(0, 0)")
        for scheme in ("light", "dark"):
            page.emulate_media(color_scheme=scheme, reduced_motion="reduce")
            page.screenshot(path=options.output / f"demo-{scheme}.png", full_page=True)


if __name__ == "__main__":
    main()
