"""A model graph with relations and inheritance, and every way that SQLAlchemy can write to it."""

import itertools
from collections import defaultdict

import sqlalchemy as sa
from sqlalchemy import orm
from sqlalchemy.dialects import mysql, postgresql, sqlite
from sqlalchemy.orm import Mapped, mapped_column, relationship

from tidegate import Live


class Boards:
    """Each method named `write_*` makes one random change. Every row that it writes changes."""

    def __init__(self, engine):
        class Base(orm.DeclarativeBase):
            pass

        def refer(target, action="CASCADE", **options):
            return mapped_column(sa.ForeignKey(target, ondelete=action), **options)

        class Org(Base):
            __tablename__ = "orgs"
            id: Mapped[int] = mapped_column(primary_key=True)
            owner: Mapped[int]

        class Board(Base):
            __tablename__ = "boards"
            id: Mapped[int] = mapped_column(primary_key=True)
            org_id: Mapped[int] = refer("orgs.id")
            org = relationship(Org)
            cards = relationship("Card", back_populates="board", cascade="all")

        class Label(Base):
            __tablename__ = "labels"
            id: Mapped[int] = mapped_column(primary_key=True)

        links = sa.Table(
            "card_labels",
            Base.metadata,
            sa.Column("card_id", sa.ForeignKey("cards.id", ondelete="CASCADE"), primary_key=True),
            sa.Column("label_id", sa.ForeignKey("labels.id", ondelete="CASCADE"), primary_key=True),
        )

        class Card(Base):
            __tablename__ = "cards"
            id: Mapped[int] = mapped_column(primary_key=True)
            board_id: Mapped[int | None] = refer("boards.id")
            main_id: Mapped[int | None] = refer("labels.id", "SET NULL")
            user: Mapped[int | None] = mapped_column("user_id")
            code: Mapped[int | None] = mapped_column(unique=True)
            version: Mapped[int] = mapped_column(default=0)
            seen: Mapped[int] = mapped_column(default=0)
            kind: Mapped[str] = mapped_column(sa.String(9), default="card")
            board = relationship(Board, back_populates="cards")
            labels = relationship(Label, secondary=links)
            __mapper_args__ = {"polymorphic_on": "kind", "polymorphic_identity": "card"}  # noqa: RUF012

        class Bug(Card):
            __tablename__ = "bugs"
            id: Mapped[int] = refer("cards.id", primary_key=True)
            severity: Mapped[int] = mapped_column(default=0)
            __mapper_args__ = {"polymorphic_identity": "bug"}  # noqa: RUF012

        self.Org, self.Board, self.Label, self.Card, self.Bug = Org, Board, Label, Card, Bug
        self.cards, self.links, self.engine = Card.__table__, links, engine
        self.next = itertools.count(1000).__next__
        self.live = live = Live(engine)
        live.watch(
            Card, ["owner:{board.org.owner}", "user:{user}"], fields="version", ignore="seen"
        )
        live.watch(Bug, "bugs:{board.org_id}", ignore="seen")
        live.watch(Board, "org:{org_id}")
        Base.metadata.create_all(engine)

    def read_channels(self, connection):
        """Return what each channel shows: by model and key, a row's values."""

        def read(table):
            return {row.id: row for row in connection.execute(sa.text(f"SELECT * FROM {table}"))}

        orgs, boards, bugs = read("orgs"), read("boards"), read("bugs")
        links = connection.execute(sa.select(self.links)).all()
        channels = defaultdict(dict)
        for board in boards.values():
            channels[f"org:{board.org_id}"]["board", board.id] = board
        for key, card in read("cards").items():
            labels = {label for card_id, label in links if card_id == key}
            values = card._asdict() | {"seen": None}, labels, bugs.get(key)
            if card.user_id is not None:
                channels[f"user:{card.user_id}"]["card", key] = values
            if (board := boards.get(card.board_id)) is not None:
                channels[f"owner:{orgs[board.org_id].owner}"]["card", key] = values
                if key in bugs:
                    channels[f"bugs:{board.org_id}"]["bug", key] = values
        return channels

    def list_writes(self):
        return [getattr(self, name) for name in dir(self) if name.startswith("write_")]

    def replenish(self, session, random):
        for model, count, build in (
            (self.Org, 3, lambda: {"owner": random.randrange(3)}),
            (self.Board, 4, lambda: {"org_id": self.pick(session, random, self.Org)}),
            (self.Label, 3, dict),
            (self.Bug, 3, lambda: self.build(session, random)),
            (self.Card, 8, lambda: self.build(session, random)),
        ):
            while session.scalar(sa.select(sa.func.count()).select_from(model)) < count:
                session.add(model(**build()))
                session.flush()

    def sample(self, session, random, model, count):
        keys = session.scalars(sa.select(model.id).order_by(model.id)).all()
        return random.sample(keys, min(count, len(keys)))

    def pick(self, session, random, model):
        return next(iter(self.sample(session, random, model, 1)), 0)

    def build(self, session, random, *, core=False):
        return {
            "board_id": self.pick(session, random, self.Board),
            "main_id": self.pick(session, random, self.Label),
            "user_id" if core else "user": random.choice([None, 0, 1, 2]),
            "code": self.next(),
        }

    def change(self, session, random, *, core=False):
        values = self.build(session, random, core=core)
        chosen = {name: value for name, value in [*values.items()][:3] if random.random() < 0.4}
        return chosen | {"version": self.next()}

    def match(self, session, random):
        card, board = self.Card, self.Board
        owned = sa.select(board.id).join(board.org).where(self.Org.owner == random.randrange(3))
        return random.choice(
            [
                card.id == self.pick(session, random, card),
                card.id.in_(self.sample(session, random, card, 3)),
                card.user == random.randrange(4),
                card.board_id.in_(owned),
                sa.and_(card.id == self.pick(session, random, card), card.user.is_(None)),
                sa.text("user_id = 1 OR user_id IS NULL"),
            ]
        )

    def write_flush(self, session, random):
        first, second, third = (
            session.get_one(self.Card, key) for key in self.sample(session, random, self.Card, 3)
        )
        values = [self.change(session, random), self.change(session, random)]
        new = random.choice([self.Card, self.Bug])(**self.build(session, random))
        for card, changed in zip([first, second], values, strict=True):
            for name, value in changed.items():
                setattr(card, name, value)
        session.delete(third)
        session.add(new)

    def write_flush_subclass(self, session, random):
        session.get_one(self.Bug, self.pick(session, random, self.Bug)).severity = self.next()

    def write_flush_key(self, session, random):
        query = sa.select(self.Card).filter_by(kind="card").where(~self.Card.labels.any())
        if card := session.scalars(query.order_by(self.Card.id)).first():
            card.id = -self.next()

    def write_flush_ignored(self, session, random):
        session.get_one(self.Card, self.pick(session, random, self.Card)).seen = self.next()

    def write_flush_parents(self, session, random):
        org = session.get_one(self.Org, self.pick(session, random, self.Org))
        board = session.get_one(self.Board, self.pick(session, random, self.Board))
        org.owner, board.org = random.randrange(3), org

    def write_flush_parent_delete(self, session, random):
        model = random.choice([self.Org, self.Board, self.Label])
        session.delete(session.get_one(model, self.pick(session, random, model)))

    def write_flush_links(self, session, random):
        card = session.get_one(self.Card, self.pick(session, random, self.Card))
        keys = self.sample(session, random, self.Label, 2)
        card.labels = [session.get_one(self.Label, key) for key in keys]

    def write_links(self, session, random):
        card, label = self.pick(session, random, self.Card), self.pick(session, random, self.Label)
        own = self.links.c.card_id == card
        if not session.execute(sa.delete(self.links).where(own)).rowcount:
            session.execute(sa.insert(self.links), [{"card_id": card, "label_id": label}])

    def write_update(self, session, random):
        statement = sa.update(self.Card).where(self.match(session, random))
        statement = statement.values(self.change(session, random))
        if self.engine.dialect.update_returning and random.random() < 0.5:
            assert all(len(row) == 1 for row in session.execute(statement.returning(self.Card)))
        else:
            session.execute(statement)

    def write_update_ignored(self, session, random):
        values = {"seen": self.next()} | random.choice([{}, {"version": self.Card.version}])
        session.execute(sa.update(self.Card).where(self.match(session, random)).values(values))

    def write_update_subclass(self, session, random):
        chosen = self.Bug.id.in_(self.sample(session, random, self.Bug, 2))
        session.execute(sa.update(self.Bug).where(chosen).values(severity=self.next()))

    def write_query_update(self, session, random):
        query = session.query(self.Card).filter(self.match(session, random))
        query.update(self.change(session, random), synchronize_session="fetch")

    def write_core_update(self, session, random):
        statement = sa.update(self.cards).where(self.cards.c.user_id == sa.bindparam("old"))
        sets = [
            {"old": old, "user_id": random.randrange(3), "version": self.next()}
            for old in random.sample(range(3), random.choice([1, 2]))
        ]
        if len(sets) == 1 or sets[0]["user_id"] != sets[1]["old"]:  # or a channel is only passed
            session.connection().execute(statement, sets)

    def write_bulk_update(self, session, random):
        keys = self.sample(session, random, self.Card, 3)
        rows = [{"id": key} | self.change(session, random) for key in keys]
        if random.random() < 0.5:
            session.execute(sa.update(self.Card), rows)
        else:
            session.bulk_update_mappings(self.Card, rows)

    def write_parent_update(self, session, random):
        org = self.pick(session, random, self.Org)
        moved = sa.update(self.Board).where(self.Board.org_id != org, self.Board.id % 2 == 0)
        owned = sa.update(self.Org).where(self.Org.id <= org).values(owner=random.randrange(3))
        session.execute(random.choice([moved.values(org_id=org), owned]))

    def write_delete(self, session, random):
        statement = sa.delete(random.choice([self.Card, self.cards]))
        session.execute(statement.where(self.match(session, random)))

    def write_parent_delete(self, session, random):
        model = random.choice([self.Org, self.Board, self.Label])
        session.execute(sa.delete(model).where(model.id == self.pick(session, random, model)))

    def write_insert(self, session, random):
        rows = [self.build(session, random, core=True) for _ in range(random.choice([1, 3]))]
        statement = sa.insert(self.cards)
        if self.engine.dialect.insert_returning and random.random() < 0.4:
            found = session.execute(statement.returning(self.cards.c.code), rows).all()
            assert sorted(found) == [(row["code"],) for row in rows]
        elif random.random() < 0.5:
            assert session.execute(statement.values(rows)).rowcount == len(rows)
        else:
            session.execute(statement, rows)

    def write_insert_from_select(self, session, random):
        source = sa.select(self.Card.board_id, self.Card.user).where(self.match(session, random))
        session.execute(sa.insert(self.Card).from_select(["board_id", "user_id"], source.limit(2)))

    def write_bulk_insert(self, session, random):
        model = random.choice([self.Card, self.Bug])
        rows = [self.build(session, random) for _ in range(3)]
        if (choice := random.randrange(4)) == 0:
            session.bulk_insert_mappings(model, rows, return_defaults=model is self.Bug)
        elif choice == 1:
            session.bulk_save_objects([model(**row) for row in rows], return_defaults=True)
        elif choice == 2 and self.engine.dialect.insert_returning:
            found = session.execute(sa.insert(model).returning(model), rows).scalars()
            assert sorted(card.code for card in found) == [row["code"] for row in rows]
        else:
            session.execute(sa.insert(model), rows)

    def write_upsert(self, session, random):
        rows = [self.build(session, random, core=True) | {"version": self.next()} for _ in range(3)]
        codes = sa.select(self.Card.code).where(self.Card.code > 0).order_by(self.Card.code)
        known = session.scalars(codes).all()
        for row, code in zip(rows, random.sample(known, min(2, len(known))), strict=False):
            row["code"] = code
        names = ["version", *random.choice([[], ["user_id"], ["board_id"]])]
        skips, dialect = random.random() < 0.3, self.engine.dialect.name
        statement = {"sqlite": sqlite, "postgresql": postgresql}.get(dialect, mysql).insert(
            self.cards
        )
        if is_inline := random.random() < 0.5:
            statement = statement.values(rows)
        if dialect not in ("sqlite", "postgresql"):
            values = {name: statement.inserted[name] for name in names}
            updating = statement.on_duplicate_key_update(values)
            statement = statement.prefix_with("IGNORE") if skips else updating
        elif skips:
            statement = statement.on_conflict_do_nothing()
        else:
            statement = statement.on_conflict_do_update(
                index_elements=["code"],
                set_={name: statement.excluded[name] for name in names},
                where=random.choice([None, self.cards.c.user_id == 1]),
            )
        session.execute(statement, None if is_inline else rows)
