"""The stream and its scripts. Include them with ``path("live/", include(...))``."""

from django.urls import path

from tidegate.django.views import serve_script, serve_stream

__all__ = ["app_name", "urlpatterns"]

app_name = "tidegate"
"""The namespace of the URLs' names."""

urlpatterns = [
    path("", serve_stream, name="stream"),
    path("live.js", serve_script, {"script": "live.js"}, name="script"),
    path("client.js", serve_script, {"script": "index.js"}, name="client"),
    path("patch.js", serve_script, {"script": "patch.js"}, name="patch"),
]
