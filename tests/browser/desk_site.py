"""A help desk with htmx, for the test of random users. Usage: FRAMEWORK PORT

Its page has four blocks: a summary, a form per ticket, a table with editors, and search results. A
ticket whose title starts with "done" has no form. The routes under /control stand for other people:
they write tickets, deploy, and give the middleware work.
"""

import sys
import threading
from pathlib import Path

HTMX = Path(__file__).parents[1] / "interop/node_modules/htmx2/dist/htmx.js"

PAGE = """<!doctype html><head>
<link rel="stylesheet" href="/assets/site.@assets@.css"><script src="/htmx.js"></script></head>
<body data-assets="@assets@" data-summary="@summary@" data-forms="@forms@" data-results="@results@"
  data-table="@table@">
<input id="chat">
<section id="summary">@live@<p>Summary @summary@:
  {% for ticket in tickets %}{{ ticket.title }} is {{ ticket.state }}. {% endfor %}</p>
{% endlive %}</section>
<section id="forms">@live@<h2>Forms @forms@</h2>
  {% for ticket in unfinished %}{% include "form.html" %}{% endfor %}
{% endlive %}</section>
<form id="add" hx-post="/table/add/0" hx-target="#rows" hx-swap="beforeend">
  <input name="title"><button>Add</button></form>
<section id="table"><table><tbody id="rows" hx-target="closest tr" hx-swap="outerHTML">
  @live@<tr><th>Table @table@</th></tr>
  {% for ticket in tickets %}{% include "row.html" %}{% endfor %}
{% endlive %}</tbody></table></section>
<input id="search" name="q" value="{{ q }}" hx-get="/" hx-trigger="input" hx-target="#found"
  hx-push-url="{{ pushes }}">
<section id="results">@live@<h2>Results @results@</h2>
  <ul id="found">{% include "found.html" %}</ul>
{% endlive %}</section>
</body>"""
PARTIALS = {
    "form.html": """<form id="ticket-{{ ticket.id }}" hx-post="/save/{{ ticket.id }}"
      hx-swap="outerHTML"><input name="title" value="{{ ticket.title }}"> {{ ticket.state }}
      {% if error %}<p class="{{ error }}">Choose another title.</p>{% endif %}
      <button>Save</button> <button type="reset">Cancel</button></form>""",
    "row.html": """<tr id="row-{{ ticket.id }}"><td>{{ ticket.title }} is {{ ticket.state }}</td>
      <td><button hx-get="/table/show/{{ ticket.id }}?from={{ ticket.state }}">Reload</button>
      <button hx-get="/table/edit/{{ ticket.id }}">Edit</button></td></tr>""",
    "editor.html": """<tr id="row-{{ ticket.id }}">
      <td><input name="title" value="{{ ticket.title }}"></td>
      <td><button hx-post="/table/rename/{{ ticket.id }}" hx-include="closest tr">Save</button>
      <button hx-get="/table/show/{{ ticket.id }}">Cancel</button></td></tr>""",
    "found.html": """{% for row in found %}
      <li id="found-{{ row.id }}">{{ row.title }} is {{ row.state }}</li>{% endfor %}""",
}

FIRST_ADDED = 10  # the test chooses the lower ids itself

templates = dict(PARTIALS)
versions = {"assets": 0, "summary": 0, "forms": 0, "table": 0, "results": 0}
due = []  # the ids and states that the middleware has yet to write
due_lock = threading.Lock()


class Desk:
    """The views, given a framework's tag, its way to render, and its ORM."""

    def __init__(self, tag, render, list_tickets, write_ticket, delete_ticket):
        self.tag = tag
        self.render = render
        self.list_tickets = list_tickets
        self.write_ticket = write_ticket
        self.delete_ticket = delete_ticket
        self.build_page()

    def build_page(self):
        source = PAGE.replace("@live@", self.tag)
        for part, version in versions.items():
            source = source.replace(f"@{part}@", str(version))
        templates["page.html"] = source

    def run_middleware(self):
        with due_lock:
            while due:
                key, state = due.pop()
                self.write_ticket(key, state=state)

    def show(self, request, query, cookies):
        tickets = self.list_tickets()
        search = query.get("q", "")
        found = [ticket for ticket in tickets if search in ticket.title]
        context = {"tickets": tickets, "found": found, "q": search}
        context["unfinished"] = [row for row in tickets if not row.title.startswith("done")]
        context["pushes"] = cookies.get("pushes", "false")
        is_partial = "HX-Request" in request.headers
        return self.render(request, "found.html" if is_partial else "page.html", context)

    def save(self, request, key, title):
        error = ""
        if title.startswith("invalid"):
            error = "errorlist"
        elif not title or title.startswith("taken"):
            error = "hint"  # no markup that Tidegate could know
        else:
            self.write_ticket(key, title=title)
        (stored,) = [ticket for ticket in self.list_tickets() if ticket.id == key]
        ticket = {"id": key, "title": title, "state": stored.state}
        return self.render(request, "form.html", {"ticket": ticket, "error": error})

    def use_table(self, request, action, key, values):
        if action == "add":
            key = max(FIRST_ADDED, *(ticket.id + 1 for ticket in self.list_tickets()))
            self.write_ticket(key, title=values["title"], state="new")
        elif action == "rename":
            self.write_ticket(key, title=values["title"])
        (ticket,) = [ticket for ticket in self.list_tickets() if ticket.id == key]
        template = "editor.html" if action == "edit" else "row.html"
        return self.render(request, template, {"ticket": ticket})

    def control(self, action, name, values):
        match action:
            case "write":
                self.write_ticket(int(name), **values)
            case "delete":
                self.delete_ticket(int(name))
            case "due":
                due.append((int(name), values["state"]))
            case "deploy":
                versions[name] += 1
                self.build_page()
        return ""


def serve_flask(port):
    import flask
    import jinja2
    import sqlalchemy as sa
    from sqlalchemy import orm

    from tidegate import Live

    class Base(orm.DeclarativeBase):
        pass

    class Ticket(Base):
        __tablename__ = "tickets"
        id = sa.Column(sa.Integer, primary_key=True)
        title = sa.Column(sa.Text)
        state = sa.Column(sa.Text)

    app = flask.Flask(__name__)
    app.config["TEMPLATES_AUTO_RELOAD"] = True
    app.jinja_loader = jinja2.DictLoader(templates)
    engine = sa.create_engine("sqlite:///site.db")
    live = Live(engine)
    live.watch(Ticket, "tickets")
    live.add_templates(app.jinja_env)
    live.channels(app, "/live")(lambda: ["tickets"])
    Base.metadata.create_all(engine)

    def render(request, name, context):
        return flask.render_template(name, **context)

    def list_tickets():
        with orm.Session(engine) as session:
            return session.scalars(sa.select(Ticket).order_by(Ticket.id)).all()

    def write_ticket(key, **values):
        with orm.Session(engine) as session, session.begin():
            session.merge(Ticket(id=key, **values))

    def delete_ticket(key):
        with orm.Session(engine) as session, session.begin():
            session.delete(session.get(Ticket, key))

    desk = Desk("{% live %}", render, list_tickets, write_ticket, delete_ticket)
    request = flask.request
    app.before_request(desk.run_middleware)
    app.add_url_rule("/", "show", lambda: desk.show(request, request.args, request.cookies))
    app.add_url_rule("/healthz", "health", lambda: "")
    app.add_url_rule("/htmx.js", "htmx", lambda: flask.send_file(HTMX))
    app.add_url_rule("/assets/<name>", "asset", lambda name: ("", {"Content-Type": "text/css"}))

    @app.post("/save/<int:key>")
    def save(key):
        return desk.save(request, key, request.form["title"])

    @app.route("/table/<action>/<int:key>", methods=["GET", "POST"])
    def use_table(action, key):
        return desk.use_table(request, action, key, request.form)

    @app.post("/control/<action>/<name>")
    def control(action, name):
        return desk.control(action, name, request.form.to_dict())

    app.run("127.0.0.1", port)


def write_due_tickets(get_response):
    """Django middleware."""

    def handle(request):
        globals()["desk"].run_middleware()
        return get_response(request)

    return handle


def serve_django(port):
    import django
    import uvicorn
    from django.conf import settings
    from django.core.management import call_command
    from django.db import connection, models
    from django.http import HttpResponse
    from django.shortcuts import render
    from django.urls import include, path

    loaders = [("django.template.loaders.locmem.Loader", templates)]
    settings.configure(
        SECRET_KEY="test",
        ALLOWED_HOSTS=["127.0.0.1"],
        ROOT_URLCONF=__name__,
        INSTALLED_APPS=["tidegate.django"],
        MIDDLEWARE=[f"{__name__}.write_due_tickets"],
        DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
        TEMPLATES=[
            {
                "BACKEND": "django.template.backends.django.DjangoTemplates",
                "OPTIONS": {"loaders": loaders},
            }
        ],
    )
    django.setup()
    from tidegate.django import broadcasts
    from tidegate.django.asgi import get_asgi_application

    call_command("migrate", verbosity=0)

    @broadcasts("tickets")
    class Ticket(models.Model):
        id = models.IntegerField(primary_key=True)
        title = models.TextField()
        state = models.TextField()

        class Meta:
            app_label = "desk"

    with connection.schema_editor() as editor:
        editor.create_model(Ticket)

    def list_tickets():
        return list(Ticket.objects.order_by("id"))

    def write_ticket(key, **values):
        Ticket.objects.update_or_create(id=key, defaults=values)

    def delete_ticket(key):
        Ticket.objects.get(id=key).delete()

    desk = Desk('{% live "tickets" %}', render, list_tickets, write_ticket, delete_ticket)

    def control(request, action, name):
        return HttpResponse(desk.control(action, name, request.POST.dict()))

    def use_table(request, action, key):
        return desk.use_table(request, action, key, request.POST)

    globals()["desk"] = desk
    globals()["urlpatterns"] = [
        path("", lambda request: desk.show(request, request.GET, request.COOKIES)),
        path("healthz", lambda request: HttpResponse()),
        path("htmx.js", lambda request: HttpResponse(HTMX.read_bytes(), "text/javascript")),
        path("assets/<name>", lambda request, name: HttpResponse(content_type="text/css")),
        path("save/<int:key>", lambda request, key: desk.save(request, key, request.POST["title"])),
        path("table/<action>/<int:key>", use_table),
        path("control/<action>/<name>", control),
        path("live/", include("tidegate.django.urls")),
    ]
    uvicorn.run(get_asgi_application(), host="127.0.0.1", port=port, access_log=False)


globals()[f"serve_{sys.argv[1]}"](int(sys.argv[2]))
