"""The README's programs and the tutorials, taken from their pages."""

import re
import shlex

import pytest
from playwright.async_api import expect

from tests.browser.conftest import browser, page  # noqa: F401 - fixtures
from tests.support.manual import ROOT, TIMEOUT, TUTORIALS, lay_out

# Python's arguments for each of the tutorials' programs.
PROGRAMS = {
    "python": [],
    "django-admin": ["-m", "django"],
    "flask": ["-m", "flask"],
    "uvicorn": ["-m", "uvicorn"],
}


@pytest.mark.parametrize("name", ["first_stream.py", "first_gateway.py", "first_bus.py"])
def test_readme_program(python, tmp_path, name):
    lay_out(ROOT / "README.md", tmp_path)
    (promised,) = re.findall(r"# prints: (.*\n)", (tmp_path / name).read_text())
    assert python(name).finish() == promised


def follow_tutorial(framework, python, folder):
    """Take each step but the last, and return Python's arguments for that one."""
    steps = TUTORIALS[framework]
    last_command = steps[-1].text.splitlines()[-1]
    for fence in steps:
        if fence.language != "sh":
            with (folder / fence.name).open("a" if "Append" in fence.before else "w") as file:
                file.write(fence.text)
            continue
        for command in fence.text.splitlines():
            program, *arguments = shlex.split(command)
            if program == "mkdir":
                folder.joinpath(*arguments).mkdir()
            elif program != "pip" and command != last_command:
                python(*PROGRAMS[program], *arguments).finish()
    program, *arguments = shlex.split(last_command)
    return [*PROGRAMS[program], *arguments]


@pytest.mark.browser
@pytest.mark.parametrize("framework", TUTORIALS)
async def test_tutorial(page, python, tmp_path, port, wait_for_server, framework):  # noqa: F811
    arguments = follow_tutorial(framework, python, tmp_path)
    if framework == "django":
        # Without a console, Ctrl-C would not reach the reloader's child.
        server = python(*arguments, port, "--noreload")
    else:
        server = python(*arguments, "--port", port)
    wait_for_server()
    page.context.set_default_timeout(TIMEOUT * 1000)
    reader = await page.context.new_page()
    for window in reader, page:
        await window.goto(f"http://127.0.0.1:{port}")
    # The reader's first load may include the first note. Only an event brings the second.
    for notes in ["one"], ["one", "two"]:
        await page.get_by_label("Note").fill(notes[-1])
        await page.get_by_role("button").click()
        for window in reader, page:
            await expect(window.locator("li")).to_have_text(notes, timeout=TIMEOUT * 1000)
    assert "History stays in memory" in server.stop()
    assert not list(tmp_path.rglob("*-tidegate-history"))
