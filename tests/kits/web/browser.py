"""A headless Chromium."""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable
from typing import Any

from selenium import webdriver
from selenium.webdriver.chrome.service import Service

PROGRAMS = [shutil.which(name) for name in ("chromium", "chromedriver")]
MISSING = "needs Chromium and its driver; Debian has them: apt-get install chromium chromium-driver"


def start_browser(add_cleanup: Callable[[Callable[[], object]], object]) -> Any:
    """Start a browser, which the functions that are passed to ``add_cleanup`` end."""
    directory = tempfile.TemporaryDirectory(ignore_cleanup_errors=True)
    add_cleanup(directory.cleanup)
    chromium, driver = PROGRAMS
    options = webdriver.ChromeOptions()
    options.binary_location = str(chromium)
    # The browser talks to the cluster, and to nothing else.
    for argument in (
        "headless",
        "disable-gpu",
        "disable-quic",
        "no-first-run",
        "disable-background-networking",
        "disable-component-update",
        "disable-sync",
        f"user-data-dir={directory.name}",
    ):
        options.add_argument(f"--{argument}")
    if os.geteuid() == 0:
        options.add_argument("--no-sandbox")  # Chromium does not start as root otherwise
    options.set_capability("goog:loggingPrefs", {"browser": "ALL", "performance": "ALL"})
    browser = webdriver.Chrome(options=options, service=Service(str(driver)))
    add_cleanup(browser.quit)
    return browser
