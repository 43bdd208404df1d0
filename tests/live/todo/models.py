"""An application that knows nothing of live updates. The tests add them to a copy."""

import os
import uuid

from sqlmodel import Field, SQLModel, create_engine

engine = create_engine(os.environ["DATABASE_URL"], pool_size=5, max_overflow=0)


class Account(SQLModel, table=True):
    id: uuid.UUID = Field(default_factory=uuid.uuid4, primary_key=True)
    name: str


class Item(SQLModel, table=True):
    id: int | None = Field(default=None, primary_key=True)
    owner_id: uuid.UUID = Field(foreign_key="account.id")
    title: str
