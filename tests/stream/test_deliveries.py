import pytest

from tidegate.stream.deliveries import DELIVERY_SECONDS, Deliveries, Histogram


@pytest.mark.parametrize(
    ("value", "counts"),
    [(0, [1, 0, 0]), (1, [1, 0, 0]), (1.5, [0, 1, 0]), (2, [0, 1, 0]), (3, [0, 0, 1])],
)
def test_histogram_bucket_bounds_are_inclusive(value, counts):
    histogram = Histogram((1, 2))
    histogram.observe(value)
    assert histogram.counts == counts
    assert histogram.sum == value


def test_histogram_observes_with_a_count():
    histogram = Histogram((1, 2))
    histogram.observe(0.5, 10_000)
    assert (histogram.counts, histogram.sum) == ([10_000, 0, 0], 5_000)


def test_delivery_latency_bucket_range():
    assert Deliveries().seconds.bounds == DELIVERY_SECONDS == tuple(sorted(DELIVERY_SECONDS))
    assert (DELIVERY_SECONDS[0], DELIVERY_SECONDS[-1]) == (0.0005, 10)
