from django.contrib.auth.views import LoginView, LogoutView
from django.urls import path

from catalog import views

urlpatterns = [
    path("", views.list_loans),
    path("lend", views.lend),
    path("login", LoginView.as_view(template_name="login.html")),
    path("logout", LogoutView.as_view(next_page="/login")),
]
