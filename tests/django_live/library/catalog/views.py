from django.contrib.auth.decorators import login_required
from django.contrib.auth.models import User
from django.db import transaction
from django.http import HttpResponse
from django.shortcuts import render
from django.views.decorators.http import require_POST

from catalog.models import BookInstance

POLICY = (
    "default-src 'none'; script-src 'self'; connect-src 'self'; img-src 'self'; "
    "require-trusted-types-for 'script'; trusted-types 'none'"
)


def add_policy(get_response):
    def middleware(request):
        response = get_response(request)
        response["Content-Security-Policy"] = POLICY
        return response

    return middleware


@login_required
def list_loans(request):
    books = BookInstance.objects.filter(borrower=request.user).order_by("title")
    return render(request, "loans.html", {"books": books})


@login_required
@require_POST
def lend(request):
    borrower = User.objects.filter(username=request.POST["to"]).first()
    title = request.POST["title"]
    BookInstance.objects.update_or_create(title=title, defaults={"borrower": borrower})
    if title == "Reference":
        transaction.set_rollback(True)
        return HttpResponse("Not for loan.", status=409)
    return HttpResponse(status=204)
