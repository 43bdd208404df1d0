"""A cascade that reaches a watched model through a table without events."""

import sqlalchemy as sa
from sqlalchemy.orm import mapped_column

from tests.live.helpers import take_events
from tidegate import Live


def test_a_cascade_is_followed_through_an_unwatched_table(engine, models):
    class Folder(models.Base):
        __tablename__ = "folders"
        id = mapped_column(sa.Integer, primary_key=True)
        user_id = mapped_column(sa.ForeignKey("users.id", ondelete="CASCADE"))

    class Note(models.Base):
        __tablename__ = "notes"
        id = mapped_column(sa.Integer, primary_key=True)
        folder_id = mapped_column(sa.ForeignKey("folders.id", ondelete="CASCADE"))

    live = Live(engine)
    live.watch(Note, channel="folder:{folder_id}")
    models.Base.metadata.create_all(engine)
    with live.suppress(), engine.begin() as connection:
        connection.execute(sa.insert(models.User).values(id=1))
        connection.execute(sa.insert(Folder).values(id=2, user_id=1))
        connection.execute(sa.insert(Note).values(id=3, folder_id=2))

    with engine.begin() as connection:
        connection.execute(sa.delete(models.User).where(models.User.id == 1))
    assert take_events(engine) == [("folder:2", "note.deleted", {"id": 3})]
