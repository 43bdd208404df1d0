"""Beside real libraries, a watched application behaves as an unwatched one, and publishes."""

import pytest

from tests.libraries.twins import list_changes, run_twins

pytestmark = pytest.mark.timeout(600)

RECORDING = ["silk", "debug_toolbar", "simple_history", "sentry"]
RECORDING_ON_POSTGRES = [*RECORDING, "pghistory", "opentelemetry"]


@pytest.mark.parametrize(
    ("server", "libraries"),
    [
        ("postgres", ["pghistory"]),
        ("postgres", ["pgtrigger"]),
        ("postgres", [*RECORDING_ON_POSTGRES, "pgtrigger", "freezegun"]),
        ("sqlite", [*RECORDING, "freezegun"]),
        *(
            pytest.param("postgres", [name], marks=pytest.mark.long)
            for name in (*RECORDING, "opentelemetry", "freezegun")
        ),
    ],
    ids=lambda value: value if isinstance(value, str) else "+".join(value),
)
def test_watching_changes_nothing(request, tmp_path, server, libraries):
    result, events, warnings = run_twins(request, tmp_path, server, "libraries", *libraries)
    first, third = result["keys"]
    assert (result["status"], result["counts"], result["error"]) == (200, [3, 0], "IntegrityError")
    assert [row[:3] for row in result["rows"]] == [[first, 4, 0], [500, 2, 7]]
    recorded = {name for name, found in result["recorded"].items() if found}
    assert recorded == set(libraries) & set(RECORDING_ON_POSTGRES)
    assert sorted(list_changes(events)) == sorted(
        [
            *(f"user:1 {action} {first}" for action in ("created", "updated", "updated")),
            *(f"user:2 {action} 500" for action in ("created", "updated", "updated")),
            *(
                f"user:3 {action} {third}"
                for action in ("created", "updated", "updated", "deleted")
            ),
            f"user:4 updated {first}",
        ]
    )
    assert warnings == []
    if "freezegun" in libraries:
        assert events[0][2] == {"id": first, "total": 0, "changed": "2024-03-01T12:00:00Z"}
