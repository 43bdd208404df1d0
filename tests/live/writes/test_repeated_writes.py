"""A flush that writes one row with several statements."""

import pytest
import sqlalchemy as sa
from sqlalchemy.orm import Session, mapped_column, relationship

from tests.live.helpers import take_events
from tidegate import Live


@pytest.fixture
def task_model(engine, models):
    """A watched model whose ``blocker`` the ORM sets with a second ``UPDATE``."""

    class Task(models.Base):
        __tablename__ = "tasks"
        id = mapped_column(sa.Integer, primary_key=True)
        owner_id = mapped_column(sa.Integer)
        blocker_id = mapped_column(sa.ForeignKey("tasks.id"))
        blocker = relationship("Task", remote_side="Task.id", post_update=True)

    live = Live(engine)
    live.watch(Task, channel="user:{owner_id}")
    models.Base.metadata.create_all(engine)
    with live.suppress(), engine.begin() as connection:
        connection.execute(sa.insert(Task), [{"id": 1, "owner_id": 1}, {"id": 2, "owner_id": 1}])
    return Task


def test_a_row_that_moves_and_is_updated_again_notifies_its_old_channel(engine, task_model):
    with Session(engine) as session, session.begin():
        task, blocker = session.get(task_model, 1), session.get(task_model, 2)
        task.blocker = blocker
        task.owner_id = 2
    assert take_events(engine) == [
        ("user:1", "task.updated", {"id": 1}),
        ("user:2", "task.updated", {"id": 1}),
    ]


def test_a_row_that_is_inserted_and_then_updated_counts_as_created(engine, task_model):
    with Session(engine) as session, session.begin():
        session.add(task_model(id=3, owner_id=1, blocker=session.get(task_model, 1)))
    assert take_events(engine) == [("user:1", "task.created", {"id": 3})]
