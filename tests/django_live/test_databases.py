"""How the app tells a project's database from a test's."""

import pytest

from tests.live.news_site import run_django

pytestmark = pytest.mark.slow


def test_a_database_that_is_renamed_at_startup_is_not_taken_for_a_tests(tmp_path):
    program = """
        connection.settings_dict["NAME"] = "from_the_vault.db"
        call_command("migrate", verbosity=0)
        get_gateway().sync.publish("news", "story.told")
        print(get_gateway().sync.channel("news").position != "")
        print(Client().get("/events").status_code)
    """
    assert run_django(tmp_path, program).stdout == "True\n200\n"
