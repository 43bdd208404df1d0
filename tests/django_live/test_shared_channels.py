"""Django templates that would give different users or tenants one channel."""

import json
import subprocess
import sys

import pytest
import sqlalchemy as sa

pytestmark = pytest.mark.slow

SCRIPT = """
import json
import django
from django.conf import settings

def sqlite(name, **more):
    return {{"ENGINE": "django.db.backends.sqlite3", "NAME": name, **more}}

class Router:
    def __init__(self, written):
        self.written = written
    def db_for_write(self, model, **hints):
        return self.written
    def allow_migrate(self, alias, app_label, **hints):
        return alias == self.written if app_label == "shop" else None

SECRET_KEY = "test"
INSTALLED_APPS = ["django.contrib.contenttypes", "django.contrib.auth", "tidegate.django", "shop"]
DATABASES = {{"default": sqlite("main.db")}}
{settings}
settings.configure(**{{name: value for name, value in globals().items() if name.isupper()}})
django.setup()

from django.core.management import call_command
from shop.models import Note
from tidegate.testing import capture_published

def write(*aliases, migrate=True):
    for alias in aliases if migrate else ():
        call_command("migrate", database=alias, run_syncdb=True, verbosity=0)
    with capture_published() as events:
        for alias in aliases:
            Note.objects.using(alias).create()
    print(json.dumps([[event.channel, event.type] for event in events]))

{program}
"""
MODELS = """
from django.db import models
from tidegate.django import broadcasts

@broadcasts({arguments})
class Note(models.Model):
    owner = models.{field}
"""
FIRMS = """
from django.db import models
class Firm(models.Model):
    schema_name = models.TextField(unique=True)
    plan = models.TextField()
class Country(models.Model):
    pass
"""
TENANTS = """
INSTALLED_APPS += ["firms"]
SHARED_APPS = ["firms", "django.contrib.auth"]
TENANT_APPS = ["shop"]
TENANT_MODEL = "firms.Firm"
"""
NORTH = 'DATABASES["north"] = sqlite("north.db")'
NUMBER = "IntegerField(default=1)"
USER = 'ForeignKey("auth.User", models.CASCADE)'
FIRM = 'ForeignKey("firms.Firm", models.CASCADE)'
PAIR = '["user:{owner}", "user:{owner}:billing"]'
CREATED = ["user:1", "note.created"]
CHANGED = ["user:1", "note.changed"]


@pytest.fixture
def run(tmp_path):
    def run(arguments='"user:{owner}"', field=NUMBER, settings="", program=""):
        sources = {"shop": MODELS.format(arguments=arguments, field=field), "firms": FIRMS}
        for app, source in sources.items():
            (tmp_path / app).mkdir()
            (tmp_path / app / "__init__.py").touch()
            (tmp_path / app / "models.py").write_text(source)
        command = [sys.executable, "-c", SCRIPT.format(settings=settings, program=program)]
        return subprocess.run(
            command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False
        )

    return run


@pytest.mark.parametrize(
    ("arguments", "field", "settings"),
    [
        (PAIR, USER, ""),
        (PAIR, "DateField()", ""),
        (PAIR, 'TextField(choices=[("a", "A"), ("b", "B")])', ""),
        (f"{PAIR}, allow_shared_channels=True", "TextField()", ""),
        ('"user:{@schema}:{owner}"', NUMBER, TENANTS),
        ('"user:{owner}", allow_shared_channels=True', NUMBER, TENANTS),
        ('"user:{owner}"', "UUIDField()", TENANTS),
        ('"user:{owner}"', USER, TENANTS),
        ('["firm:{owner}", "schema:{owner.schema_name}"]', FIRM, TENANTS),
        ('"user:{owner}"', NUMBER, f'{TENANTS}SILENCED_SYSTEM_CHECKS = ["tidegate.W006"]'),
        ('"user:{owner}"', NUMBER, f"{TENANTS}TENANT_APPS = []"),
        ('"user:{owner}"', "UUIDField()", NORTH),
        ('"user:{owner}", allow_shared_channels=True', NUMBER, NORTH),
    ],
)
def test_unambiguous_project_starts(run, arguments, field, settings):
    done = run(arguments, field, settings)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    ("arguments", "field", "settings", "message"),
    [
        (PAIR, "TextField()", "", "can give the same name"),
        (PAIR.replace("owner", "owner__username"), USER, "", "can give the same name"),
        ('"user:{owner}"', NUMBER, TENANTS, 'Use "user:{@schema}:{owner}"'),
        ('"notes"', NUMBER, TENANTS, 'Use "notes:{@schema}"'),
        ('"plan:{owner.plan}"', FIRM, TENANTS, "several schemas"),
        ('"in:{owner}"', FIRM.replace("Firm", "Country"), TENANTS, "several schemas"),
        ('"user:{owner}"', USER, f'{TENANTS}TENANT_APPS += ["django.contrib.auth"]', "schemas"),
    ],
)
def test_ambiguous_project_is_refused(run, arguments, field, settings, message):
    error = run(arguments, field, settings).stderr.splitlines()[-1]
    assert error.startswith("tidegate.errors.ConfigError")
    assert message in error
    assert "allow_shared_channels=True" in error


KINDS = """
from django.core.validators import validate_slug
from django.db import models
from tidegate.django import broadcasts
from tidegate.errors import ConfigError

def is_accepted(number, templates, fields):
    try:
        for position, template in enumerate(templates):
            meta = type("Meta", (), {"app_label": "shop"})
            field = eval("models." + fields[position % len(fields)])
            attributes = {"__module__": "shop.models", "Meta": meta, "x": field}
            model = type(f"Model{number}x{position}", (models.Model,), attributes)
            broadcasts(f"case{number}{template}")(model)
    except ConfigError as error:
        assert "the same name" in str(error), error
        return False
    return True

print(json.dumps([is_accepted(number, *case) for number, case in enumerate(CASES)]))
"""
MEMBERS = ":{x}", ":{x}:members"
GENERATED = (
    'GeneratedField(expression=models.F("id"), output_field=models.SlugField(), db_persist=True)'
)
ACCEPTED = [
    (MEMBERS, ["SlugField()"]),
    (MEMBERS, ["SlugField(allow_unicode=True)"]),
    (MEMBERS, ["CharField(validators=[validate_slug])"]),
    (MEMBERS, ["SlugField()", "TextField()"]),
    (MEMBERS, ["GenericIPAddressField()"]),
    (MEMBERS, ["TimeField()"]),
    (MEMBERS, ["DateTimeField()"]),
    (MEMBERS, ["DurationField()"]),
    ((".{x}", ".{x}.members"), ["SlugField()"]),
    ((":{x}.{x}",), ["SlugField()"]),
    ((":{x}", ":{x}:feed"), ['GenericIPAddressField(protocol="IPv4")']),
]
REFUSED = [
    (MEMBERS, ["EmailField()"]),
    (MEMBERS, ["URLField()"]),
    (MEMBERS, ["TextField()", "SlugField()"]),
    (MEMBERS, [GENERATED]),
    ((":{x}", ":{x}", ":{x}:members"), ["TextField()", "SlugField()", "SlugField()"]),
    ((":{x}", ":{x}", ":{x}:members"), ["SlugField()", "TextField()", "SlugField()"]),
    ((":{x}", ":{x}-members"), ["SlugField()"]),
    ((":{x}", ":all"), ["SlugField()"]),
    ((":{x}_{x}",), ["SlugField()"]),
    ((":{x}", ":{x}:feed"), ["GenericIPAddressField()"]),
    ((":{x}", ":{x}:30"), ["TimeField()"]),
]


def test_a_field_is_accepted_only_if_its_kind_rules_out_the_collision(run):
    cases = ACCEPTED + REFUSED
    done = run(program=f"CASES = {cases!r}\n{KINDS}")
    assert done.returncode == 0, done.stderr
    results = zip(cases, json.loads(done.stdout), strict=True)
    assert [case for case, is_accepted in results if is_accepted] == ACCEPTED


INVALID_SLUGS = """
call_command("migrate", run_syncdb=True, verbosity=0)
with capture_published() as events:
    Note.objects.create(owner="v1.2")
    Note.objects.create(owner="a:billing")
    Note.objects.filter(owner="v1.2").update(owner="b:billing")
assert Note.objects.filter(owner__endswith=":billing").count() == 2
print(json.dumps([[event.channel, event.type] for event in events]))
"""


@pytest.mark.parametrize("has_pair", [True, False])
def test_an_unvalidated_slug_sends_no_values_to_another_owners_channel(run, has_pair):
    done = run(PAIR if has_pair else '"user:{owner}"', "SlugField()", program=INVALID_SLUGS)
    assert done.returncode == 0, done.stderr
    events = json.loads(done.stdout)
    assert ["user:v1.2", "note.created"] in events
    foreign = [kind for channel, kind in events if channel in ("user:a:billing", "user:b:billing")]
    assert foreign == (["note.changed"] * 2 if has_pair else ["note.created", "note.updated"])
    assert done.stderr.count("may be another owner's") == has_pair


def test_later_declaration_is_refused(run):
    program = 'from tidegate.django import broadcasts; broadcasts("user:all")(Note)'
    done = run(field="TextField()", program=program)
    assert "'user:{owner}' and 'user:all' can give the same name" in done.stderr


def add_databases(*aliases):
    return f'DATABASES |= {{alias: sqlite(alias + ".db") for alias in {aliases}}}\n'


@pytest.mark.parametrize(
    ("settings", "aliases"),
    [
        (add_databases("logs") + 'TIDEGATE = {"DATABASES": ["default"]}', ["default"]),
        ('DATABASES["replica"] = sqlite("copy.db", TEST={"MIRROR": "default"})', ["default"]),
        (add_databases("primary", "copy") + 'DATABASE_ROUTERS = [Router("primary")]', ["primary"]),
        (add_databases("archive", "old") + 'TIDEGATE = {"DATABASES": ["archive"]}', ["archive"]),
        ('DATABASES["again"] = sqlite("main.db")', ["default", "again"]),
    ],
    ids=["unlisted", "mirror", "routed", "without_events", "second_connection"],
)
def test_databases_that_are_no_tenants_keep_their_events(run, settings, aliases):
    done = run(settings=settings, program=f"write(*{aliases})")
    assert json.loads(done.stdout) == [CREATED] * len(aliases), done.stderr
    assert not done.stderr


@pytest.mark.parametrize("arguments", ['"user:{owner}"', '["own:{@database}", "notes"]'])
def test_model_in_two_databases_is_refused(run, arguments):
    error = run(arguments, settings=add_databases("north")).stderr.splitlines()[-1]
    assert error.startswith("tidegate.errors.ConfigError")
    for remedy in "{@database}", "allow_shared_channels=True", 'TIDEGATE["DATABASES"]':
        assert remedy in error


def test_sqlites_schema_does_not_tell_databases_apart(run):
    done = run(
        '["own:{@database}", "mixed:{@schema}"]',
        settings=add_databases("south"),
        program='write("default", "south", "default")',
    )
    assert json.loads(done.stdout) == [
        *(["own:default", "note.created"], ["mixed:main", "note.changed"]),
        *(["own:south", "note.created"], ["mixed:main", "note.changed"]),
        *(["own:default", "note.created"], ["mixed:main", "note.changed"]),
    ]
    assert done.stderr.count("is in several databases") == 1


def define_services(server, folder, *aliases):
    """Return settings in which only a service file names each alias's own database."""
    urls = {alias: sa.make_url(server.create_database()) for alias in aliases}
    sections = [
        f"[{alias}]\nhost={url.host}\nport={url.port}\nuser={url.username}\ndbname={url.database}\n"
        for alias, url in urls.items()
    ]
    (folder / "services").write_text("".join(sections))
    return f"""
import os
os.environ["PGSERVICEFILE"] = "services"
def service(name):
    return {{"ENGINE": "django.db.backends.postgresql", "OPTIONS": {{"service": name}}}}
DATABASES = {{alias: service(alias) for alias in {aliases}}}
DATABASES["again"] = service("default")
"""


@pytest.mark.backends
@pytest.mark.parametrize("others", [["north"], []])
def test_services_tell_databases_apart(run, postgres, tmp_path, others):
    settings = define_services(postgres, tmp_path, "default", *others)
    done = run(settings=settings, program='write("default", "again")')
    if others:
        assert "is in several databases" in done.stderr.splitlines()[-1]
    else:
        assert json.loads(done.stdout) == [CREATED, CREATED], done.stderr


STAGING = """
from django.db import connection
for statements in {before}:
    for sql in statements:
        connection.cursor().execute(sql)
    call_command("migrate", run_syncdb=True, verbosity=0)
for sql in {after}:
    connection.cursor().execute(sql)
write("default", migrate=False)
"""


@pytest.mark.backends
@pytest.mark.parametrize(
    ("more", "after", "expected"),
    [
        ("", [], CREATED),
        ('DATABASES["staging"] = in_schema("staging")', [], CHANGED),
        ("", ["SET search_path = staging"], CHANGED),
    ],
    ids=["one_alias", "alias_per_schema", "selected"],
)
def test_default_schema_beside_a_copy(run, postgres, more, after, expected):
    url = sa.make_url(postgres.create_database())
    settings = f"""
def in_schema(schema):
    return dict(
        ENGINE="django.db.backends.postgresql", NAME={url.database!r}, USER={url.username!r},
        HOST={url.host!r}, PORT={url.port},
        OPTIONS={{"options": f"-csearch_path={{schema}},public"}},
    )
DATABASES = {{"default": in_schema("App")}}
{more}
"""
    before = [["CREATE SCHEMA app"], ["CREATE SCHEMA staging", "SET search_path = staging"]]
    program = STAGING.format(before=before, after=["RESET search_path", *after])
    done = run(settings=settings, program=program)
    assert json.loads(done.stdout) == [expected], done.stderr


@pytest.mark.backends
@pytest.mark.parametrize("is_selected", [False, True])
def test_database_of_an_option_file_beside_a_copy(run, mariadb, tmp_path, is_selected):
    url = sa.make_url(mariadb.create_database())
    copy = sa.make_url(mariadb.create_database()).database
    (tmp_path / "my.cnf").write_text(
        f"[client]\nhost={url.host}\nport={url.port}\nuser={url.username}\n"
        f"password={url.password or ''}\ndatabase={url.database}\n"
    )
    settings = """
import pymysql
pymysql.version_info = (2, 2, 8, "final", 0)
pymysql.install_as_MySQLdb()
options = {"read_default_file": "my.cnf"}
DATABASES = {"default": {"ENGINE": "django.db.backends.mysql", "OPTIONS": options}}
"""
    after = [f"CREATE TABLE {copy}.shop_note LIKE shop_note"]
    if is_selected:
        after.append(f"USE {copy}")
        after.insert(0, f"CREATE TABLE {copy}.tidegate_outbox LIKE tidegate_outbox")
    program = STAGING.format(before=[[]], after=after)
    done = run(settings=settings, program=program)
    assert json.loads(done.stdout) == [CHANGED if is_selected else CREATED], done.stderr
