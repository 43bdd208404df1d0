import base64

import pytest

from tidegate.errors import AccessDenied
from tidegate.gateway.access.grant import Grant
from tidegate.gateway.access.tickets import Tickets

GRANT = Grant(
    user="ada",
    subscribe=("room:*",),
    publish=("**",),
    admin=True,
    tags={"team": "red"},
    expires=500.5,
    token_id="7",
)


def refusal(tickets, text, now=0):
    with pytest.raises(AccessDenied) as caught:
        tickets.grant_of(text, now)
    assert caught.value.status == 401
    return caught.value.code


def test_ticket_grants_only_subscribe():
    ticket = Tickets(b"secret").make(GRANT, ["room:1", "session/a"], 100)
    # Another node with the same secret.
    assert Tickets(b"secret").grant_of(ticket, 99) == Grant(
        user="ada",
        subscribe=("room:1", "session/a"),
        tags={"team": "red"},
        expires=500.5,
        token_id="7",
    )


def test_ticket_is_url_safe():
    ticket = Tickets(b"secret").make(GRANT, ["room:~?"], 100)
    assert set(ticket) <= set("ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_.")


def test_ticket_expires():
    tickets = Tickets(b"secret")
    assert refusal(tickets, tickets.make(GRANT, ["a"], 100), 100) == "token_expired"


def test_ticket_with_wrong_secret_is_rejected():
    assert refusal(Tickets(b"other"), Tickets(b"secret").make(GRANT, ["a"], 100)) == "unauthorized"


def test_any_changed_character_invalidates_ticket():
    tickets = Tickets(b"secret")
    ticket = tickets.make(GRANT, ["room:1"], 100)
    for index, was in enumerate(ticket):
        for other in "AB.":
            if other != was:
                changed = ticket[:index] + other + ticket[index + 1 :]
                assert refusal(tickets, changed) == "unauthorized"


@pytest.mark.parametrize("text", ["", ".", "a", "a.b", "é.é", "\udc80", "a.b.c", "." * 10_000])
def test_malformed_ticket_is_rejected(text):
    assert refusal(Tickets(b"secret"), text) == "unauthorized"


def test_padded_signature_is_rejected():
    tickets = Tickets(b"secret")
    body, _, signature = tickets.make(GRANT, ["a"], 100).partition(".")
    padded = base64.urlsafe_b64encode(base64.urlsafe_b64decode(signature + "=")).decode()
    assert padded != signature
    assert refusal(tickets, f"{body}.{padded}") == "unauthorized"
