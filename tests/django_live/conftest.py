import pytest

from tests.django_live.project import Project

collect_ignore = ["extras"]  # run by Django's test runner


@pytest.fixture
def create_project(request, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)

    def create(database):
        if database == "sqlite":
            return Project(f"sqlite:///{tmp_path}/library.db")
        return Project(request.getfixturevalue(database).create_database())

    return create
