"""Static files: the built browser client and the dashboard page. They contain no server data."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import TYPE_CHECKING, Final

from starlette.responses import RedirectResponse, Response
from starlette.routing import Route

if TYPE_CHECKING:
    from starlette.requests import Request

__all__ = ["build_client_routes"]

_ROOT: Final = Path(__file__).parent
_CLIENT: Final = {"/v1/client.js": "client/index.js", "/v1/client-shared.js": "client/shared.js"}
_ASSETS: Final = (
    *("api.js", "charts.js", "dom.js", "events.js", "inspector.js", "main.js", "style.css"),
    *("vendor/uplot.css", "vendor/uplot.js"),
)
_PAGE: Final = {
    "/dashboard": "dashboard/index.html",
    **{f"/dashboard/{name}": f"dashboard/{name}" for name in _ASSETS},
}
_MEDIA_TYPES: Final = {".css": "text/css", ".html": "text/html", ".js": "text/javascript"}
_POLICY: Final = (
    "default-src 'self'; img-src data:; form-action 'none'; frame-ancestors 'none'; "
    "base-uri 'none'; require-trusted-types-for 'script'"
)

PUBLIC_PATHS: Final = frozenset([*_CLIENT, *_PAGE, "/dashboard/", "/dashboard/login-hint"])
"""The paths that the server serves without authentication."""


def build_client_routes() -> list[Route]:
    """Return the routes of the browser client, which pages of any origin may import."""
    headers = {"access-control-allow-origin": "*"}
    return [_build_route(path, _ROOT / name, headers) for path, name in _CLIENT.items()]


def build_blocks_route() -> Route:
    """Return the route of the script that refreshes ``{% live %}`` blocks."""
    return _build_route("/live.js", _ROOT / "client/live.js", {})


def build_patch_route() -> Route:
    """Return the route of the module that exports ``patch``."""
    return _build_route(
        "/patch.js", _ROOT / "client/patch.js", {"access-control-allow-origin": "*"}
    )


def build_page_routes() -> list[Route]:
    """Return the routes of the dashboard page and its assets."""
    headers = {"content-security-policy": _POLICY}
    routes = [_build_route(path, _ROOT / name, headers) for path, name in _PAGE.items()]
    return [*routes, Route("/dashboard/", _redirect_to_page, methods=["GET"])]


async def _redirect_to_page(request: Request) -> Response:
    # Relative, so that it keeps a proxy's scheme, host and path prefix.
    query = request.scope["query_string"].decode("latin-1")
    return RedirectResponse(f"../dashboard?{query}" if query else "../dashboard")


def _build_route(path: str, file: Path, headers: dict[str, str]) -> Route:
    def serve_file(request: Request) -> Response:  # Starlette runs it in a thread.
        body = file.read_bytes()
        # A content hash is the same on every node, unlike a modification time.
        etag = f'"{hashlib.sha256(body).hexdigest()[:16]}"'
        common = {"etag": etag, "cache-control": "no-cache", "x-content-type-options": "nosniff"}
        if etag in request.headers.get("if-none-match", ""):
            return Response(status_code=304, headers=common | headers)
        return Response(body, headers=common | headers, media_type=_MEDIA_TYPES[file.suffix])

    return Route(path, serve_file, methods=["GET"])
