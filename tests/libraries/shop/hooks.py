"""Libraries' hooks around Django's statements. Usage: URL WATCHED SCENARIO"""

import io
import json
import sqlite3
import sys
import threading
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

URL, WATCHED, SCENARIO = sys.argv[1:]
if SCENARIO.endswith("psycopg2"):
    sys.modules["psycopg"] = None  # Django then falls back

from django.core import serializers  # noqa: E402
from django.core.management import call_command  # noqa: E402
from django.db import DatabaseError, connection, migrations, transaction  # noqa: E402
from django.db.migrations.state import ProjectState  # noqa: E402

from shop.setup import report, start  # noqa: E402

start(URL, watched=WATCHED == "True")

from shop.models import Customer, Order  # noqa: E402


@contextmanager
def hold_locks():
    """Block every write from another connection, and yield a function that stops that."""
    if connection.vendor == "sqlite":
        rival = sqlite3.connect(connection.settings_dict["NAME"])
        rival.execute("BEGIN IMMEDIATE")
        connection.cursor().execute("PRAGMA busy_timeout = 20")
    else:
        rival = connection.Database.connect(URL)
        rival.cursor().execute("LOCK shop_order IN EXCLUSIVE MODE")
        connection.cursor().execute("SET lock_timeout = '20ms'")
    with closing(rival):
        yield rival.rollback


def retry_locked_writes():
    """A wrapper that holds a lock of its own, adds SQL, and checks for a transaction first."""
    mutex, log = threading.Lock(), []

    def retry(execute, sql, params, many, context):
        if connection.in_atomic_block or not connection.get_autocommit():
            return execute(sql, params, many, context)
        assert mutex.acquire(blocking=False), "the wrapper was entered twice"
        try:
            for attempt in range(3):
                try:
                    return execute(f"/* a */ {sql} /* b */", params, many, context)
                except DatabaseError as error:
                    log.append(type(error).__name__)
                    if attempt == 1:
                        unlock()
            raise AssertionError("the lock was released")
        finally:
            mutex.release()

    order = Order.objects.create(owner=1)
    order.owner = 2
    for write in (
        lambda: Order.objects.create(owner=3).pk,
        order.save,
        lambda: Order.objects.filter(owner=3).update(owner=4),
        order.delete,
    ):
        with hold_locks() as unlock, connection.execute_wrapper(retry):
            log.append(write())
    return log, list(Order.objects.values_list("pk", "owner"))


def repair_rejected_writes():
    """A wrapper sees each error once, also that of a constraint which is checked at the commit."""
    log = []

    def repair(execute, sql, params, many, context):
        try:
            return execute(sql, params, many, context)
        except DatabaseError as error:
            log.append([type(error).__name__, connection.in_atomic_block])
            if Customer.objects.exists():
                raise
            Customer.objects.create(pk=8)
            return execute(sql, params, many, context)

    with connection.execute_wrapper(repair):
        Order.objects.create(pk=1, owner=1, customer_id=8)
        try:
            Order.objects.create(pk=1, owner=2)
        except DatabaseError as error:
            log.append(type(error).__name__)
    return log, list(Order.objects.values_list("pk", "owner")), len(connection.execute_wrappers) < 2


def retry_in_other_ways():
    """After a lost connection, on a new cursor, behind a ``SET``, and with cleanup in a handler."""
    slots, outages = threading.BoundedSemaphore(), []

    def limit(execute, *arguments):
        assert slots.acquire(blocking=False), "an error has skipped the handler"
        try:
            result = execute(*arguments)
        except Exception:
            slots.release()
            raise
        slots.release()
        return result

    def reconnect(execute, sql, params, many, context):
        try:
            return execute(sql, params, many, context)
        except DatabaseError:
            connection.settings_dict["NAME"] = outages.pop()  # the outage ends
            connection.close()
            context["cursor"].cursor = connection.cursor().cursor
            return execute(f"SET LOCAL a.b = 'c'; {sql}", params, many, context)

    def use_new_cursor(execute, sql, params, many, context):
        try:
            return execute(sql, params, many, context)
        except DatabaseError:
            unlock()
            (cursor := connection.cursor()).execute(sql, params)
            context["cursor"].cursor = cursor.cursor
            return cursor

    Order.objects.create(owner=1)
    with connection.Database.connect(URL) as other:
        backend = connection.connection.info.backend_pid
        other.execute("SELECT pg_terminate_backend(%s, 60000)", [backend])
    outages.append(connection.settings_dict["NAME"])
    connection.settings_dict["NAME"] = "missing"
    with connection.execute_wrapper(reconnect), connection.execute_wrapper(limit):
        Order.objects.update(total=1)
    with hold_locks() as unlock, connection.execute_wrapper(use_new_cursor):
        Order.objects.create(owner=2)
    return list(Order.objects.order_by("pk").values_list("owner", "total"))


def tick_at_each_reading():
    from freezegun import freeze_time

    Order.objects.create(owner=1)
    # As in a TestCase. Otherwise Django itself reads the clock when our transaction begins.
    with transaction.atomic(), freeze_time("2024-03-01", auto_tick_seconds=60):
        return [Order.objects.create(owner=1).changed for _ in range(3)]


def fail_after_commit():
    """The error of a commit callback must not make a wrapper repeat a committed write."""

    def fail():
        raise DatabaseError("from a callback")

    def retry(execute, sql, params, many, context):
        try:
            result = execute(sql, params, many, context)
        except DatabaseError:
            result = execute(sql, params, many, context)
        if sql.startswith('INSERT INTO "shop_order"'):
            transaction.on_commit(fail)
        return result

    with connection.execute_wrapper(retry):
        try:
            Order.objects.create(owner=1)
        except DatabaseError as error:
            message = str(error)
    return message, Order.objects.count()


def append_statement_psycopg2():
    def reset(execute, sql, params, many, context):
        return execute(
            f"{sql}; RESET a.b" if sql.startswith("UPDATE") else sql, params, many, context
        )

    Order.objects.create(owner=1)
    with connection.execute_wrapper(reset):
        return Order.objects.update(total=5)


def copy_rows():
    with connection.cursor() as cursor, ExitStack() as stack:
        sql = "COPY shop_order (owner, total, changed) FROM STDIN"
        stack.enter_context(cursor.copy(sql)).write_row((7, 1, "2030-01-01"))
    return Order.objects.count(), hasattr(cursor, "copy_from"), hasattr(cursor, "executescript")


def copy_rows_psycopg2():
    with connection.cursor() as cursor:
        rows = io.StringIO("7\t1\t2030-01-01\n")
        cursor.copy_from(rows, "shop_order", columns=["owner", "total", "changed"])
    return Order.objects.count(), hasattr(cursor, "copy")


def copy_expert_psycopg2():
    connection.force_debug_cursor = True
    with connection.cursor() as cursor:
        rows = io.StringIO("7,1,2030-01-01\n")
        cursor.copy_expert("COPY shop_order (owner, total, changed) FROM STDIN CSV", rows)
    return Order.objects.count(), connection.queries[0]["sql"]


def write_with_template():
    from psycopg import sql

    table = "shop_order"
    target = t"{table:i} ({sql.SQL('owner, total, changed'):q})"
    with connection.cursor() as cursor:
        cursor.execute(t"INSERT INTO {target:q} VALUES ({7}, {1:l}, now())")
    return Order.objects.count()


def copy_with_template():
    from psycopg import sql

    statement = (
        t"COPY {sql.Identifier('public', 'shop_order'):i} (owner, total, changed) FROM STDIN"
    )
    with connection.cursor() as cursor, cursor.copy(statement) as rows:
        rows.write_row((7, 1, "2030-01-01"))
    return Order.objects.count()


def read_with_template():
    with connection.cursor() as cursor:
        cursor.execute(t" SELECT {'DELETE FROM shop_order'}::text")
        return cursor.fetchall()


def copy_out():
    with connection.cursor() as cursor, cursor.copy("COPY shop_order TO STDOUT") as rows:
        return len(list(rows))


def run_script():
    with connection.cursor() as cursor:
        cursor.executescript("INSERT INTO shop_order (owner, total, changed) VALUES (7, 1, '');")
    return Order.objects.count()


def count_catalog_reads():
    """Return whether 30 rows, loaded in each of three ways, need fewer reads than rows."""
    sent = []
    connection.connection.set_trace_callback(sent.append)
    fields = {"owner": 1, "changed": "2030-01-01T00:00Z"}
    fixture = json.dumps([{"model": "shop.order", "pk": n, "fields": fields} for n in range(1, 31)])
    Path("orders.json").write_text(fixture)
    call_command("loaddata", "orders.json", verbosity=0)
    for row in serializers.deserialize("json", fixture):
        row.save()

    def create_orders(apps, _editor):
        for _ in range(30):
            apps.get_model("shop", "Order").objects.create(owner=2)

    migrate(migrations.RunPython(create_orders))
    return Order.objects.count(), sum("table_xinfo" in sql for sql in sent) < 15


def drop_column_between_writes():
    def create_order(apps, _editor):
        apps.get_model("shop", "Order").objects.create(owner=1)

    create = migrations.RunPython(create_order)
    migrate(create, migrations.RemoveField("order", "total"), create)
    return Order.objects.count()


def drop_column_in_function():
    def create_order(apps, _editor):
        apps.get_model("shop", "Order").objects.create(owner=1)

    body = "BEGIN ALTER TABLE shop_order DROP total; END"
    connection.cursor().execute(f"CREATE FUNCTION f() RETURNS void LANGUAGE plpgsql AS '{body}'")
    remove = migrations.RemoveField("order", "total")
    drop = migrations.RunSQL("SELECT f()", state_operations=[remove])
    immediate = migrations.RunSQL("SET CONSTRAINTS ALL IMMEDIATE")
    migrate(immediate, migrations.RunPython(create_order), drop, migrations.RunPython(create_order))
    return Order.objects.count()


def migrate(*operations):
    from django.apps import apps

    migration = migrations.Migration("test", "shop")
    migration.operations = operations
    with connection.schema_editor() as editor:
        migration.apply(ProjectState.from_apps(apps), editor)


report(globals()[SCENARIO], watched=WATCHED == "True")
