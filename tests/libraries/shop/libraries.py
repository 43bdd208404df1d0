"""One request's ordinary writes, beside the named libraries. Usage: URL WATCHED LIBRARY..."""

import sys
from contextlib import ExitStack

from django.db import IntegrityError, connection, transaction
from django.db.models import F
from django.http import HttpResponse
from django.test import Client
from django.urls import include, path

from shop.setup import report, start

URL, WATCHED, *LIBRARIES = sys.argv[1:]
APPS = {
    "pghistory": ["pghistory", "pgtrigger"],
    "pgtrigger": ["pgtrigger"],
    "silk": ["silk"],
    "debug_toolbar": ["debug_toolbar"],
    "simple_history": ["simple_history"],
}
MIDDLEWARE = {
    "pghistory": "pghistory.middleware.HistoryMiddleware",
    "silk": "silk.middleware.SilkyMiddleware",
    "debug_toolbar": "debug_toolbar.middleware.DebugToolbarMiddleware",
    "simple_history": "simple_history.middleware.HistoryRequestMiddleware",
}
results, traced, urlpatterns = {}, [], []


def write_orders(request):
    from shop.models import Order

    with ExitStack() as stack:
        if "pgtrigger" in LIBRARIES:
            import pgtrigger

            stack.enter_context(pgtrigger.ignore("shop.Order:keep_large"))
        orders = Order.objects
        first = orders.create(owner=1, code="a")
        Order(pk=500, owner=2).save()
        results["keys"] = [first.pk, *(o.pk for o in orders.bulk_create([Order(owner=3)]))]
        results["counts"] = [
            orders.update(total=F("total") + 1),
            orders.filter(pk=9).update(total=0),
        ]
        first.owner = 4
        first.save()
        with transaction.atomic():
            results["upsert"] = orders.update_or_create(pk=500, defaults={"total": 7})[1]
        try:
            orders.create(owner=5, code="a")
        except IntegrityError as error:
            results["error"] = type(error).__name__
        large = 99 if "pgtrigger" in LIBRARIES else 9  # only `ignore` lets it be deleted
        orders.filter(owner=3).update(total=large)
        results["deleted"] = orders.filter(owner=3).delete()
    return HttpResponse("<html><body></body></html>")


def start_tracing():
    if "sentry" in LIBRARIES:
        import sentry_sdk
        from sentry_sdk.integrations.django import DjangoIntegration
        from sentry_sdk.transport import Transport

        class Discard(Transport):
            def capture_envelope(self, envelope):
                """Send nothing."""

        def note(crumb, hint):
            traced.append(("sentry", crumb.get("message") or ""))

        sentry_sdk.init(
            "http://key@127.0.0.1/1",
            transport=Discard,
            integrations=[DjangoIntegration()],
            auto_enabling_integrations=False,
            before_breadcrumb=note,
            traces_sample_rate=1,
        )
    if "opentelemetry" in LIBRARIES:
        from opentelemetry import trace
        from opentelemetry.instrumentation.django import DjangoInstrumentor
        from opentelemetry.instrumentation.psycopg import PsycopgInstrumentor
        from opentelemetry.sdk.trace import SpanProcessor, TracerProvider

        class Note(SpanProcessor):
            def on_end(self, span):
                traced.append(("opentelemetry", span.attributes.get("db.statement", "")))

        (provider := TracerProvider()).add_span_processor(Note())
        trace.set_tracer_provider(provider)
        DjangoInstrumentor().instrument(is_sql_commentor_enabled=True)
        PsycopgInstrumentor().instrument(skip_dep_check=True)
        connection.close()


def read_libraries():
    """Return what each library has recorded of the application's inserts and updates."""
    from django.apps import apps

    found = {
        name: list(map(str.lower, (sql for by, sql in traced if by == name))) for name, _ in traced
    }
    if "silk" in LIBRARIES:
        queries = apps.get_model("silk.SQLQuery").objects.values_list("query", flat=True)
        found["silk"] = [sql.lower() for sql in queries]
    if "debug_toolbar" in LIBRARIES:
        from debug_toolbar.store import get_store

        (request,) = get_store().request_ids()
        queries = get_store().panel(request, "SQLPanel")["queries"]
        found["debug_toolbar"] = [query["raw_sql"].lower() for query in queries]
    recorded = {name: sum('update "shop_order"' in sql for sql in found[name]) for name in found}
    if "simple_history" in LIBRARIES:
        history = apps.get_model("shop.HistoricalOrder").objects.order_by("history_id")
        recorded["simple_history"] = list(history.values_list("history_type", "id", "owner"))
    if "pghistory" in LIBRARIES:
        audit = apps.get_model("shop.OrderAudit").objects.order_by("pgh_id")
        recorded["pghistory"] = list(audit.values_list("pgh_label", "id", "pgh_context__metadata"))
    return recorded


def visit():
    from shop.models import Order

    with ExitStack() as stack:
        if "freezegun" in LIBRARIES:
            from freezegun import freeze_time

            stack.enter_context(freeze_time("2024-03-01 12:00"))
        results["status"] = Client().post("/orders").status_code
    columns = ["pk", "owner", "total", *["changed"] * ("freezegun" in LIBRARIES)]
    rows = list(Order.objects.order_by("pk").values_list(*columns))
    return results | {"rows": rows, "recorded": read_libraries()}


start(
    URL,
    watched=WATCHED == "True",
    apps=list(dict.fromkeys(app for name in LIBRARIES for app in APPS.get(name, ()))),
    MIDDLEWARE=[MIDDLEWARE[name] for name in LIBRARIES if name in MIDDLEWARE],
    ROOT_URLCONF=__name__,
    DEBUG="debug_toolbar" in LIBRARIES,
    INTERNAL_IPS=["127.0.0.1"],
)
urlpatterns.append(path("orders", write_orders))
with_pages = {"silk", "debug_toolbar"}.intersection(LIBRARIES)
urlpatterns += [path(f"{name}/", include(f"{name}.urls")) for name in with_pages]
start_tracing()
report(visit, watched=WATCHED == "True")
