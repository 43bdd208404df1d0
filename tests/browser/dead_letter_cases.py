"""Django tests of the admin page. test_django_handlers.py runs them in the manual's project."""

import asyncio
import html
import re
from unittest.mock import patch

from django.contrib import admin
from django.contrib.admin.models import LogEntry
from django.contrib.auth.models import Permission, User
from django.core.exceptions import ImproperlyConfigured
from django.db import connection, transaction
from django.test import Client, TransactionTestCase, override_settings
from django.urls import path
from shop.events import bus

from tidegate import EventBus
from tidegate.django.dead_letters import dead_letters_view
from tidegate.errors import TxRequired
from tidegate.events import RawEvent, Retry
from tidegate.events.transports import OutboxTransport

MARKUP = "<script>alert(1)</script>"
ELSEWHERE = {
    "database": {"url": "sqlite:///missing.db"},
    "default_transport": "outbox",
    "transports": {"outbox": {"enabled": True}},
}
REDIS = {
    "redis": {"url": "redis://unused.invalid"},
    "transports": {"redis_stream": {"enabled": True}},
}
misconfigured = EventBus.from_config({"events": ELSEWHERE})
own_outbox = EventBus.from_config({"events": REDIS}, transports=[OutboxTransport("sqlite:///a.db")])
support = admin.AdminSite("support")
urlpatterns = [
    path("dead/", dead_letters_view(bus)),
    path("staff/", dead_letters_view(bus, permission="shop.change_order", site=support)),
    path("unavailable/", dead_letters_view(misconfigured)),
    path("memory/", dead_letters_view(EventBus())),
    path("own/", dead_letters_view(own_outbox)),
    path("admin/", admin.site.urls),
    path("support/", support.urls),
]


@bus.on("order.refused", retry=Retry(attempts=1))
def refuse(text):
    raise ValueError(text)


def create_letters(count):
    async def work():
        async with bus, asyncio.timeout(60):
            for _ in range(count):
                await bus.publish(RawEvent("order.refused", MARKUP), id=MARKUP)
            while len(letters := await bus.dlq.list()) < count:  # noqa: ASYNC110
                await asyncio.sleep(0.05)
            return [letter.id for letter in letters]

    return asyncio.run(work())


def log_in(name, *, permitted=False, csrf=False, **flags):
    user = User.objects.create(username=name, **flags)
    if permitted:
        user.user_permissions.add(Permission.objects.get(codename="change_order"))
    client = Client(enforce_csrf_checks=csrf)
    client.force_login(user)
    return client


@override_settings(ROOT_URLCONF=__name__)
class PageTest(TransactionTestCase):
    def setUp(self):
        self.root = log_in("root", is_staff=True, is_superuser=True)
        self.addCleanup(connection.cursor().execute, "DELETE FROM tidegate_outbox")

    def list_ids(self, query=""):
        return re.findall(r'name="id" value="(.*?)"', self.root.get(f"/dead/{query}").text)

    def test_only_permitted_staff_can_read_or_change(self):
        (letter,) = create_letters(1)
        discard = {"discard": "1", "sure": "on", "id": letter}
        clerk = log_in("clerk", is_staff=True, permitted=True)
        for client, url, status in [
            (Client(), "/dead/", 302),
            (log_in("customer", permitted=True), "/staff/", 302),
            (log_in("intern", is_staff=True), "/staff/", 403),
            (clerk, "/dead/", 403),
        ]:
            assert client.get(url).status_code == status
            assert client.get(url, {"show": letter}).status_code == status
            assert client.post(url, discard).status_code == status
        without_token = log_in("victim", csrf=True, is_staff=True, is_superuser=True)
        assert without_token.post("/dead/", discard).status_code == 403
        page = clerk.get("/staff/", discard)
        assert "no-store" in page["Cache-Control"]
        assert "/support/logout/" in page.text
        assert self.list_ids() == [letter]
        clerk.post("/staff/", discard)
        assert self.list_ids() == []

    def test_letters_are_paged_as_text_and_only_the_selected_ones_change(self):
        first, second, third = create_letters(3)
        for query in {}, {"show": first}:
            text = self.root.get("/dead/", query).text
            assert html.escape(MARKUP) in text
            assert MARKUP not in text
        with patch("tidegate.django.dead_letters._PAGE_SIZE", 2):
            assert self.list_ids() == [first, second]
            link = re.search(r'href="(.*?)">Next page', self.root.get("/dead/").text)[1]
            assert self.list_ids(link) == [third]

        assert self.root.post("/dead/", {"id": first}).status_code == 400
        both = {"requeue": "1", "discard": "1", "sure": "on", "id": first}
        assert self.root.post("/dead/", both).status_code == 400
        self.root.post("/dead/", {"requeue": "1"})
        self.root.post("/dead/", {"discard": "1", "sure": "on"})
        self.root.post("/dead/", {"discard": "1", "id": first})
        assert self.list_ids() == [first, second, third]

        page = self.root.post("/dead/", {"requeue": "1", "id": [first, "\0"]}, follow=True)
        assert "Requeued 1 of 2" in page.text
        self.root.post("/dead/", {"discard": "1", "sure": "on", "id": second})
        assert self.list_ids() == [third]
        assert self.root.get("/dead/", {"show": second}).status_code == 404
        logged = [
            (row.is_deletion(), row.change_message) for row in LogEntry.objects.order_by("id")
        ]
        assert logged == [(False, first), (True, second)]
        assert "Requeued 1 of 2" in self.root.get("/admin/").text

    def test_a_queue_that_cannot_be_read_does_not_look_empty(self):
        page = self.root.post("/unavailable/", {"requeue": "1", "id": "outbox:1"}, follow=True)
        self.assertContains(page, "tables are missing", count=2, status_code=503)
        for url in "/memory/", "/own/":
            with self.assertRaisesMessage(ImproperlyConfigured, "configuration enables"):
                self.root.get(url)

    def test_a_bus_on_another_database_names_the_app(self):
        with self.assertRaisesMessage(TxRequired, "INSTALLED_APPS"), transaction.atomic():
            misconfigured.publish_sync(RawEvent("order.paid", 1), tx=connection)
