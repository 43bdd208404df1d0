"""A Django project for test_django.py. Settings are global, so it runs in its own process."""

from asgiref.sync import async_to_sync
from django.conf import settings
from django.core.asgi import get_asgi_application
from django.core.signals import request_finished, request_started
from django.http import HttpResponse, JsonResponse
from django.urls import path
from starlette.requests import Request

from tidegate import Channel, Gateway
from tidegate.gateway import Grant
from tidegate.integrations.django import EventStreamResponse, StreamMiddleware

settings.configure(
    ROOT_URLCONF=__name__,
    ALLOWED_HOSTS=["127.0.0.1"],
    MIDDLEWARE=[
        "django.middleware.gzip.GZipMiddleware",
        "django.middleware.http.ConditionalGetMiddleware",
        "django.middleware.common.CommonMiddleware",
        "django.middleware.clickjacking.XFrameOptionsMiddleware",
    ],
)
gateway = Gateway()
single = Channel("single", max_subscribers=1)
requests = []
request_started.connect(lambda **_: requests.append(None), weak=False)
request_finished.connect(lambda **_: requests.pop(), weak=False)


def stream_events(request):
    place = gateway.place_of(Request(request.scope), Grant(user="7"), ("news",))
    response = EventStreamResponse(gateway.subscribe("news"), request, place=place)
    response.set_cookie("a", "1")
    response.set_cookie("b", "2")
    response.status_code = int(request.GET.get("status", 200))
    return HttpResponse("replaced") if "replace" in request.GET else response


async def stream_single(request):
    return EventStreamResponse(single, request)


def publish(request, n):
    async_to_sync(gateway.publish)("news", "n", n)
    return HttpResponse()


async def disconnect(request):
    return HttpResponse(await gateway.disconnect(user="7"))


async def count(request):
    return JsonResponse({"requests": len(requests) - 1, "streams": len(gateway.open_streams)})


urlpatterns = [
    path("events", stream_events),
    path("single", stream_single),
    path("publish/<int:n>", publish),
    path("disconnect", disconnect),
    path("count", count),
]
application = StreamMiddleware(get_asgi_application(), gateway)
