from django.contrib.auth.decorators import login_required
from django.contrib.auth.views import LoginView
from django.http import HttpRequest, HttpResponse
from django.urls import path
from django.views.decorators.http import require_POST
from django.views.generic import TemplateView
from live import gateway

from tidegate.integrations.django import EventStreamResponse


@login_required
def stream_events(request: HttpRequest) -> EventStreamResponse:
    notes = gateway.subscribe(f"user:{request.user.pk}", tail=50)
    # After max_age the browser reconnects, and Django checks its session again.
    return EventStreamResponse(notes, request, format="raw", max_age=300)


@login_required
@require_POST
async def post_note(request: HttpRequest) -> HttpResponse:
    text = request.POST.get("text", "")
    if not 1 <= len(text) <= 1000:
        return HttpResponse("A note needs 1 to 1,000 characters.", status=400)
    user = await request.auser()
    await gateway.publish(f"user:{user.pk}", "message", text)
    return HttpResponse(status=204)


urlpatterns = [
    path("", login_required(TemplateView.as_view(template_name="index.html"))),
    path("login", LoginView.as_view(template_name="login.html")),
    path("events", stream_events),
    path("notes", post_note),
]
