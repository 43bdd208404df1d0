"""The project of docs/guides/events-django.md, as printed, and its admin page."""

import shlex
import shutil
import sys
from contextlib import chdir, contextmanager
from pathlib import Path

import pytest
from playwright.async_api import expect

from tests.support.manual import ROOT, fences, run
from tests.support.ports import free_port
from tests.support.servers import eventually, serve_command

pytestmark = [pytest.mark.browser, pytest.mark.server, pytest.mark.timeout(300)]

RECIPE = fences(ROOT / "docs/guides/events-django.md")
(COMMANDS,) = [fence.text.splitlines() for fence in RECIPE if fence.language == "sh"]
# Mails become files in a folder, so a file in its place makes the handler fail.
MAIL_BACKEND = """
from django.conf import settings
from django.core.mail.backends.filebased import EmailBackend

def connect(**options):
    if settings.MAIL_FOLDER.is_file():
        raise ConnectionRefusedError
    return EmailBackend(file_path=settings.MAIL_FOLDER, **options)
"""
SETTINGS = """
if "MAILERS" in globals():
    MAILERS = {"default": {"BACKEND": "shop.mail.connect"}}
else:
    EMAIL_BACKEND = "shop.mail.connect"
MAIL_FOLDER = BASE_DIR / "mails"
PASSWORD_HASHERS = ["django.contrib.auth.hashers.MD5PasswordHasher"]
DATABASES["default"] |= {"ATOMIC_REQUESTS": True, "TEST": {"NAME": "test.db"}}
"""


def argv(command):
    program, *arguments = shlex.split(command)
    return [str(Path(sys.executable).with_name(program)), *arguments]


@pytest.fixture(scope="module")
def printed_project(tmp_path_factory):
    folder = tmp_path_factory.mktemp("recipe")
    run([sys.executable, "-m", "django", "startproject", "mysite", "."], folder)
    (folder / "shop").mkdir()
    (folder / "shop/__init__.py").touch()
    for fence in RECIPE:
        if fence.name:
            with (folder / fence.name).open("a" if "settings" in fence.name else "w") as file:
                file.write(fence.text)
    for command in COMMANDS[:-1]:
        run(argv(command), folder)
    return folder


@pytest.fixture
def project(printed_project, tmp_path):
    folder = shutil.copytree(printed_project, tmp_path / "project")
    with (folder / "mysite/settings.py").open("a") as settings:
        settings.write(SETTINGS)
    (folder / "shop/mail.py").write_text(MAIL_BACKEND)
    return folder


def run_tests(folder):
    return run(argv("python manage.py test"), folder)


def test_the_recipes_test_passes(printed_project):
    assert "Found 1 test(s)" in run_tests(printed_project)


def test_an_outage_of_the_mail_server_is_retried(project):
    shutil.copy(Path(__file__).with_name("mail_outage_cases.py"), project / "shop/tests.py")
    assert "Found 1 test(s)" in run_tests(project)


def test_the_page_with_djangos_client(project):
    shutil.copy(Path(__file__).with_name("dead_letter_cases.py"), project / "shop/tests.py")
    assert "Found 4 test(s)" in run_tests(project)


@contextmanager
def serve(project, command, alive):
    port = free_port()
    with chdir(project), serve_command(*argv(f"{command}{port}"), port=port, alive=alive) as url:
        yield url


def give_up_early(project, redis_url):
    """Limit the recipe's bus to two attempts. With a URL, also move its handler to Redis."""
    create = "EventBus.durable(settings.EVENTS_DATABASE_URL"
    module = project / "shop/events.py"
    source = module.read_text().replace(create, f"{create}, retry=Retry(attempts=2)")
    if redis_url is not None:
        events = {
            "database": {"url": f"sqlite:///{project}/db.sqlite3"},
            "redis": {"url": redis_url},
            "transports": {"outbox": {"enabled": True}, "redis_stream": {"enabled": True}},
            "routing": [{"pattern": "order.*", "transports": ["outbox", "redis_stream"]}],
        }
        source = source.replace(create, f"EventBus.from_config({ {'events': events} }")
        source = source.replace("deduplicate=True", 'group="receipts"')
    module.write_text(f"from tidegate.events import Retry\n{source}")


@pytest.mark.parametrize(
    "store", ["outbox", pytest.param("redis_stream", marks=pytest.mark.matrix)]
)
async def test_a_failed_event_is_requeued_from_the_admin(project, page, store, request):
    redis_url = request.getfixturevalue("redis_url") if store == "redis_stream" else None
    give_up_early(project, redis_url)
    create_user = "python manage.py createsuperuser --noinput --username root --email a@example.com"
    run(argv(create_user), project, DJANGO_SUPERUSER_PASSWORD="secret")
    mails = project / "mails"
    mails.touch()
    with (
        serve(project, f"{COMMANDS[-1]} --metrics-port ", "/readyz") as worker,
        serve(project, "python manage.py runserver --noreload 127.0.0.1:", "/admin/login/") as site,
    ):
        await page.goto(f"{site}/admin/dead-letters/")
        await page.get_by_label("Username").fill("root")
        await page.get_by_label("Password").fill("secret")
        await page.get_by_role("button", name="Log in").click()
        await expect(page.get_by_text("There are no dead letters.")).to_be_visible(timeout=60_000)

        (token,) = [
            cookie["value"]
            for cookie in await page.context.cookies()
            if cookie["name"] == "csrftoken"
        ]
        form = {"email": "user@example.com", "csrfmiddlewaretoken": token}
        assert (await page.request.post(f"{site}/pay/", form=form)).status == 204
        await eventually(lambda: "was not handled" in worker.output, 60)
        assert "failed on order.paid order.paid:1 (attempt 1)" in worker.output
        letter = page.get_by_role("link", name=f"{store}:")
        while not await letter.count():  # the outbox stores it just after it logs
            await page.reload()
        await letter.click()
        await expect(page.locator("pre")).to_contain_text('"order_id": 1', timeout=60_000)

        mails.unlink()
        await page.get_by_role("link", name="All dead letters").click()
        await page.get_by_role("checkbox", name="Select").check()
        await page.get_by_role("button", name="Requeue").click()
        await expect(page.get_by_text("Requeued 1 of 1")).to_be_visible(timeout=60_000)
        await expect(page.get_by_text("There are no dead letters.")).to_be_visible()
        await eventually(lambda: "INFO Sent receipt 1" in worker.output, 60)
    assert len(list(mails.iterdir())) == 1
