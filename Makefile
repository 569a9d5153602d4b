# `make help` lists the targets. Keep to GNU Make 3.81 and the tools of POSIX: macOS has no others.

PYTHON ?= python3
VENV := .venv
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed
SMALL_STAMP := $(VENV)/.installed-small
DOCS_STAMP := $(VENV)/.installed-docs
PIP_INSTALL := $(BIN)/python -m pip install --quiet --disable-pip-version-check

# Many container images set it. Each of the processes that the tests start would then compile the sources again.
unexport PYTHONDONTWRITEBYTECODE

.DEFAULT_GOAL := help
.PHONY: help install venv lint format docs test check coverage pythons lowest trial test-slow simulate soak promises fuzz acceptance mutants compat bench survey demo clean

help: ## Show this list
	@sed -n 's/^\([a-z-]*\):.*## /\1	/p' $(MAKEFILE_LIST) | expand -t 12

# The full installation includes the smaller ones, so it is used if it exists.
install: $(or $(wildcard $(STAMP)),$(SMALL_STAMP)) ## Make .venv with only the project and pytest, for a first program

venv: $(STAMP) ## Make .venv with the project and all its tools (PYTHON=... chooses the interpreter)

$(SMALL_STAMP): PACKAGES := --editable . pytest
# The reference imports the modules that it describes, and some of them need an extra.
$(DOCS_STAMP): PACKAGES := --editable '.[quic,sqlite]' furo sphinx
$(STAMP): PACKAGES := --editable '.[dev]'

# Again only when a file changes that says what is installed. Most modules are never imported, so none is compiled yet.
# An existing environment keeps its interpreter: venv would combine that with the standard library of another one.
$(SMALL_STAMP) $(DOCS_STAMP) $(STAMP): setup.cfg pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
	    echo "$(PYTHON) is missing or older than 3.11; name another one: make PYTHON=python3.12 ..." >&2; exit 1; }
	@$(PYTHON) -c 'import ensurepip, venv' || { \
	    echo "$(PYTHON) cannot make virtual environments; on Debian and Ubuntu: apt install python3-venv" >&2; exit 1; }
	@echo "Installing into $(VENV) ..."
	@$(BIN)/python -c 'import pip' 2>/dev/null || $(PYTHON) -m venv $(VENV)
	@$(PIP_INSTALL) --no-compile --constraint constraints.txt $(PACKAGES)
	@touch $@

lint: venv ## Check style, types, private names of Twisted, and the layers
	@$(BIN)/ruff check --quiet
	@$(BIN)/ruff format --check --quiet
	@$(BIN)/mypy --no-error-summary
	@$(BIN)/python -m tests.project.private_names
	@broken=$$($(BIN)/lint-imports --no-logo) || { echo "$$broken"; exit 1; }

format: venv ## Format the code, and fix what the linter can fix
	@$(BIN)/ruff check --fix
	@$(BIN)/ruff format

docs: $(or $(wildcard $(STAMP)),$(DOCS_STAMP)) ## Build the documentation into docs/_build/html; a warning is an error
	@$(BIN)/sphinx-build --quiet --fail-on-warning --keep-going --builder html docs docs/_build/html

PYTEST := $(BIN)/python -m pytest --quiet --no-header --numprocesses auto --dist worksteal

test: venv ## Run the tests that are not slow, on all cores: make test TESTS=tests/cli
	@$(PYTEST) $(TESTS)

# All tests, except for those whose subject the checks of a release cover.
MOST_TESTS := -m 'not extended'

coverage: venv ## Report which branches the quick and the slow tests never take: make coverage TESTS=tests/raft
	@$(BIN)/coverage erase
	@$(BIN)/coverage run -m pytest --quiet --no-header --numprocesses auto --dist worksteal $(MOST_TESTS) $(TESTS)
	@$(BIN)/coverage combine --quiet
	@$(BIN)/coverage report --show-missing --skip-covered

test-slow: venv ## Run the other tests: the slow ones, and those that need root, Linux, a browser or a system package
	@$(PYTEST) -m slow --durations 30 $(TESTS)

# All tests run with one further Python. With the others, only those run that depend most on its version.
FULLY_TESTED := 3.13
VERSION_DEPENDENT := tests/encoding tests/values tests/adapters tests/processes/test_fork.py
VERSIONS = $(shell sed -n 's/.*:: Python :: \(3\.[0-9]*\)$$/\1/p' setup.cfg)

# Each gets an environment of its own. They are found on PATH and among those of pyenv, or else come from conda-forge.
pythons: ## Run the quick and the slow tests with Python 3.13, and some with 3.12 and 3.14: make pythons VERSIONS=3.14
	@for version in $(VERSIONS); do \
	    $(PYTHON) -c "import sys; sys.exit('%d.%d' % sys.version_info[:2] == '$$version')" || continue; \
	    conda=$(CURDIR)/$(VENV)-conda-$$version; \
	    python=$$(for each in python$$version ~/.pyenv/versions/$$version.*/bin/python $$conda/bin/python; do \
	        $$each -c 'import sys; print(sys.executable)' 2>/dev/null && break; done) || { \
	        command -v micromamba >/dev/null || { echo "Skipped: there is no Python $$version, and no micromamba."; continue; }; \
	        micromamba create --quiet --yes --prefix $$conda --override-channels -c conda-forge python=$$version || exit 1; \
	        python=$$conda/bin/python; }; \
	    tests='$(VERSION_DEPENDENT)'; [ $$version != $(FULLY_TESTED) ] || tests=; \
	    echo "With $$python:"; \
	    $(MAKE) --no-print-directory PYTHON=$$python VENV=$(VENV)-$$version test TESTS="$(MOST_TESTS) $(or $(TESTS),$$tests)" || exit 1; \
	done

# Those that depend most on our dependencies.
DEPENDENCY_TESTS := tests/network tests/tls tests/encoding tests/client tests/project/test_twisted_assumptions.py
LOWEST := $(VENV)-lowest

# The constraints are the lower bounds in setup.cfg, without those of the extra dev.
lowest: ## Run the demo and some tests with the lowest versions that setup.cfg allows, extras included
	@$(LOWEST)/bin/python -c 'import pip' 2>/dev/null || $(PYTHON) -m venv $(LOWEST)
	@sed -n -E '/^dev =/q; s/^    ([A-Za-z0-9_.-]+)(\[.*\])?>=([0-9.]+).*/\1==\3/p' setup.cfg >$(LOWEST)/constraints.txt
	@$(LOWEST)/bin/python -m pip install --quiet --disable-pip-version-check --no-compile \
	    --constraint $(LOWEST)/constraints.txt --editable '.[cron,grpc,quic,sqlalchemy]' pytest hypothesis pydantic alembic
	@$(LOWEST)/bin/python examples/demo/demo.py
	@$(LOWEST)/bin/python -m pytest --quiet --no-header $(DEPENDENCY_TESTS)

# CI makes Hypothesis take the profile that pyproject.toml names.
trial: venv ## Run the tests with Twisted's own runner: make trial TESTS=tests.cli
	@CI=1 $(BIN)/trial --reporter=text --temp-directory=_trial_temp $(or $(TESTS),tests benchmarks)

SIMULATE := $(BIN)/python -m zlayer_consensus.testing.simulate --quiet
MACHINE := --scenario tests.kits.applications.registries:migration
LEASES := --scenario tests.kits.scheduling:scenario
DATABASE := --scenario tests.kits.applications.journal_scenarios

# Most of the known bugs show within these seeds.
simulate:: venv ## Simulate clusters under faults, one for each of some seeds
	@$(SIMULATE) --seeds 1..8
	@$(SIMULATE) $(MACHINE) --seeds 1..2
	@$(SIMULATE) $(LEASES) --seeds 1..3
	@$(SIMULATE) $(DATABASE):scenario --seeds 1..3

soak:: venv ## Simulate as many seeds as asked for, on all cores: make soak SEEDS=1..20000 MACHINE_SEEDS=1..5000 LEASE_SEEDS=1..2000 DATABASE_SEEDS=1..2000 CLASS_SEEDS=1..5000
	@$(BIN)/python -m zlayer_consensus.testing.simulate --seeds $(or $(SEEDS),1..20000)
	@$(BIN)/python -m zlayer_consensus.testing.simulate $(MACHINE) --seeds $(or $(MACHINE_SEEDS),$(SEEDS),1..5000)
	@$(BIN)/python -m zlayer_consensus.testing.simulate $(LEASES) --seeds $(or $(LEASE_SEEDS),$(SEEDS),1..2000)
	@$(BIN)/python -m zlayer_consensus.testing.simulate $(DATABASE):scenario --seeds $(or $(DATABASE_SEEDS),$(SEEDS),1..2000)
	@$(BIN)/python -m zlayer_consensus.testing.simulate $(DATABASE):upgrade --seeds $(or $(DATABASE_SEEDS),$(SEEDS),1..2000)

promises:: venv ## Take applications through deploys, restarts and floods, on all cores: make promises SEEDS=1..200
	@$(BIN)/python -m tests.promises $(or $(SEEDS),1..200)

# Types and documentation take one core each; the simulator then has those that are free.
check: venv ## Run the checks beside the tests: lint, types, the manual, and some seeds of the simulator
	@$(MAKE) --no-print-directory --jobs=2 lint docs simulate

# How long the torture lasts, and what it does: make acceptance SECONDS=600 SEED=7
SECONDS ?= 120
SEED ?= 1

acceptance:: venv ## Kill, stop and starve real nodes for several minutes, and see that nothing is lost
	@$(BIN)/python -m tests.acceptance.responses --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.kill_all --rounds 10 --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.stopped follower --seconds 10 --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.stopped leader --seconds 10 --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.catch_up --entries 50000 --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.interrupted_transfer --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.full_disks --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.memory --rounds 20 --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.kill_writer --rounds 1000 --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.large_log
	@$(BIN)/python -m tests.acceptance.disk_use
	@$(BIN)/python -m tests.acceptance.large_state
	@$(BIN)/python -m tests.acceptance.databases sqlite --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.databases lmdb --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.databases planted --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.scheduler
	@$(BIN)/python -m tests.acceptance.services default
	@$(BIN)/python -m tests.acceptance.services overrun
	@$(BIN)/python -m tests.acceptance.sweep --rounds 1
	@$(BIN)/python -m tests.acceptance.crashes --seeds 5 --further 2
	@$(BIN)/python -m tests.acceptance.torture --seconds $(SECONDS) --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.torture --churn --driver asyncio --seconds $(SECONDS) --seed $(SEED)
	@$(BIN)/python -m tests.acceptance.torture --churn --driver blocking --transport quic --seconds $(SECONDS) --seed $(SEED)

FUZZ := tests.fuzz

fuzz: venv ## Search for input that a decoder cannot take: make fuzz SECONDS=600
	@$(BIN)/python -m $(FUZZ) --seconds $(SECONDS) --seed $(SEED)

# How many seeds each gets, and on how many cores: make mutants SEEDS=100 JOBS=4
mutants: venv ## Put known bugs into copies of the code, and see that the simulator finds each
	@$(BIN)/python -m tests.mutants --seeds $(or $(SEEDS),500) --jobs $(or $(JOBS),1)

# Some parts only, or with etcd in the place of our nodes: make compat ONLY="tooz patroni" ETCD=1
compat: venv ## Run programs that were written for etcd, and compare the results with etcd's
	@$(BIN)/python -m tests.contrib.compat $(ONLY) $(if $(ETCD),--etcd)

BENCHMARKS := benchmarks

# Some parts only, or quickly and without a change of the documentation: make bench ONLY="toolkit log" QUICK=1
# Beside the nodes of another checkout: make bench ONLY=toolkit AGAINST=../other
bench: venv ## Measure clusters beside PostgreSQL, dqlite, etcd and Raft libraries, for docs/reference/performance.rst
	@$(BIN)/python -m $(BENCHMARKS) $(ONLY) $(if $(AGAINST),--against $(AGAINST)) $(if $(QUICK),--quick,--save)

# Some groups only, other inputs, or another checkout: make survey ONLY="calls log" SEED=7 CHECKOUT=../other
# With its result in benchmarks/README.md: make survey SAVE=1
survey: venv ## Time each feature through each interface beside a baseline, and list the worst ratios first
	@$(BIN)/python -m benchmarks.survey $(ONLY) --seed $(SEED) $(if $(CHECKOUT),--checkout $(CHECKOUT)) $(if $(SAVE),--save)

demo: install ## Run a state machine on three nodes, kill their leader, add a member, and replay a log
	@$(BIN)/python examples/demo/demo.py

clean: ## Remove what the targets made
	rm -rf $(VENV) $(VENV)-* build dist *.egg-info docs/_build _trial_temp* .hypothesis .coverage
	rm -rf .import_linter_cache .mypy_cache .pytest_cache .ruff_cache
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
	rm -f twisted/plugins/dropin.cache

# The bundled applications change some variables, and add to the targets that have two colons.
-include tests/contrib/targets.mk
