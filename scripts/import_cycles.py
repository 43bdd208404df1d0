"""Fail on import cycles between Tidegate's modules or its top-level packages.

Imports inside functions and under TYPE_CHECKING count too.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import TYPE_CHECKING

import grimp

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator


def find_cycles(graph: grimp.ImportGraph, group: Callable[[str], str]) -> Iterator[str]:
    """Yield import cycles, treating modules with the same `group` as one."""
    importers: dict[str, set[str]] = defaultdict(set)
    for module in sorted(graph.modules):
        for imported in graph.find_modules_directly_imported_by(module):
            if group(imported) != group(module):
                importers[group(imported)].add(group(module))
    while True:
        try:
            TopologicalSorter(importers).prepare()
        except CycleError as error:
            cycle = error.args[1]
            yield " -> ".join(cycle)
            for module, imported in pairwise(cycle):
                importers[imported].remove(module)
        else:
            return


def main() -> int:
    """Print the cycles and return the exit status."""
    graph = grimp.build_graph("tidegate", cache_dir=None)
    cycles = {
        *find_cycles(graph, lambda name: name),
        *find_cycles(graph, lambda name: ".".join(name.split(".")[:2])),
    }
    print(*sorted(cycles), f"{len(cycles)} import cycles", sep="\n")
    return int(bool(cycles))


if __name__ == "__main__":
    sys.exit(main())
