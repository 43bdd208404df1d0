from catalog.models import BookInstance
from django.contrib import messages
from django.http import HttpResponse
from django.shortcuts import render
from django.template import engines
from django.urls import include, path
from django.views.decorators.cache import cache_page


@cache_page(600)
def show_desk(request):
    books = BookInstance.objects.filter(borrower=request.user.pk, borrower__isnull=False)
    return render(request, "desk.html", {"books": books.order_by("title")})


def notify(request):
    messages.info(request, "Saved")
    return HttpResponse()


def show_cart(request, team=None):
    request.session["items"] = request.session.get("items", 0) + 1
    template = engines["django"].from_string('{% live "offers" %}{% endlive %}')
    return HttpResponse(template.render({}, request))


team = [path("cart", show_cart), path("live/", include("tidegate.django.urls", "updates"))]
urlpatterns = [
    path("teams/<team>/", include((team, "team"))),
    path("cart", show_cart),
    path("desk", show_desk),
    path("notify", notify),
    path("", include("urls")),
]
