from django.contrib.auth.views import LoginView
from django.urls import include, path

from shop import views

urlpatterns = [
    path("", views.show_page),
    path("login", LoginView.as_view(template_name="login.html")),
    path("orders", views.place_order),
    path("live/", include("tidegate.django.urls")),
]
