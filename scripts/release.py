"""Build the sdist, the wheel and the npm tarball into dist/, and run the README's example on them.

The wheel is built from the sdist. The example's Python runs on the wheel and its JavaScript on the
tarball, both installed in a temporary directory. Nothing is uploaded.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.support.servers import serve_command
from tests.support.wheels import ROOT, create_environment

DIST = ROOT / "dist"
TIMEOUT = 120

# The application that the README's Python assumes.
APP = """
from typing import Annotated
from types import SimpleNamespace

from fastapi import Depends, FastAPI
from sqlmodel import Field, Session, SQLModel, create_engine, select

class Item(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    owner_id: int

app = FastAPI()
engine = create_engine({database!r})
CurrentUser = Annotated[object, Depends(lambda: SimpleNamespace(id=7))]

{example}
SQLModel.metadata.create_all(engine)

@app.get("/items")
def list_items():
    with Session(engine) as session:
        return session.exec(select(Item)).all()

@app.post("/items")
def add_item():
    with Session(engine) as session, session.begin():
        session.add(Item(owner_id=7))
"""

# Adds an item after each load, so that only live events can bring the list to three.
PAGE = """
const url = `${process.argv[2]}/items`;
const fetchItems = async () => (await fetch(url)).json();
const showItems = (items) => (items.length >= 3 ? process.exit(0) : fetch(url, { method: "POST" }));
process.exitCode = 1;
"""


def run(*command: str | Path, cwd: Path, timeout: float | None = None) -> None:
    # Node and npm are in the development environment.
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    env = os.environ | {"PATH": path, "PYTHONPATH": ""}
    subprocess.run(command, cwd=cwd, env=env, timeout=timeout, check=True)


def read_example(label: str) -> str:
    """Return the README's code block with this label: a language, and a file name if it has one."""
    readme = (ROOT / "README.md").read_text("utf-8")
    block = re.search(rf"^```{re.escape(label)}\n(.*?)^```$", readme, re.MULTILINE | re.DOTALL)
    if block is None:
        sys.exit(f"README.md has no code block labelled {label!r}.")
    return block[1]


def build_packages(scratch: Path) -> None:
    shutil.rmtree(DIST, ignore_errors=True)
    tools = create_environment(scratch / "build", "build>=1.4")
    run(tools / "python", "-m", "build", "--quiet", "--outdir", DIST, ROOT, cwd=scratch)
    shutil.rmtree(ROOT / "js/dist", ignore_errors=True)  # it may hold modules that were removed
    run("npm", "pack", "--loglevel=warn", "--pack-destination", DIST, cwd=ROOT / "js")


def run_example(scratch: Path) -> None:
    (wheel,) = DIST.glob("*.whl")
    (tarball,) = DIST.glob("*.tgz")
    programs = create_environment(scratch / "venv", f"{wheel}[all]", "fastapi", "sqlmodel")
    (scratch / "package.json").write_text('{"type": "module"}')
    run("npm", "install", "--offline", "--no-audit", "--no-fund", tarball, cwd=scratch)

    example = read_example("python live_list.py")
    app = APP.format(database=f"sqlite:///{scratch}/app.db", example=example)
    (scratch / "app.py").write_text(app, "utf-8")
    command = str(programs / "uvicorn"), "app:app", "--port=0", f"--app-dir={scratch}"
    with serve_command(*command, alive="/live/client.js", env={"PYTHONPATH": ""}) as url:
        # Node has no page to resolve relative URLs against.
        script = read_example("js").replace('"/live/client.js"', '"tidegate"')
        (scratch / "page.js").write_text(PAGE + script.replace('"/live"', f'"{url}/live"'), "utf-8")
        try:
            run("node", "page.js", url, cwd=scratch, timeout=TIMEOUT)
        except subprocess.SubprocessError as error:
            sys.exit(f"The README's example failed: {error}\n{url.output}")


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="tidegate-release-") as scratch:
        build_packages(Path(scratch))
        run_example(Path(scratch))
    print("The README's example runs on:", *sorted(DIST.iterdir()), sep="\n  ")


if __name__ == "__main__":
    main()
