import json
import time

from django.conf import settings
from django.contrib.auth import get_user
from django.contrib.auth.decorators import login_required
from django.contrib.auth.mixins import LoginRequiredMixin
from django.contrib.sessions.backends.db import SessionStore
from django.db import connection, transaction
from django.http import HttpRequest, HttpResponse, JsonResponse, parse_cookie
from django.shortcuts import render
from django.views import View
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_POST

from shop.events import OrderPlaced, bus
from shop.models import Order

SOLD_OUT = {"anchor"}
GRANT_SECONDS = 300  # then the browser reconnects, and its session is checked again


@login_required
def show_page(request: HttpRequest) -> HttpResponse:
    context = {"gateway": settings.GATEWAY_URL, "customer": request.user.pk}
    return render(request, "index.html", context)


class Orders(LoginRequiredMixin, View):
    def get(self, request: HttpRequest) -> HttpResponse:
        orders = Order.objects.filter(customer=request.user).values("id", "item")
        return JsonResponse(list(orders), safe=False)

    def post(self, request: HttpRequest) -> HttpResponse:
        item = request.POST.get("item", "")
        if not 1 <= len(item) <= 100:
            return JsonResponse({"detail": "The item needs 1 to 100 characters."}, status=400)
        with transaction.atomic():
            order = Order.objects.create(customer=request.user, item=item)
            bus.publish_sync(OrderPlaced(order.pk, request.user.pk, item), tx=connection)
            if item in SOLD_OUT:  # a late failure rolls back both the order and its event
                transaction.set_rollback(True)
                return JsonResponse({"detail": "Sold out."}, status=409)
        return JsonResponse({"id": order.pk}, status=201)


@csrf_exempt
@require_POST
def authorize(request: HttpRequest) -> HttpResponse:
    """The gateway's webhook: map a browser's session cookie to the channels it may read."""
    try:
        cookies = parse_cookie(str(json.loads(request.body)["cookie"]))
    except (ValueError, KeyError, TypeError):
        return HttpResponse(status=400)
    browser = HttpRequest()
    browser.session = SessionStore(cookies.get(settings.SESSION_COOKIE_NAME))
    user = get_user(browser)
    if not user.is_authenticated:
        return HttpResponse(status=401)
    return JsonResponse(
        {
            "sub": str(user.pk),
            "exp": int(time.time()) + GRANT_SECONDS,
            "tidegate": {"subscribe": ["customer:{sub}"]},
        }
    )
