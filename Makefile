# Every target makes .venv and installs what it needs by itself (scripts/bootstrap.sh).
#
#   PYTHON=/usr/bin/python3.12 make test    another interpreter (before .venv exists, or after make clean)
#   ARGS="-k replay -x" make test-only      arguments for pytest, ports and such for the demo

PY := .venv/bin/python
WORKERS ?= 2
ARGS ?=

# What its own tests must reach every branch of.
EVENTS := src/tidegate/events
GATED := src/tidegate/sse/*,src/tidegate/channel/*,$(EVENTS)/codec.py,$(EVENTS)/declaration.py,$(EVENTS)/dlq.py
GATED := $(GATED),$(EVENTS)/envelope.py,$(EVENTS)/inspector.py,$(EVENTS)/lossless.py,$(EVENTS)/patterns.py
GATED := $(GATED),$(EVENTS)/retry.py,$(EVENTS)/router.py,$(EVENTS)/scrub.py,$(EVENTS)/middleware/*
GATED_TESTS := tests/sse tests/channel tests/events

.DEFAULT_GOAL := help
.NOTPARALLEL:

.PHONY: help
help: ## list the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-19s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: demo
demo: venv ## start a server with live sessions and print the URL of a page that shows them
	@$(PY) -m examples.demo $(ARGS)

.PHONY: test
test: venv-browser cover rest ## run all tests, with the coverage gate

.PHONY: check
check: venv ## formatting, lint, types, import rules
	$(PY) -m ruff format --check .
	$(PY) -m ruff check .
	$(PY) -m mypy
	.venv/bin/lint-imports --no-cache

.PHONY: bench
bench: venv-bench ## measure, print tables, write bench/results/; its last part is bench-streams
	$(PY) -m bench.run $(ARGS)

.PHONY: bench-streams
bench-streams: venv-bench ## streams beside other servers (50 minutes; ARGS="--only nchan" and such)
	$(PY) -m bench.streams $(ARGS)

.PHONY: bench-streams-quick
bench-streams-quick: venv-bench ## the same with small numbers: does it run
	$(PY) -m bench.streams --quick $(ARGS)

.PHONY: bench-quick
bench-quick: venv-bench ## both with small numbers: does it run, not how fast
	$(PY) -m bench.run --quick $(ARGS)

.PHONY: storm
storm: venv ## 5,000 clients of one channel come back together: what they get, and what it costs
	$(PY) scripts/check_storm.py $(ARGS)

.PHONY: refused
refused: venv ## 2,000 clients are refused at a limit: when they come back, and how often
	$(PY) scripts/check_refused.py $(ARGS)

.PHONY: catch-up
catch-up: venv ## a client on a slow link catches up with 100,000 events: what it gets and costs
	$(PY) scripts/check_catch_up.py $(ARGS)

.PHONY: churn
churn: venv ## 500 streams a second come and go for ten minutes: what is left behind
	$(PY) scripts/check_churn.py $(ARGS)

.PHONY: proxy-check
proxy-check: venv-proxies ## streams behind nginx and Caddy: their first byte, and two idle minutes
	$(PY) scripts/check_proxies.py $(ARGS)

.PHONY: drain
drain: venv ## a server with 10,000 streams is told to stop: when its clients are asked back
	$(PY) scripts/check_drain.py $(ARGS)

.PHONY: slow-clients
slow-clients: venv ## clients that keep a server waiting in every way: when it lets go of them
	$(PY) scripts/check_slow_clients.py $(ARGS)

.PHONY: fmt
fmt: venv ## format, and fix what ruff can fix
	$(PY) -m ruff format .
	$(PY) -m ruff check --fix .

# Without the slow ones, which measuring would make slower still and which reach nothing more.
.PHONY: cover
cover: venv ## the quick tests of sse, channel and events; fails under 100 % of the gated branches
	@$(PY) -m coverage erase
	$(PY) -m coverage run -m pytest -n $(WORKERS) -m "not slow" $(GATED_TESTS)
	@$(PY) -m coverage combine --quiet
	$(PY) -m coverage report --include='$(GATED)' --fail-under=100

# By file: what a file starts once (a server, a browser) is started once.
.PHONY: rest
rest: venv-browser
	$(PY) -m pytest -n $(WORKERS) -m slow $(GATED_TESTS)
	$(PY) -m pytest -n $(WORKERS) --dist loadfile $(addprefix --ignore=,$(GATED_TESTS)) tests

.PHONY: test-only
test-only: venv-browser ## pytest with ARGS, no coverage
	$(PY) -m pytest $(ARGS)

.PHONY: mutants
mutants: venv ## mutation testing of channel (slow); ends with the mutants that survived
	PATH="$(CURDIR)/.venv/bin:$$PATH" MYPYPATH=src $(PY) -m mutmut run $(ARGS)
	$(PY) -m mutmut results

.PHONY: lock
lock: venv ## pin the newest tools that pyproject.toml allows
	scripts/lock.sh

.PHONY: clean
clean: ## remove .venv and everything else that was made here
	rm -rf .venv tests/interop/node_modules .bootstrap.lock .coverage .coverage.* htmlcov mutants dist build
	rm -f src/tidegate/stream/engine/*.so
	rm -rf .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache bench/results bench/streams/build
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

.PHONY: venv venv-browser venv-proxies venv-bench
venv:
	@scripts/bootstrap.sh

venv-browser:
	@scripts/bootstrap.sh compiler browser curl proxies npm

venv-proxies:
	@scripts/bootstrap.sh proxies

venv-bench:
	@scripts/bootstrap.sh compiler bench
