from django.contrib.auth.models import Group, User
from django.http import HttpResponse
from django.urls import path
from rest_framework.decorators import api_view, renderer_classes
from rest_framework.response import Response
from rest_framework_simplejwt.views import TokenObtainPairView, TokenRefreshView

from tidegate.django import EventStreamRenderer, bind, publish, query, stream


@query("groups")
def count_groups(factor):
    return factor * Group.objects.count()


@api_view()
@renderer_classes([EventStreamRenderer])
def follow(request, factor=None):
    return stream(request, [bind(count_groups, factor)] if factor else ["groups"])


@api_view()
def count(request):
    return Response(count_groups(1))


def add_group(request):
    Group.objects.create(name=Group.objects.count())
    publish("groups", "added")
    return HttpResponse()


def set_user(request, is_active):
    user, _ = User.objects.update_or_create(username="ada", defaults={"is_active": is_active})
    user.set_password("password")
    user.save()
    return HttpResponse()


urlpatterns = [
    path("healthz", lambda request: HttpResponse()),
    path("api/token/", TokenObtainPairView.as_view()),
    path("api/token/refresh/", TokenRefreshView.as_view()),
    path("api/count", count),
    path("api/live", follow),
    path("api/live/<int:factor>", follow),
    path("groups", add_group),
    path("user/<int:is_active>", set_user),
]
