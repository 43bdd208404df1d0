"""The simulations of `make same-behaviour` still run, and its verdict can be trusted."""

import pytest

from tests.chaos.every_option import run_runs, run_streams
from tests.chaos.same_behaviour import DIFFERENT, IDENTICAL, NOT_COMPARED, compare
from tests.chaos.seeds import pin_to_seed
from tests.support.simulation import run_simulated
from tidegate._internal.tasks import on_the_second


@pytest.mark.parametrize("seed", [0, 1, 4])
@pytest.mark.parametrize(
    ("simulate", "steps"),
    [(run_streams, ["opens", "polls", "leaves"]), (run_runs, ["yields", "reads", "on_end"])],
    ids=["streams", "runs"],
)
def test_a_simulation_reaches_its_main_steps(simulate, steps, seed):
    noted = []
    simulate(seed, lambda *words: noted.extend(words))
    assert [step for step in steps if step not in noted] == []


def test_the_seed_decides_when_periodic_work_runs():
    async def measure_pause(seed):
        with pin_to_seed(seed):
            return on_the_second(1)

    first, again, other = [run_simulated(measure_pause(seed)) for seed in (1, 1, 2)]
    assert first == again != other


@pytest.mark.parametrize(
    ("before", "after", "status"),
    [
        ("a\nfinished", "a\nfinished", IDENTICAL),
        ("a\nfinished", "b\nfinished", DIFFERENT),
        ("a\nfinished", "a", DIFFERENT),
        ("a", "a", NOT_COMPARED),
    ],
)
def test_only_equal_and_finished_transcripts_pass(tmp_path, before, after, status):
    for folder, text in ("before", before), ("after", after):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "streams-0000.txt").write_text(text, "utf-8")
    assert compare(tmp_path / "before", tmp_path / "after") == status
