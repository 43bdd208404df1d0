"""The table of metrics, from their definitions."""

from scripts.reference.markdown import format_names, format_table
from tidegate.metrics import METRICS, Metric


def format_labels(metric: Metric) -> str:
    """List each label, with its values if the definition knows them."""
    labels = []
    for index, label in enumerate(metric.labels):
        values = dict.fromkeys(sample[index] for sample in metric.samples if sample[index])
        labels.append(f"`{label}` ({format_names(values)})" if values else f"`{label}`")
    return ", ".join(labels)


def describe_metrics() -> str:
    rows = []
    for name, metric in METRICS.items():
        suffix = "_total" if metric.type == "counter" else ""
        rows.append((f"`tidegate_{name}{suffix}`", metric.type, metric.help, format_labels(metric)))
    return format_table(("Metric", "Type", "Meaning", "Labels"), rows)
