#!/bin/sh
# Regenerates requirements/dev.txt with the newest versions that pyproject.toml allows.
# It omits hashes and index URLs, so it works with any index and platform.
set -eu
cd "$(dirname "$0")/.."

python=${PYTHON:-.venv/bin/python}
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT INT TERM

"$python" -I -m venv "$work/venv"
pip="$work/venv/bin/python -m pip --disable-pip-version-check --no-input"
$pip install -q --upgrade pip
$pip install -q --no-compile --group dev --group docs --group job-queues --group bus-peers '.[all]'
"$work/venv/bin/python" -I scripts/print_pins.py >"$work/dev.txt"
mv "$work/dev.txt" requirements/dev.txt
echo "lock: $(grep -c '==' requirements/dev.txt) packages in requirements/dev.txt"
