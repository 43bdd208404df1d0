"""A real Chromium, and pages of it."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path

import pytest
from playwright.async_api import async_playwright

DISABLED_FEATURES = [
    # Each window would render its address bar's popups and start a spare renderer.
    "PreloadTopChromeWebUI",
    "SpareRendererForSitePerProcess",
    "WebUIOmniboxAimPopup",
    "WebUIOmniboxPopup",
    # Playwright's own list, because Chromium reads only the last --disable-features.
    "AimEnabled",
    "AvoidCorsURLLoaderRestartOnRedirect",
    "AvoidUnnecessaryBeforeUnloadCheckSync",
    "DestroyProfileOnBrowserClose",
    "HttpsFirstBalancedModeAutoEnable",
    "HttpsUpgrades",
    "LensOverlay",
    "MediaRouter",
    "NetworkTimeServiceQuerying",
    "OptimizationHints",
    "PaintHolding",
    "PreconnectToSearch",
    "ThirdPartyStoragePartitioning",
]
ARGUMENTS = [
    "--no-sandbox",
    "--disable-background-networking",
    "--disable-component-update",
    "--disable-default-apps",
    "--disable-dev-shm-usage",
    "--disable-extensions",
    f"--disable-features={','.join(DISABLED_FEATURES)}",
    "--disable-gpu",
    "--disable-software-rasterizer",
    "--disable-sync",
    "--no-first-run",
    # Only the tests' own servers.
    "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1, EXCLUDE localhost",
    "--no-proxy-server",
]


def find_chromium() -> str:
    script = Path(__file__).parents[2] / "scripts" / "find_browser.sh"
    found = subprocess.run([script], capture_output=True, text=True, check=False).stdout.strip()
    found = os.environ.get("TIDEGATE_CHROMIUM") or found
    assert found, "Chromium is not installed. Run scripts/bootstrap.sh browser."
    return found


@pytest.fixture(scope="module")
async def browser(anyio_backend):
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=find_chromium(), args=ARGUMENTS)
        yield browser
        await browser.close()


@pytest.fixture
async def page(browser):
    """An empty page in its own browser profile. Teardown closes it and its streams."""
    context = await browser.new_context(reduced_motion="reduce")  # no animation frames
    context.set_default_timeout(20_000)
    yield await context.new_page()
    await context.close()
