"""A site whose tests replace a page's template while it runs. Usage: FRAMEWORK PORT

POST /set/NAME updates that page's settings and publishes an event. ``templates`` lists the releases
that answer at random, ``redirect`` refuses the page and its stream, ``widgets`` are templates that
are rendered on their own into ``rendered``, and the rest is its context.
"""

import itertools
import json
import random
import secrets
import sys

pages = {}
serials, chance = itertools.count(), random.Random(1)


def choose_page(name):
    """Return the template's source, its context, and the response's headers."""
    page, nonce = pages[name], secrets.token_hex(8)
    context = {"widgets": []} | page | {"name": name, "serial": next(serials), "csp_nonce": nonce}
    headers = {}
    if "policy" in page:
        headers["Content-Security-Policy"] = page["policy"].replace("NONCE", f"'nonce-{nonce}'")
    return chance.choice(page["templates"]), context, headers


def serve_flask(port):
    import flask
    import sqlalchemy as sa

    from tidegate import Live

    engine, metadata = sa.create_engine("sqlite:///site.db"), sa.MetaData()
    live, app = Live(engine, metadata=metadata), flask.Flask(__name__)
    metadata.create_all(engine)
    live.add_templates(app.jinja_env)
    app.add_url_rule("/healthz", "health", lambda: "")
    app.add_url_rule("/assets/<name>", "asset", lambda name: ("", {"Content-Type": "text/css"}))

    @live.channels(app, "/live/<name>")
    def channels(name):
        return flask.redirect(target) if (target := pages[name].get("redirect")) else [name]

    @app.post("/set/<name>")
    def update(name):
        pages.setdefault(name, {}).update(flask.request.json)
        if not flask.request.args.get("silently"):
            with engine.begin() as connection:
                live.publish(connection, name, "page.changed")
        return ""

    @app.route("/pages/<name>", methods=["GET", "POST"])
    def show(name):
        source, context, headers = choose_page(name)
        if target := context.get("redirect"):
            return flask.redirect(target)
        widgets = [flask.render_template_string(text, **context) for text in context["widgets"]]
        context["rendered"] = "".join(widgets)
        html = flask.render_template_string(source, **context, form=flask.request.form.to_dict())
        return html, context.get("status", 200), headers

    app.run("127.0.0.1", port)


def serve_django(port):
    import django
    import uvicorn
    from django.conf import settings
    from django.core.management import call_command
    from django.http import HttpResponse
    from django.shortcuts import redirect
    from django.template import engines
    from django.urls import include, path

    settings.configure(
        SECRET_KEY="test",
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF=__name__,
        INSTALLED_APPS=["tidegate.django"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
        TEMPLATES=[{"BACKEND": "django.template.backends.django.DjangoTemplates"}],
    )
    django.setup()
    from tidegate.django import publish
    from tidegate.django.asgi import get_asgi_application

    def update(request, name):
        pages.setdefault(name, {}).update(json.loads(request.body))
        if not request.GET.get("silently"):
            publish(name, "page.changed")
        return HttpResponse()

    def show(request, name):
        source, context, headers = choose_page(name)
        if target := context.get("redirect"):
            return redirect(target)

        def render(text):
            template = engines["django"].from_string(text.replace("{% live %}", "{% live name %}"))
            return template.render(context | {"form": request.POST.dict()}, request)

        context["rendered"] = "".join(map(render, context["widgets"]))
        html = render(source)
        return HttpResponse(html, status=context.get("status", 200), headers=headers)

    globals()["urlpatterns"] = [
        path("live/", include("tidegate.django.urls")),
        path("healthz", lambda request: HttpResponse()),
        path("assets/<name>", lambda request, name: HttpResponse(content_type="text/css")),
        path("set/<name>", update),
        path("pages/<name>", show),
    ]
    call_command("migrate", verbosity=0)
    uvicorn.run(get_asgi_application(), host="127.0.0.1", port=port)


globals()[f"serve_{sys.argv[1]}"](int(sys.argv[2]))
