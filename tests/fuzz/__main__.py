"""Run one fuzzer: ``python -m tests.fuzz TARGET [libFuzzer options]``.

The corpus and any failing input are kept in ``build/fuzz/``.
"""

import sys
from pathlib import Path

try:
    import atheris
except ModuleNotFoundError as error:
    if error.name != "atheris":
        raise
    sys.exit(
        "Fuzzing needs Atheris, which is not installed. Its builds end at Python 3.14. To run the "
        "same targets on inputs from Hypothesis, use: make test-only ARGS=tests/fuzz"
    )

with atheris.instrument_imports(include=["tidegate"]):
    from tests.fuzz.targets import TARGETS

if len(sys.argv) < 2 or sys.argv[1] not in TARGETS:
    sys.exit(f"name a target: {', '.join(TARGETS)}")
program, name, *options = sys.argv
target, examples = TARGETS[name]
corpus = Path("build/fuzz", name)
corpus.mkdir(parents=True, exist_ok=True)
for number, example in enumerate(examples):
    (corpus / f"example-{number}").write_bytes(example)
defaults = ["-max_total_time=180", "-timeout=60", f"-artifact_prefix={corpus}-"]
atheris.Setup([program, str(corpus), *defaults, *options], target)
atheris.Fuzz()
