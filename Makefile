# Every target creates .venv and installs what it needs (scripts/bootstrap.sh).
# `make help` lists the targets with a ## comment. CONTRIBUTING.md describes the others.
#
#   PYTHON=/usr/bin/python3.15   the interpreter for a new .venv
#   ARGS="-k replay -x"          arguments for pytest, the demo or a benchmark
#   WORKERS=8                    parallel test processes
#   SEED=random                  another test order and other random inputs; or a number (default 1)

PY := .venv/bin/python
NPM_RUN := PATH="$(CURDIR)/.venv/bin:$$PATH" npm --prefix js run --silent
# Tests spend half their time waiting. The failover tests of the other tiers need a core each.
WORKERS ?= $(if $(filter test test-slow,$@),4,2)
ARGS ?=
SEED ?= 1
FUZZERS ?= sse cursor cloudevents publish request

# pytest prints the number, as "Using --randomly-seed=N". SEED=N repeats that run.
SEED_NUMBER := $(if $(filter random,$(SEED)),$(strip $(shell od -An -N3 -tu4 /dev/urandom)),$(or $(SEED),1))
SEEDED_PY := PYTHONHASHSEED=$(SEED_NUMBER) $(PY)
SEED_OPTIONS := --randomly-seed=$(SEED_NUMBER) --hypothesis-seed=$(SEED_NUMBER)
# Distributing by file starts each file's servers and browser only once. tests/conftest.py orders them.
PYTEST = -m pytest -n $(WORKERS) --dist loadfile --no-loadscope-reorder $(SEED_OPTIONS)
QUICK := -m "not slow and not backends and not matrix and not long" --ignore-slow-files
QUICK_AND_SLOW := -m "not backends and not long"

# The quick tests in these paths need no system package.
CORE_TESTS := tests/sse tests/channel tests/sessions
CORE_TESTS += $(addprefix tests/gateway/,test_gateway.py publish streams subscription wire)
CORE_TESTS += $(addprefix tests/events/,test_bus*.py test_codec.py test_dlq.py consume middleware model publish)

# `make cover` requires 100 % branch coverage of these modules.
EVENTS := src/tidegate/events
GATED := src/tidegate/sse/*,src/tidegate/channel/*,$(EVENTS)/codec.py,$(EVENTS)/model/declaration.py,$(EVENTS)/dlq.py
GATED := $(GATED),$(EVENTS)/model/envelope.py,$(EVENTS)/inspector.py,$(EVENTS)/model/lossless.py,$(EVENTS)/model/patterns.py
GATED := $(GATED),$(EVENTS)/consume/retry.py,$(EVENTS)/publish/router.py,$(EVENTS)/middleware/*
GATED_TESTS := tests/sse tests/channel tests/events

# Debian installs nginx here, which is not on an ordinary user's PATH.
export PATH := $(PATH):/usr/sbin
# Test processes start faster with a bytecode cache.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.NOTPARALLEL:

.PHONY: help
help:
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-19s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: demo
demo: venv-runtime ## start the demo and print its URL
	@$(PY) -m tidegate demo $(ARGS)

.PHONY: demo-cluster
demo-cluster: ## start the demo on PostgreSQL, Redis and two nodes behind nginx
	@scripts/bootstrap.sh demo-cluster databases nginx
	@$(PY) -m scripts.demo_cluster $(ARGS)

.PHONY: screenshot
screenshot: venv-slow
	$(PY) -m scripts.screenshot $(ARGS)
	$(PY) -m scripts.screenshot_dashboard

.PHONY: test
test: venv-test ## run the quick tests, and the main paths on SQLite, PostgreSQL, Redis and Chromium
	$(SEEDED_PY) $(PYTEST) $(QUICK) $(ARGS)

.PHONY: test-core
test-core: ## test the three systems with Python alone: no root, server or browser
	@TIDEGATE_NO_APT=1 scripts/bootstrap.sh test
	$(SEEDED_PY) $(PYTEST) $(QUICK) $(CORE_TESTS) $(ARGS)

.PHONY: test-slow
test-slow: venv-slow ## run the other tests on SQLite, PostgreSQL, Redis and Chromium
	$(SEEDED_PY) $(PYTEST) -m "slow and not backends and not matrix and not long" $(ARGS)

.PHONY: test-backends
test-backends: venv-backends ## test MariaDB, PgBouncer, Sentinel, Redis Cluster, NATS, proxies, Firefox, WebKit and other ASGI servers
	$(SEEDED_PY) $(PYTEST) -m "backends and not matrix and not long" $(ARGS)

.PHONY: test-matrix
test-matrix: venv-backends ## repeat behaviours on further servers and drivers, which CI leaves out
	@scripts/bootstrap.sh nats-cli
	$(SEEDED_PY) $(PYTEST) -m "matrix and not long" $(ARGS)

# Here the workers share files, because each file of tests/capture would occupy one for an hour.
.PHONY: test-long
test-long: venv-backends ## run the full-size randomized, load and soak tests
	@scripts/bootstrap.sh mysql
	$(SEEDED_PY) $(PYTEST) --dist worksteal -m "long or hypothesis" --hypothesis-profile=long --timeout=600 $(ARGS)

.PHONY: test-released
test-released: venv-backends ## run the last release's README, manual programs and examples on the working tree
	$(SEEDED_PY) -m scripts.released -n $(WORKERS) --dist loadfile $(SEED_OPTIONS) $(ARGS)

.PHONY: test-windows
test-windows: ## run the README's programs, the tutorials and the commands on Windows CPython under Wine
	@scripts/bootstrap.sh test browser databases windows
	$(SEEDED_PY) -m pytest $(SEED_OPTIONS) --timeout=600 tests/wine $(ARGS)

.PHONY: docs
docs: venv-docs ## build the manual into build/site and check its links
	@rm -rf build/site
	.venv/docs/bin/python -m sphinx --quiet --fail-on-warning --conf-dir docs . build/site
	@cp -R docs/images build/site/docs/  # Sphinx does not copy the images of a <picture>
	@echo '<meta http-equiv="refresh" content="0; url=docs/index.html">' >build/site/index.html
	@echo "Open build/site/index.html"

.PHONY: reference
reference: venv ## write the API reference and the manual's generated tables from the source
	$(PY) -m scripts.reference

.PHONY: check
check: venv-npm docs ## check formatting, lint, types, import rules and the manual's links
	$(PY) -m ruff format --check .
	$(PY) -m ruff check .
	$(PY) -m mypy
	.venv/bin/lint-imports --no-cache
	$(NPM_RUN) check
	$(PY) scripts/import_cycles.py
	$(PY) -m scripts.reference --check

.PHONY: bench
bench: venv-bench ## run benchmarks and write bench/results/ (ARGS=--list, ARGS="--only NAME")
	$(if $(filter --all centrifugo%,$(ARGS)),@scripts/bootstrap.sh centrifugo)
	$(if $(filter --all proxies dashboard,$(ARGS)),@scripts/bootstrap.sh proxies browser)
	$(if $(filter --all job%,$(ARGS)),@scripts/bootstrap.sh job-queues)
	$(if $(filter --all bus%,$(ARGS)),@scripts/bootstrap.sh bus-peers)
	$(PY) -m bench.run $(ARGS)

.PHONY: bench-streams
bench-streams: venv-bench
	$(PY) -m bench.streams $(ARGS)

.PHONY: bench-long
bench-long: bench-streams
	$(MAKE) bench ARGS="--all $(ARGS)"

.PHONY: fuzz
fuzz: venv
	@$(PY) -m pip install -q --only-binary :all: --group fuzz || \
		{ echo "make fuzz needs Atheris, which has no build for this Python. Hypothesis feeds the same targets in make test-long." >&2; exit 1; }
	for name in $(FUZZERS); do $(PY) -m tests.fuzz $$name $(ARGS) || exit; done

.PHONY: chaos
chaos: venv-brokers ## check the guarantee from commit to client under faults (ARGS=--help)
	$(PY) -m tests.chaos.run $(ARGS)

.PHONY: soak
soak: venv-brokers ## check that nothing leaks under 90 minutes of load (ARGS=--help)
	@scripts/bootstrap.sh compiler backends
	$(PY) -m tests.soak.run $(ARGS)

.PHONY: same-behaviour
same-behaviour: venv ## check that the gateway and runs behave exactly as in BASE=COMMIT
	$(PY) -m tests.chaos.same_behaviour $(BASE) $(ARGS)

.PHONY: fmt
fmt: venv ## format and apply ruff's fixes
	$(PY) -m ruff format .
	$(PY) -m ruff check --fix .

.PHONY: js
js: venv-npm ## format the JavaScript and rebuild the client that the server ships
	$(NPM_RUN) format
	$(NPM_RUN) build

.PHONY: cover
cover: venv-databases ## require 100 % branch coverage of sse, channel and the event bus core
	@$(PY) -m coverage erase
	$(SEEDED_PY) -m coverage run $(PYTEST) $(QUICK_AND_SLOW) $(GATED_TESTS)
	@$(PY) -m coverage combine --quiet
	$(PY) -m coverage report --include='$(GATED)' --fail-under=100

.PHONY: test-only
test-only: venv-slow ## run the quick and slow tests selected by ARGS in one process
	$(SEEDED_PY) -m pytest $(SEED_OPTIONS) $(QUICK_AND_SLOW) $(ARGS)

.PHONY: mutants
mutants: venv
	PATH="$(CURDIR)/.venv/bin:$$PATH" MYPYPATH=src $(PY) -m mutmut run $(ARGS)
	$(PY) -m mutmut results

.PHONY: release
release: ## build the sdist, wheel and npm tarball into dist/ and run the README's example on them
	@scripts/bootstrap.sh compiler npm
	$(PY) -m scripts.release

.PHONY: lock
lock: venv ## pin the newest tools that pyproject.toml allows
	scripts/lock.sh

.PHONY: clean
clean: ## remove .venv, caches and build output
	rm -rf .venv js/node_modules js/dist tests/interop/node_modules .bootstrap.lock .coverage .coverage.* htmlcov mutants dist build
	rm -f src/tidegate/stream/engine/*.so
	rm -rf .mypy_cache .ruff_cache .pytest_cache .hypothesis .import_linter_cache bench/results bench/streams/build
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

.PHONY: venv venv-runtime venv-docs venv-npm venv-databases venv-brokers venv-test venv-slow venv-backends venv-bench
venv:
	@scripts/bootstrap.sh

venv-runtime:
	@scripts/bootstrap.sh runtime

venv-docs:
	@scripts/bootstrap.sh docs

venv-npm:
	@scripts/bootstrap.sh npm

venv-databases:
	@scripts/bootstrap.sh databases node

venv-test:
	@scripts/bootstrap.sh test compiler browser curl databases node

venv-slow:
	@scripts/bootstrap.sh compiler browser curl databases sqlite npm

venv-brokers:
	@scripts/bootstrap.sh databases nats node

venv-backends:
	@scripts/bootstrap.sh compiler browser firefox webkit curl databases sqlite backends postgres18 nats promtool proxies uwsgi npm

venv-bench:
	@scripts/bootstrap.sh compiler databases nats bench node
