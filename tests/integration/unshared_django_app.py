"""A Django site with a view that streams its own channel, and a view that keeps chat rooms."""

from django.conf import settings
from django.core.asgi import get_asgi_application
from django.http import HttpResponse
from django.urls import path

from tidegate import Channel, Gateway
from tidegate.integrations.django import EventStreamResponse, StreamMiddleware

settings.configure(ROOT_URLCONF=__name__, ALLOWED_HOSTS=["*"])
rooms = {}


def stream_own(request):
    return EventStreamResponse(Channel(), request)


async def stream_room(request):
    return EventStreamResponse(rooms.setdefault("a", Channel()), request)


urlpatterns = [
    path("healthz", lambda _: HttpResponse()),
    path("django/own", stream_own),
    path("django/room", stream_room),
]
app = StreamMiddleware(get_asgi_application(), Gateway(per_process=True))
