"""The routes of the Django site. ``chat`` is the guide's example."""

import chat
from django.http import HttpResponseBase, JsonResponse
from django.urls import path

from tests.sync_runs import common
from tests.sync_runs.django_shop import Message, save_message
from tidegate.django import get_gateway


def load(request, chat):
    rows = Message.objects.filter(user=request.user.pk, chat=chat).order_by("id")
    return JsonResponse([row.data for row in rows], safe=False)


def do(request, action, key):
    result = common.serve_other_api(get_gateway().runs, request, action, key, save_message)
    return result if isinstance(result, HttpResponseBase) else JsonResponse(result, safe=False)


async def await_run(request):
    return JsonResponse(await common.await_run(get_gateway().runs, request), safe=False)


urlpatterns = [
    path("api/chat", chat.send),
    path("api/chat/<chat>", load),
    path("api/chat/<chat>/stream", chat.resume),
    path("api/chat/<chat>/stop", chat.stop),
    path("do/<action>/<key>", do),
    path("await", await_run),
]
