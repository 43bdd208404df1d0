"""The tables of HTTP routes, from the OpenAPI document and the handlers' docstrings."""

import inspect
from typing import Any, cast

from scripts.reference.markdown import format_names, format_table, unwrap
from tidegate import Gateway
from tidegate.gateway.http.openapi import document
from tidegate.server.event_routes import build_event_routes

Schema = dict[str, Any]


def outline(schema: Schema, components: dict[str, Schema]) -> str:
    """Show a schema's fields, as in `{"nodes": [{"id", "name"?}]}`. A scalar has no outline."""
    if "$ref" in schema:
        return outline(components[schema["$ref"].rpartition("/")[2]], components)
    if "properties" in schema:
        fields = []
        for name, field in schema["properties"].items():
            mark = "" if name in schema.get("required", ()) else "?"
            inner = outline(field, components)
            fields.append(f'"{name}"{mark}: {inner}' if inner else f'"{name}"{mark}')
        return f"{{{', '.join(fields)}}}"
    if "anyOf" in schema:  # the first form is the usual one
        return outline(schema["anyOf"][0], components)
    if isinstance(schema.get("items"), dict):
        item = outline(schema["items"], components)
        return f"[{item}]" if item else ""
    return ""


def format_body(message: Schema, components: dict[str, Schema]) -> str:
    """Describe the JSON of a request or a response, or else name its media type."""
    ((media_type, content),) = message["content"].items()
    if "schema" not in content:
        return f"`{media_type}`"
    fields = outline(content["schema"], components)
    return f"`{fields}`" if fields else cast("str", message["description"])


def format_request(operation: Schema, components: dict[str, Schema]) -> str:
    if "requestBody" in operation:
        return format_body(operation["requestBody"], components)
    parameters = operation.get("parameters", ())
    return format_names(f"?{item['name']}=" for item in parameters if item["in"] == "query")


def describe_gateway_routes() -> str:
    """Describe the gateway's routes. A test keeps the OpenAPI document equal to the route table."""
    openapi = document()
    components = openapi["components"]["schemas"]
    rows = []
    for path, operations in openapi["paths"].items():
        for method, operation in operations.items():
            if method == "parameters":  # those of the path
                continue
            request = format_request(operation, components)
            response = format_body(operation["responses"]["200"], components)
            rows.append((f"`{method.upper()} {path}`", operation["summary"], request, response))
    return format_table(("Route", "Purpose", "Request", "Response"), rows)


def describe_event_routes() -> str:
    """Describe the routes that a server adds for its health and its event bus."""
    gateway = Gateway()
    rows = []
    for route in build_event_routes(None, gateway.access, gateway):
        (method,) = (route.methods or set()) - {"HEAD"}
        (handler,) = cast("Any", route.endpoint).args  # the endpoint is a `partial`
        purpose = inspect.getdoc(handler)
        if purpose is None:
            raise ValueError(f"The handler of {route.path} needs a docstring.")
        rows.append((f"`{method} {route.path}`", unwrap(purpose)))
    return format_table(("Route", "Purpose"), rows)
