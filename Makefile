# Every target sets up what it needs; `make help` lists them.
# The first use needs the network, later ones do not. Nothing is read or written outside the
# repository, except the caches of pip, uv, Maven and onceflow in the home directory.

.DEFAULT_GOAL := help
SHELL := /bin/sh
.SHELLFLAGS := -eu -c

# Containers often run without a home directory, or with one that cannot be written.
ifneq ($(shell test -n "$${HOME:-}" && test -w "$$HOME" && echo writable),writable)
export HOME := $(CURDIR)/.cache/home
endif

# Images often forbid Python to keep what it has compiled. Tests start hundreds of workers, each of
# which would compile everything again, for a second of processor time.
export PYTHONDONTWRITEBYTECODE :=

VENV := .venv
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed
DEVELOPING := $(VENV)/.developing
MODEL_RUNTIME := $(VENV)/model-runtime/.installed
PYTHON_VERSION := $(shell cat .python-version)
CHECK := import sys; sys.exit(not sys.version.startswith("$(PYTHON_VERSION)."))
# Recursive on purpose: looked up only where an environment has to be made.
FIND_PYTHON = for candidate in $${PYTHON:-python$(PYTHON_VERSION) python3 python}; do \
	if $$candidate -c '$(CHECK)' 2>/dev/null; then echo $$candidate; break; fi; done

# Parameters of the targets below, as in `make faults RUNS=100 SEED=7`.
RUNS ?= 20
SEED ?= 0
MATRIX ?=
ARGS ?=
ENGINE ?= all
SEEDS ?=

# Where programs that tests need are unpacked, if this machine lacks them.
export PATH := $(PATH):$(HOME)/.cache/onceflow/programs/bin
PREREQUISITES = PYTHONPATH=tests $(BIN)/python -m harness.programs.prerequisites

.PHONY: help setup develop programs long-programs maven lint check test-fast test test-rest test-all \
	acceptance suite-split long run faults sim compare-release isolation nexmark bench counts \
	bench-consensus docs reference clean

help: ## show this help
	@awk 'BEGIN { FS = ":.*## " } /^[a-z-]+:.*## / { printf "  make %-15s %s\n", $$1, $$2 }' \
		$(MAKEFILE_LIST)

setup: $(INSTALLED) ## create .venv with the dependencies of `make run` and of applications

develop: $(DEVELOPING) ## like setup, plus the dependencies of checks, tests and benchmarks (which run it for you)

programs: $(BIN)/python ## download the non-Python programs that tests need, without a system-wide install
	@$(PREREQUISITES)

long-programs: programs $(MODEL_RUNTIME) ## like programs, plus PgBouncer, Redis, MySQL, pgvector, SeaweedFS and ONNX Runtime, for the long tests
	@$(PREREQUISITES) pgbouncer redis-server mysql pgvector seaweedfs

maven: $(BIN)/python
	@$(PREREQUISITES) maven

$(BIN)/python:
	@mkdir -p "$$HOME"; $(MAKE_ENVIRONMENT)

# A stamp is newer than its files exactly when what they say is installed.
$(INSTALLED): pyproject.toml docker/demo.lock docker/build.lock | $(BIN)/python
	@$(call INSTALL,docker/demo.lock docker/build.lock)
	@touch $@

$(DEVELOPING): pyproject.toml requirements.lock | $(BIN)/python
	@$(call INSTALL,requirements.lock)
	@touch $(INSTALLED) $@

# The packages that the tutorial on models installs. Only its long test has them on its path.
$(MODEL_RUNTIME): | $(BIN)/python
	@if command -v uv >/dev/null 2>&1; then install="uv pip install --python $(BIN)/python"; \
	else install="$(BIN)/python -m pip install --disable-pip-version-check"; fi; \
	$$install --quiet --upgrade --target $(@D) onnxruntime huggingface_hub 'tokenizers<0.23' 'click<8.4'
	@touch $@

define MAKE_ENVIRONMENT
if test -z "$${PYTHON:-}" && command -v uv >/dev/null 2>&1; then \
	uv venv --quiet --python $(PYTHON_VERSION) $(VENV); exit; fi; \
python=$$($(FIND_PYTHON)); \
if ! $${python:-false} -c 'import ensurepip, venv' 2>/dev/null; then \
	echo "setup: Python $(PYTHON_VERSION) with the venv module is required. Install it or uv, which downloads it," \
		"or specify its path: make setup PYTHON=/path/to/python3" >&2; exit 2; fi; \
$$python -m venv $(VENV)
endef

INSTALL = if command -v uv >/dev/null 2>&1; then $(INSTALL_UV); else $(INSTALL_PIP); fi

define INSTALL_UV
echo "setup: installing with uv into $(VENV)"; \
uv pip install --quiet --no-deps --require-hashes --python $(BIN)/python $(foreach lock,$(1),-r $(lock)); \
uv pip install --quiet --no-deps --no-build-isolation --python $(BIN)/python --editable .
endef

define INSTALL_PIP
echo "setup: installing with pip into $(VENV); the first time takes a few minutes"; \
$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps --require-hashes \
	$(foreach lock,$(1),-r $(lock)); \
$(BIN)/python -m pip install --quiet --disable-pip-version-check --no-deps \
	--no-build-isolation --editable .
endef

lint: $(DEVELOPING) ## check formatting, lint rules and import layers
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	$(BIN)/lint-imports

check: lint ## like lint, plus the type checker
	$(BIN)/basedpyright

test-fast: $(DEVELOPING) ## run lint and the core tests in under two minutes, without servers; ARGS=DIRECTORY adds tests
	$(BIN)/python tests/side_by_side.py --checks --fast $(ARGS)

test: programs $(DEVELOPING) ## run the checks and the main tests; lists the slowest tests, then the totals
	$(BIN)/python tests/side_by_side.py --checks --suite=main $(ARGS)

test-rest: programs $(DEVELOPING) ## run what test-all adds to test: the extended tests and the acceptance suite
	$(BIN)/python tests/side_by_side.py --suite=extended --suite=acceptance $(ARGS)

test-all: programs $(DEVELOPING) ## run the checks and all tests that CI runs
	$(BIN)/python tests/side_by_side.py --checks $(ARGS)

acceptance: $(DEVELOPING) ## simulate five applications under everyday conditions; ARGS=--help for options
	PYTHONPATH=tests $(BIN)/python -m acceptance $(ARGS)

suite-split: programs $(DEVELOPING) ## measure the line coverage of make test; ARGS=--choose then selects its tests again
	PYTHONPATH=tests $(BIN)/python -m suite_split $(ARGS)

# What passed on the same files is not run again, so that a run that was ended goes on.
long: long-programs $(DEVELOPING) ## run the long tests; results are appended to .cache/long.jsonl
	$(BIN)/python tests/side_by_side.py --long --results=.cache/long.jsonl \
		--fault-runs=$(RUNS) --fault-seed=$(SEED) $(ARGS)

# The local Kafka needs Maven once, and a Java, which comes with what tests need.
LOCAL_KAFKA := $(if $(ONCEFLOW_BROKER),,$(if $(KAFKA_HOME),,maven) \
	$(if $(JAVA_HOME)$(shell command -v java || true),,$(DEVELOPING)))
run: $(LOCAL_KAFKA) $(INSTALLED) ## run the quick demo: process real data on Kafka, kill workers, verify every result
	$(BIN)/onceflow demo $(or $(ARGS),--quick)

faults: long-programs $(DEVELOPING) ## run RUNS=n repeatable fault-injection tests from SEED=s; MATRIX=all for double failures
	$(BIN)/python -m pytest -q -m faults tests/faults --fault-runs=$(RUNS) --fault-seed=$(SEED) \
		--results=$(or $(FILE),.cache/faults.jsonl) $(if $(MATRIX),--fault-matrix=$(MATRIX)) $(ARGS)

# A failure prints its seed, and what led to it. ARGS=--mutations puts known bugs in and looks for
# them. ENGINE=workers is the whole engine (epochs is an alias); raft and paxos are the coordinator.
SIMULATE_GROUP = $(BIN)/python -m onceflow_consensus.testing.simulator --engine $(ENGINE)
SIMULATE_WORKERS = PYTHONPATH=tests $(BIN)/python -m simulation.workers
SIMULATE_OPERATIONS = PYTHONPATH=tests $(BIN)/python -m simulation.operations
SIMULATE_DEPLOYMENTS = PYTHONPATH=tests $(BIN)/python -m simulation.deployments
SIMULATE_PLAIN = PYTHONPATH=tests $(BIN)/python -m simulation.plain
SIMULATED = --first $(SEED) $(if $(SEEDS),--seeds $(SEEDS)) $(ARGS)
sim: $(DEVELOPING) ## run SEEDS=n deterministic simulations starting at SEED=s; ENGINE=workers|operations|deployments|plain|raft|paxos|all
	$(if $(filter-out workers epochs operations deployments plain,$(ENGINE)),$(SIMULATE_GROUP) $(SIMULATED))
	$(if $(filter workers epochs all,$(ENGINE)),$(SIMULATE_WORKERS) $(SIMULATED))
	$(if $(filter operations all,$(ENGINE)),$(SIMULATE_OPERATIONS) $(SIMULATED))
	$(if $(filter deployments all,$(ENGINE)),$(SIMULATE_DEPLOYMENTS) $(SIMULATED))
	$(if $(filter plain all,$(ENGINE)),$(SIMULATE_PLAIN) $(SIMULATED))

GENERATED = PYTHONPATH=tests $(BIN)/python -m corpus.generated $(SIMULATED)
compare-release: $(DEVELOPING) ## run SEEDS=n generated programs on the last release and the working tree; ARGS=--help for options
	$(GENERATED)

isolation: $(DEVELOPING) ## hold up one part of SEEDS=n generated programs; the other parts must not wait
	$(GENERATED) --isolation

nexmark: maven $(DEVELOPING) ## run the Nexmark queries and verify them with DuckDB; ARGS="--queries q0,q17 --runs killed --events N"
	$(BIN)/python tests/nexmark_check $(ARGS)

bench: programs $(DEVELOPING) ## run comparative benchmarks (output: a table and JSON lines); ARGS=--quick for a short run
	$(BIN)/python tests/bench $(ARGS)

counts: $(DEVELOPING) ## count calls, Kafka records and RocksDB operations per order; ARGS=--instructions adds cachegrind
	PYTHONPATH=tests $(BIN)/python -m bench.counts.report $(ARGS)

bench-consensus: $(DEVELOPING) ## benchmark the coordinator cluster against etcd; ARGS=--quick for a short run
	$(BIN)/python tests/bench_consensus $(ARGS)

reference: $(DEVELOPING) ## regenerate app/docs/reference from the code; ARGS=api for one generator
	PYTHONPATH=tests $(BIN)/python -m reference $(ARGS)

docs: $(DEVELOPING) ## build the manual as a searchable site in build/site; warnings are errors
	$(BIN)/mkdocs build --strict $(ARGS)

clean: ## remove .venv, caches and local data
	rm -rf $(VENV) .cache .ruff_cache .pytest_cache .import_linter_cache .hypothesis dist build data
	find app consensus examples tests -name __pycache__ -type d -prune -exec rm -rf {} +
