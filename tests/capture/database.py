"""One twin's database, as its owner sees it through a bare driver that Tidegate does not observe.

Both ORMs map the same tables, so they share the rows, triggers and permissions here.
"""

import itertools
import json
import sqlite3
from collections import defaultdict
from urllib.parse import urlsplit

import psycopg
import pymysql

# Parents come first.
COLUMNS = {
    "teams": "id, owner",
    "boards": "id, team_id",
    "labels": "id, weight",
    "cards": "id, board_id, lane, code, points, hidden",
    "bugs": "card_id, severity",
    "links": "card_id, label_id, team_id",
    "tokens": "id, lane, points",
    "tickets": "id, lane, points",
    "readings": "lane, taken_at, points",
    "audit": "card_id",
}
CARDS = range(1, 13)
ROWS = {
    "teams": [(n, n) for n in (1, 2, 3)],
    "boards": [(n, n % 3 + 1) for n in (1, 2, 3, 4)],
    "labels": [(n, 10**n) for n in (1, 2, 3)],
    "cards": [(n, n % 5 or None, n % 4 or None, n, n, 0) for n in CARDS],
    "bugs": [(n, n % 2) for n in CARDS[-3:]],
    "links": [(n, n % 2 + 1, n % 3 or None) for n in CARDS[3:9]],
}
# `tick()` has a side effect, so a condition that calls it must run only once. MySQL may call a
# function any number of times, so there it is merely unknown to Tidegate.
TICK = {
    "sqlite": [],
    "postgresql": [
        "CREATE SEQUENCE ticks",
        "CREATE FUNCTION tick() RETURNS int LANGUAGE sql AS $$ SELECT nextval('ticks')::int $$",
    ],
    "mysql": ["CREATE FUNCTION tick() RETURNS int NO SQL RETURN 1"],
}


def build_postgres_trigger(when, body):
    return [
        f"CREATE FUNCTION react() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN {body}; END $$",
        f"CREATE TRIGGER react {when} ON cards FOR EACH ROW EXECUTE FUNCTION react()",
    ]


def build_triggers(time, body, verbs=("INSERT", "UPDATE")):
    return [
        f"CREATE TRIGGER on_{verb.split()[0]} {time} {verb} ON cards FOR EACH ROW BEGIN {body}; END"
        for verb in verbs
    ]


AUDIT = "INSERT INTO audit (card_id) VALUES (NEW.id)"
MOVE_NEW = "IF NEW.points > 99 AND MOD(NEW.points, 2) = 1 THEN {}NEW.lane = 7; END IF"
MOVE_STORED = "UPDATE cards SET lane = 7 WHERE id = NEW.id AND points > 99 AND points % 2 = 1"
IS_SKIPPED = "NEW.points > 99 AND NEW.points % 5 = 0"
HIDE = "UPDATE cards SET hidden = 1 WHERE id = OLD.id"
# The statements that set up each scenario, on the databases that support it.
SCENARIOS = {
    "plain": {"sqlite": [], "postgresql": [], "mysql": []},
    "before_trigger": {
        "sqlite": build_triggers("BEFORE", f"SELECT RAISE(IGNORE) WHERE {IS_SKIPPED}"),
        "postgresql": build_postgres_trigger(
            "BEFORE INSERT OR UPDATE",
            f"IF {IS_SKIPPED} THEN RETURN NULL; END IF; {MOVE_NEW.format('')}; RETURN NEW",
        ),
        "mysql": build_triggers("BEFORE", MOVE_NEW.format("SET ")),
    },
    "after_trigger": {
        "sqlite": build_triggers(
            "AFTER", f"{AUDIT}; {MOVE_STORED}", ["INSERT", "UPDATE OF points"]
        ),
        "postgresql": build_postgres_trigger(
            "AFTER INSERT OR UPDATE OF points", f"{AUDIT}; {MOVE_STORED}; RETURN NULL"
        ),
        "mysql": build_triggers("AFTER", AUDIT),
    },
    "soft_delete": {
        "sqlite": build_triggers(
            "BEFORE", f"{HIDE}; SELECT RAISE(IGNORE) WHERE OLD.hidden = 0", ["DELETE"]
        ),
        "postgresql": build_postgres_trigger(
            "BEFORE DELETE", f"IF OLD.hidden = 1 THEN RETURN OLD; END IF; {HIDE}; RETURN NULL"
        ),
    },
    "row_security": {
        "postgresql": [
            "ALTER TABLE cards ENABLE ROW LEVEL SECURITY",
            "CREATE POLICY reads ON cards FOR SELECT USING (lane IS DISTINCT FROM 3)",
            "CREATE POLICY adds ON cards FOR INSERT WITH CHECK (true)",
            "CREATE POLICY edits ON cards FOR UPDATE USING (lane <> 2) WITH CHECK (true)",
            "CREATE POLICY removes ON cards FOR DELETE USING (true)",
        ]
    },
    "hidden_columns": {"postgresql": [], "mysql": []},
    "no_select": {"postgresql": []},
    "no_update": {"postgresql": [], "mysql": []},
}
# In these scenarios the application is not the owner. It has all permissions on the other tables.
PERMISSIONS = {
    "row_security": {},
    "hidden_columns": {"cards": "SELECT (id, board_id, code, points), INSERT, UPDATE, DELETE"},
    "no_select": dict.fromkeys(["cards", "teams"], "INSERT, UPDATE, DELETE"),
    "no_update": dict.fromkeys(["cards", "boards", "links"], "SELECT, INSERT, DELETE"),
}


class SqliteConnection(sqlite3.Connection):
    """Has foreign keys, `tick()`, and the default limit on parameters, which Debian raises."""

    def __init__(self, *args, **options):
        super().__init__(*args, **options)
        self.setlimit(sqlite3.SQLITE_LIMIT_VARIABLE_NUMBER, 32_766)
        self.create_function("tick", 0, itertools.count(1).__next__)
        self.execute("PRAGMA foreign_keys = ON")
        self.execute("PRAGMA synchronous = OFF")


class Database:
    def __init__(self, url):
        self.url = parts = urlsplit(url)
        self.vendor, self.name = parts.scheme, parts.path[1:]
        if self.vendor == "sqlite":
            self.connection = SqliteConnection(self.name, isolation_level=None)
        elif self.vendor == "postgresql":
            self.connection = psycopg.connect(url, autocommit=True)
        else:
            address = {"host": parts.hostname, "port": parts.port, "user": parts.username}
            self.connection = pymysql.connect(**address, database=self.name, autocommit=True)

    def close(self):
        self.connection.close()

    def run(self, *statements):
        """Return the rows of the last statement."""
        cursor = self.connection.cursor()
        for statement in statements:
            cursor.execute(statement)
        return list(cursor.fetchall()) if cursor.description else []

    def prepare(self, scenario):
        """Add a scenario to the ORM's tables, and return the application's user name."""
        self.run("CREATE TABLE audit (card_id int)", *TICK[self.vendor])
        self.run(*SCENARIOS[scenario][self.vendor])
        if scenario not in PERMISSIONS:
            return self.url.username
        user = f"app_{self.name}"
        if self.vendor == "postgresql":
            self.run(
                f"CREATE USER {user}", f"GRANT ALL ON ALL SEQUENCES IN SCHEMA public TO {user}"
            )
            tables = self.run("SELECT tablename FROM pg_tables WHERE schemaname = 'public'")
        else:
            self.run(f"CREATE USER {user}", f"GRANT EXECUTE ON FUNCTION tick TO {user}")
            tables = self.run("SHOW TABLES")
        for (table,) in tables:
            permissions = PERMISSIONS[scenario].get(table, "SELECT, INSERT, UPDATE, DELETE")
            self.run(f"GRANT {permissions} ON {table} TO {user}")
        return user

    def reset(self):
        """Restore the first rows and the next generated key."""
        self.run("BEGIN", "UPDATE cards SET hidden = 1")  # or a trigger might keep them
        self.run(*(f"DELETE FROM {table}" for table in reversed(COLUMNS)))
        for table, rows in ROWS.items():
            values = ", ".join(map(str, rows)).replace("None", "NULL")
            self.run(f"INSERT INTO {table} ({COLUMNS[table]}) VALUES {values}")
        self.run("INSERT INTO readings (lane, points) VALUES (1, 0), (2, 0)", "COMMIT")
        if self.vendor == "postgresql":
            self.run(f"SELECT setval('cards_id_seq', {CARDS[-1]}), setval('ticks', 1)")
        elif self.vendor == "mysql":
            self.run("ALTER TABLE cards AUTO_INCREMENT = 1")
        elif self.run("SELECT 1 FROM sqlite_master WHERE name = 'sqlite_sequence'"):
            self.run("DELETE FROM sqlite_sequence WHERE name = 'cards'")

    def read_tables(self):
        return {
            table: sorted(self.run(f"SELECT {columns} FROM {table}"), key=repr)
            for table, columns in COLUMNS.items()
        }

    def take_events(self):
        """Empty the outbox, and return each event's channel, type and data."""
        rows = []
        for table in "tidegate_outbox", "tidegate_outbox_history":  # the second is SQLite's log
            rows += self.run(f"SELECT channels, event_type, frame FROM {table}")
            self.run(f"DELETE FROM {table}")
        return [(channel, kind, json.loads(bytes(frame))["data"]) for channel, kind, frame in rows]


def list_shown_rows(tables):
    """Return what the channels show, as (channel, model, integer key or None, values)."""
    owners, teams, severities = (dict(tables[name]) for name in ("teams", "boards", "bugs"))
    labels, shown = defaultdict(frozenset), set()
    for card, label, _ in tables["links"]:
        labels[card] |= {label} - {None}
    for card in tables["cards"]:
        key, board, lane = card[:3]
        shown.add((f"lane:{lane}", "card", key, (card, labels[key])))
        shown.add((f"owner:{owners.get(teams.get(board))}", "card", key, (card, labels[key])))
        shown.add((f"severity:{severities.get(key)}", "bug", key, card))
    for model, lane in ("token", 1), ("ticket", 1), ("reading", 0):
        shown |= {(f"{model}s:{row[lane]}", model, None, row) for row in tables[f"{model}s"]}
    return {row for row in shown if not row[0].endswith(":None")}
