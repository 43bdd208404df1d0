"""The reference pages list every setting once, with its default, and their examples load."""

import re
import tomllib
from functools import reduce
from pathlib import Path

import pytest

from tidegate.config import (
    AccessConfig,
    Config,
    EventsConfig,
    GatewayConfig,
    ServerConfig,
    load_config,
)
from tidegate.config.section import get_field_types, sections_in
from tidegate.config.sections import NamespaceOptions
from tidegate.gateway.namespaces import Namespace

REFERENCE = Path(__file__).parents[2] / "docs/reference"
PAGES = "\n".join(
    (REFERENCE / name).read_text("utf-8") for name in ("config.md", "events-config.md")
)
SECTIONS = {
    "server": ServerConfig,
    "gateway": GatewayConfig,
    "access": AccessConfig,
    "namespaces.NAME": NamespaceOptions,
    **{
        name: section
        for name, section in sections_in("events", EventsConfig).items()
        if get_field_types(section)
    },
}


def read_fence(info):
    (text,) = re.findall(rf"^```{re.escape(info)}\n(.*?)^```$", PAGES, re.MULTILINE | re.DOTALL)
    return text


def test_each_section_has_one_heading():
    assert sorted(re.findall(r"^## \[(.*)\]$", PAGES, re.MULTILINE)) == sorted(SECTIONS)


@pytest.mark.parametrize(("name", "section"), SECTIONS.items(), ids=SECTIONS)
def test_a_table_has_each_key_with_its_default(name, section):
    text = PAGES.partition(f"## [{name}]\n")[2].partition("\n## ")[0]
    rows = re.findall(r"^\| `(\w+)` \| ([^|]*?) \| ", text, re.MULTILINE)
    assert [key for key, _ in rows] == list(get_field_types(section))
    lines = [f"[{name}]"]
    for key, cell in rows:
        if getattr(section(), key) is None:
            assert cell == "unset", key
        else:
            lines.append(f"{key} = {cell.strip('`')}")
    config = load_config(environ={}, overrides=tomllib.loads("\n".join(lines)))
    if section is NamespaceOptions:
        assert config.namespaces == (Namespace(name="NAME"),)
    else:
        assert reduce(getattr, name.split("."), config) == section()


def test_the_example_file_loads(tmp_path):
    path = tmp_path / "tidegate.toml"
    path.write_text(read_fence("toml tidegate.toml"), "utf-8")
    config = load_config(path, environ={"APP_TOKEN": "t0ken", "APP_JWT_KEY": "k" * 32})
    assert (config.server.token, config.access.jwt_key) == ("t0ken", "k" * 32)
    assert [namespace.name for namespace in config.namespaces] == ["user", "room"]


def test_the_example_variables_load():
    fence = read_fence("sh environment")
    environ = dict(re.findall(r"^export (\w+)=(\S+)$", fence, re.MULTILINE))
    assert len(environ) == len(fence.splitlines())
    assert load_config(environ=environ) != Config()
