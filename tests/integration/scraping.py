"""Reading a server's metrics as Prometheus does."""

from __future__ import annotations

import httpx
from prometheus_client.parser import text_string_to_metric_families

from tests.support.servers import wait_until


class Scraped(dict[tuple[str, ...], float]):
    """Samples by their names, without ``tidegate_``, and the values of their labels."""

    def __call__(self, name: str, *labels: str) -> float:
        return self[(name, *labels)]


def scrape(url: str) -> Scraped:
    """Fetch and parse ``/metrics``."""
    answer = httpx.get(f"{url}/metrics", trust_env=False)
    assert answer.status_code == 200, answer.text
    return Scraped(
        {
            (sample.name.removeprefix("tidegate_"), *sample.labels.values()): sample.value
            for family in text_string_to_metric_families(answer.text)
            for sample in family.samples
        }
    )


def scraped(url: str, expected: dict[tuple[str, ...], float]) -> Scraped:
    """Scrape until the samples have these values, and return all of them."""
    last = Scraped()

    def same() -> bool:
        nonlocal last
        last = scrape(url)
        return {name: last.get(name) for name in expected} == expected

    try:
        wait_until(same)
    except AssertionError:
        raise AssertionError({name: last.get(name) for name in expected}) from None
    return last
