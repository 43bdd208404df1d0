"""Django tests for the project of docs/guides/events-django.md. No socket is opened."""

import errno
import smtplib
import socket
from unittest import mock

from django.conf import settings
from django.test import TestCase
from shop.events import bus

from tidegate.testing import InterceptedBus

SMTP = "django.core.mail.backends.smtp.EmailBackend"
OUTAGES = [
    TimeoutError("timed out"),
    socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution"),
    OSError(errno.EHOSTUNREACH, "No route to host"),
    ConnectionRefusedError(),
    smtplib.SMTPConnectError(421, "Try again later"),
]


class Outages(TestCase):
    def use_smtp(self):
        if hasattr(settings, "MAILERS"):
            options = {"host": "127.0.0.1", "timeout": 10}
            return self.settings(MAILERS={"default": {"BACKEND": SMTP, "OPTIONS": options}})
        return self.settings(EMAIL_BACKEND=SMTP, EMAIL_TIMEOUT=10)

    def test_the_receipt_is_sent_at_the_second_attempt(self):
        for number, outage in enumerate(OUTAGES):
            server = mock.MagicMock()
            with (
                self.use_smtp(),
                mock.patch("smtplib.SMTP", side_effect=[outage, server]) as connect,
                InterceptedBus(bus),
            ):
                self.client.post("/pay/", {"email": f"user{number}@example.com"})
            assert server.sendmail.call_count == 1, outage
            assert connect.call_args.kwargs["timeout"] == 10
