"""Every write of Django's ORM publishes. The tests are in extras/writes."""

import pytest

pytestmark = pytest.mark.timeout(600)

DATABASES = [
    "sqlite",
    pytest.param("postgres", marks=pytest.mark.slow),
    pytest.param("postgres18", marks=pytest.mark.backends),
    pytest.param("mariadb", marks=pytest.mark.backends),
    pytest.param("mysql", marks=pytest.mark.long),
]


def run_tests(project, *labels):
    return project.run("manage.py", "test", "--settings=writes.settings", *labels)


@pytest.mark.parametrize("database", DATABASES)
def test_writes_publish(create_project, database):
    assert "\nOK\n" in run_tests(create_project(database), "writes")


@pytest.mark.long
@pytest.mark.parametrize("seed", [2, 3])
@pytest.mark.parametrize("database", DATABASES)
def test_many_random_writes(create_project, database, seed):
    project = create_project(database)
    project.env |= {"SEED": str(seed), "STEPS": "1000"}
    assert "\nOK\n" in run_tests(project, "writes.test_random")
