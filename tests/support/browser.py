"""Opens the dashboard in headless Chromium, with Selenium."""

from __future__ import annotations

import os
import shutil
from importlib.util import find_spec
from typing import Any

from tests.support.timeouts import scaled_timeout

_FLAGS = (
    *("headless", "window-size=1400,1600", "disable-gpu", "disable-dev-shm-usage"),
    *("disable-quic", "disable-component-update", "disable-background-networking"),
)


def why_no_browser() -> str:
    if not (shutil.which("chromium") and shutil.which("chromedriver")):
        return "Chromium is not installed (apt-get install chromium chromium-driver)"
    return "" if find_spec("selenium") else "Selenium is not installed (make ci installs it)"


def start_browser() -> Any:
    """Returns Selenium's driver, which is a context manager."""
    from selenium import webdriver

    options = webdriver.ChromeOptions()
    options.binary_location = str(shutil.which("chromium"))
    for flag in (*_FLAGS, *["no-sandbox"] * (os.geteuid() == 0)):
        options.add_argument(f"--{flag}")
    browser = webdriver.Chrome(options, webdriver.ChromeService(shutil.which("chromedriver")))
    browser.set_script_timeout(scaled_timeout(30))
    return browser


def wait_for(browser: Any, expression: str) -> Any:
    """Returns the JavaScript expression's value once it is truthy. ``chart(title)`` has that chart's drawn traces."""
    return browser.execute_async_script(f"""
        const chart = (title) => [...document.querySelectorAll("h3")]
            .find((heading) => heading.firstChild.data === title)?.nextSibling.data;
        const check = () => {{
            const value = {expression};
            value ? arguments[0](value) : requestAnimationFrame(check);
        }};
        check();""")
