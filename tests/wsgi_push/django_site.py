"""A Django site with ``WSGI_PUSH``. Run it as a module to create its tables."""

import json
import pickle
import zlib

from django.conf import settings
from django.core.management import call_command
from django.core.wsgi import get_wsgi_application
from django.db import connection, transaction
from django.http import HttpResponse, JsonResponse
from django.urls import path

from tests.wsgi_push import site_common as common
from tidegate.django import bind, get_gateway, publish, query, stream

settings.configure(
    SECRET_KEY="only for tests",
    ALLOWED_HOSTS=["127.0.0.1"],
    ROOT_URLCONF=__name__,
    INSTALLED_APPS=["tidegate.django"],
    MIDDLEWARE=[
        "django.middleware.gzip.GZipMiddleware",
        "django.middleware.http.ConditionalGetMiddleware",
        "django.middleware.common.CommonMiddleware",
        f"{__name__}.read_content",
    ],
    DATABASES={
        "default": {"ENGINE": "django.db.backends.sqlite3", "NAME": common.SETUP["database"]}
    },
    TIDEGATE={
        "WSGI_PUSH": common.SETUP["push"],
        "WSGI_MAX_STREAMS": common.OPTIONS.pop("wsgi_max_streams", "auto"),
        "MAX_AGE": common.OPTIONS.pop("max_age", 300),
        "OPTIONS": common.OPTIONS,
    },
)


def read_content(get_response):
    def middleware(request):
        response = get_response(request)
        response.set_cookie("seen", "yes")
        if "content" in request.GET:
            response.content += b": appended\n\n"
            response["Content-Length"] = len(response.content)
        use = request.GET.get("use")
        if use == "measure" and hasattr(response, "content"):
            response["X-Size"] = len(response.content)
        elif use == "length":
            response["Content-Length"] = len(response.content)
        elif use == "etag":
            response["ETag"] = f'"{zlib.crc32(response.content)}"'
        elif use == "mask":
            response.content = response.content.replace(b"secret", b"masked")
        elif use == "search" and b"absent" in response.content:
            response.status_code = 403
        elif use == "cache":
            assert pickle.loads(pickle.dumps(response.content)).__class__ is bytes
        elif use == "wrap":
            response["ETag"] = '"any"' if len(response.content) else '"none"'
            pieces = response.streaming_content
            response.streaming_content = (piece.replace(b"secret", b"masked") for piece in pieces)
        elif use == "copy":
            return HttpResponse(response.content, headers=dict(response.items()))
        return response

    return middleware


@query("room:1")
def count_events():
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM published")
        return {"events": cursor.fetchone()[0]}


def follow(request):
    queries = [bind(count_events)] if "query" in request.GET else []
    return stream(request, common.log_in(request.GET, *queries))


async def follow_async(request):
    return follow(request)


def control(request, action):
    arguments = json.loads(request.body or "{}")
    if action != "commit":
        return JsonResponse(common.control(get_gateway(), action, arguments), safe=False)
    with transaction.atomic(), connection.cursor() as cursor:
        cursor.execute("INSERT INTO published VALUES (1)")
        publish(type="note", **arguments)
    return JsonResponse(None, safe=False)


urlpatterns = [
    path("live", follow),
    path("live-async", follow_async),
    path("live-atomic", transaction.atomic(follow)),
    path("do/<action>", control),
]
app = common.add_middleware(get_wsgi_application())

if __name__ == "__main__":
    call_command("migrate", verbosity=0, skip_checks=True)
    with connection.cursor() as cursor:
        cursor.execute("CREATE TABLE published (n INTEGER)")
