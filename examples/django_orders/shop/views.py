from django.contrib import messages
from django.contrib.auth.decorators import login_required
from django.db import transaction
from django.http import HttpRequest, HttpResponse
from django.shortcuts import redirect, render
from django.views.decorators.http import require_POST

from shop.models import Order

SOLD_OUT = {"anchor"}


@login_required
def show_page(request: HttpRequest) -> HttpResponse:
    orders = Order.objects.filter(customer=request.user).order_by("id")
    return render(request, "index.html", {"orders": orders})


@login_required
@require_POST
@transaction.atomic
def place_order(request: HttpRequest) -> HttpResponse:
    item = request.POST.get("item", "")
    if not 1 <= len(item) <= 100:
        messages.error(request, "The item needs 1 to 100 characters.")
        return redirect("/")
    Order.objects.create(customer=request.user, item=item)
    if item in SOLD_OUT:  # a late failure rolls back both the order and its event
        transaction.set_rollback(True)
        messages.error(request, "Sold out.")
    return redirect("/")
