"""The tables and queries of the Flask and FastAPI sites."""

import sqlalchemy as sa
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column

from tests.browser.twins.common import SETUP, is_refresh

URL = SETUP["database_url"].replace("postgresql:", "postgresql+psycopg:")


class Base(DeclarativeBase):
    pass


class Note(Base):
    __tablename__ = "note"
    id: Mapped[int] = mapped_column(primary_key=True)
    text: Mapped[str]


class Hit(Base):
    """A request of the page that shows the number of these rows."""

    __tablename__ = "hit"
    id: Mapped[int] = mapped_column(primary_key=True)


class Render(Base):
    """A request of the list of notes. Nothing watches it."""

    __tablename__ = "render"
    id: Mapped[int] = mapped_column(primary_key=True)
    is_refresh: Mapped[bool]


def watch_models(live):
    live.watch(Note, channel="notes")
    live.watch(Hit, channel="hits")


def list_notes(session):
    return session.scalars(sa.select(Note.text).order_by(Note.id)).all()


def record_render(session, headers):
    session.add(Render(is_refresh=is_refresh(headers)))
    session.commit()


def record_hit(session):
    session.add(Hit())
    session.commit()
    return session.scalar(sa.select(sa.func.count(Hit.id)))


def add_note(session, text):
    session.add(Note(text=text))
    session.flush()
    if text == "invalid":
        raise ValueError("the note is invalid")
    session.commit()


def list_unwatched_statements():
    """Use an unwatched model on another engine, and return its SQL."""
    engine, statements = sa.create_engine("sqlite://"), []
    Render.__table__.create(engine)
    sa.event.listen(engine, "after_cursor_execute", lambda *call: statements.append(call[2]))
    with Session(engine) as session:
        session.add(Render(is_refresh=False))
        session.execute(sa.update(Render).values(is_refresh=True))
        session.delete(session.scalars(sa.select(Render)).one())
        session.commit()
    engine.dispose()
    return statements
