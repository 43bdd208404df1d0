"""A process pool's child does not inherit `live.watch`, so it must import that call's module."""

import sqlite3
import subprocess
import sys
from contextlib import closing

import pytest

pytestmark = pytest.mark.slow

MODELS = """
import sqlalchemy as sa
from sqlalchemy import orm
from tidegate import Live

class Base(orm.DeclarativeBase):
    pass

class Item(Base):
    __tablename__ = "item"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)

def add_item():
    with orm.Session(engine) as session, session.begin():
        session.add(Item())

def watch():
    Live(engine).watch(Item, channel="items")

engine = sa.create_engine("sqlite:///shop.db")
{in_models}
"""
MAIN = """
from concurrent.futures import ProcessPoolExecutor
from models import Base, add_item, engine, watch

if __name__ == "__main__":
    {in_parent}
    Base.metadata.create_all(engine)
    with ProcessPoolExecutor(1) as pool:
        pool.submit(add_item).result()
"""


@pytest.mark.parametrize(
    ("in_models", "in_parent", "events"), [("watch()", "", 1), ("", "watch()", 0)]
)
def test_a_child_publishes_if_it_imports_the_watch(tmp_path, in_models, in_parent, events):
    (tmp_path / "models.py").write_text(MODELS.format(in_models=in_models))
    (tmp_path / "main.py").write_text(MAIN.format(in_parent=in_parent))
    subprocess.run([sys.executable, "main.py"], cwd=tmp_path, timeout=100, check=True)
    with closing(sqlite3.connect(tmp_path / "shop.db")) as database:
        assert database.execute("SELECT count(*) FROM item").fetchone() == (1,)
        stored = database.execute("SELECT * FROM tidegate_outbox_history").fetchall()
    assert len(stored) == events
