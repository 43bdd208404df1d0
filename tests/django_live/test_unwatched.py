"""Forgotten models in Django: `assert_watched`, and the log with DEBUG."""

from pathlib import Path

import pytest

from tests.django_live.project import SET_UP, log_in

MODELS = """
class Country(models.Model): pass
class Tag(models.Model): pass
class Review(models.Model):
    author = models.ForeignKey(settings.AUTH_USER_MODEL, models.CASCADE)
    book = models.ForeignKey(BookInstance, models.CASCADE)
    tags = models.ManyToManyField(Tag)
"""
URLS = """
from catalog import models, views

def list_reviews(request):
    request.user.has_perm("catalog.add_review")
    models.Country.objects.count()
    models.Tag.objects.filter(review__book=1).count()
    return views.list_loans(request)

urlpatterns.append(path("reviews", list_reviews))
"""
SETTINGS = """
import logging
logging.basicConfig(filename="server.log")
MIGRATION_MODULES = {"catalog": None}
TIDEGATE = {"UNWATCHED": ["catalog.Country"]}
"""
REVIEW = """@broadcasts("user:{book.borrower_id}") on catalog.Review  \
# rows without book.borrower_id are not announced; if the page shows them, add a second template"""
ADVICE = f""":
  catalog_review: {REVIEW}
  catalog_review_tags: {REVIEW}
  catalog_tag: @broadcasts("catalog.tag") on catalog.Tag  \
# and wrap the page's block in {{% live "catalog.tag" %}}...{{% endlive %}}
If"""


@pytest.fixture
def project(create_project):
    project = create_project("sqlite")
    project.adopt()
    project.configure(SETTINGS)
    for path, text in (Path("catalog/models.py"), MODELS), (Path("urls.py"), URLS):
        path.write_text(path.read_text() + text)
    return project


@pytest.mark.parametrize("name", ["runserver", "asgi"])
def test_refresh_logs_the_missing_lines_once(project, name):
    project.configure("DEBUG = True")
    project.execute(SET_UP)
    with project.serve(name) as server, log_in(server, "ada") as client:
        for path in "/reviews", "/reviews", "/":
            assert client.get(path, headers={"Tidegate-Refresh": "1"}).status_code == 200
    log = Path("server.log").read_text()
    assert log.count("nothing watches") == 1
    assert ADVICE in log


def test_refresh_logs_a_watched_table_that_its_page_does_not_follow(project):
    project.configure("DEBUG = True")
    watch = '\nfrom tidegate.django import broadcasts\nbroadcasts("tags")(Tag)\n'
    Path("catalog/models.py").write_text(Path("catalog/models.py").read_text() + watch)
    project.execute(SET_UP)
    with project.serve("asgi") as server, log_in(server, "ada") as client:
        for path in "/", "/reviews", "/reviews":
            assert client.get(path, headers={"Tidegate-Refresh": "1"}).status_code == 200
    log = Path("server.log").read_text()
    assert log.count("follows none") == 1
    assert ":\n  catalog_tag: it publishes to \"tags\"\nThe page follows ['user:1']." in log


def test_assert_watched(project):
    output = project.execute(
        SET_UP
        + """
from catalog.models import Review, Tag
from django.test import Client, override_settings
from tidegate.django import broadcasts
from tidegate.testing import assert_watched

client = Client(SERVER_NAME="127.0.0.1")
client.login(username="ada", password="password")
client.get("/reviews", headers={"Tidegate-Refresh": "1"})
with override_settings(DEBUG=True):
    client.get("/reviews")
for read in lambda: client.get("/reviews"), User.objects.count:
    try:
        with assert_watched():
            read()
    except AssertionError as error:
        print(error)
broadcasts("user:{book.borrower_id}")(Review)
for ignored in Tag, "catalog.Tag", "catalog_tag":
    with assert_watched(ignore=[ignored]):
        client.get("/reviews")
"""
    )
    assert ADVICE in output
    assert 'auth_user: @broadcasts("user:{id}") on auth.User' in output
    assert "nothing watches" not in Path("server.log").read_text()


def test_another_apps_model_is_watched_from_ready(project):
    Path("accounts").mkdir()
    Path("accounts/__init__.py").touch()
    Path("accounts/apps.py").write_text(
        """
from django.apps import AppConfig

class Accounts(AppConfig):
    name = "accounts"

    def ready(self):
        from django.contrib.auth.models import User
        from tidegate.django import broadcasts

        broadcasts("auth.user", ignore=["last_login"])(User)
"""
    )
    project.configure('INSTALLED_APPS = [*INSTALLED_APPS, "accounts"]')
    output = project.execute(
        SET_UP
        + """
from django.test import Client
from tidegate.testing import capture_published

with capture_published() as events:
    assert Client().login(username="ada", password="password")
    User.objects.filter(username="ada").update(first_name="Ada")
print([event[:2] for event in events])
"""
    )
    assert "[('auth.user', 'user.updated')]" in output
