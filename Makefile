# `make help` lists the targets. Requires make and Python 3.11 or newer; everything else is installed inside the checkout.

PYTHON ?= $(shell command -v python3 || command -v python)
VENV := .venv
BIN := $(VENV)/bin
# Links that show the type checker the `corfu` package in its installed layout (see pyproject.toml).
VIEW := $(VENV)/view/corfu
# The dependencies are installed. The linter and the type checker need no more, so they run while the fast path compiles.
DEPENDENCIES := $(VENV)/.dependencies
# The package is installed with the optimized fast path.
INSTALLED := $(VENV)/.installed
# The package is installed with any build of the fast path. An unoptimized one compiles several times faster.
TESTABLE := $(VENV)/.testable
BUILD_INPUTS := pyproject.toml setup.py corfu/fastpath/Cargo.toml $(shell find corfu/fastpath/src -name "*.rs")
# The tools of `make wheel` have their own environment, so that it does not need `make setup`.
PACKAGING := build/packaging
# Likewise the tools of `make docs`, which reads the docstrings without importing the package.
DOCS_TOOLS := build/docs-tools
# Until `make setup` has finished once, the demo has a small environment without the fast path.
DEMO := build/demo
DIST := dist
# Python caches the bytecode of the modules that it imports, which are a small part of the installed ones.
PIP_INSTALL := $(BIN)/python -m pip install --disable-pip-version-check --progress-bar off --no-compile
SPREAD := -q -rfEs --dist loadgroup $(PYTEST_OPTIONS)
# Installed by .ci/test-tools.
TEST_TOOLS := build/test-tools/.installed

.DEFAULT_GOAL := help
# The tests start hundreds of processes, which should share cached bytecode instead of recompiling the sources.
unexport PYTHONDONTWRITEBYTECODE
# Cargo would compile PyO3 again for each path of Python, and pip and the checks use different ones.
export PYO3_PYTHON ?= $(shell command -v "$(PYTHON)")
.PHONY: help setup wheel image docs commands test test-more test-full test-all check check-python check-fastpath test-python rules demo recommender kafka-example kinesis-example pulsar-example clean

# Creates the virtual environment $(1) unless it exists. If its creation was interrupted, it still lacks pip.
define create-venv
	@test -n "$(PYTHON)" || { echo "make: no python3 found: install Python 3.11 or newer" >&2; exit 1; }
	@"$(PYTHON)" -c 'import sys; sys.exit(sys.version_info < (3, 11))' || { \
		echo "make: $(PYTHON) is $$("$(PYTHON)" -V 2>&1), Python 3.11 or newer is needed:" \
			"make PYTHON=/path/to/python3.11 ..." >&2; exit 1; }
	@test -x $(1)/bin/python || { echo "Creating a virtual environment in $(1)."; "$(PYTHON)" -m venv $(1); } || { \
		echo "make: cannot create $(1): is the venv module installed (python3-venv)?" >&2; \
		rm -rf $(1); exit 1; }
	@test -x $(1)/bin/pip || $(1)/bin/python -m ensurepip --default-pip
endef

# Installs the package into the virtual environment, and compiles the fast path with the cargo profile $(1).
define install-package
	@echo "Installing corfu-log into $(VENV)."
	@if command -v cargo >/dev/null; then \
		echo "Compiling the Rust fast path, which takes a few minutes."; \
	else \
		echo "cargo not found: the Rust fast path is not built; everything works, but more slowly (see docs/start/install.md)" >&2; \
	fi
	@rm -f $(INSTALLED) $(TESTABLE)
	unset MAKEFLAGS MFLAGS; SETUPTOOLS_RUST_CARGO_PROFILE=$(1) $(PIP_INSTALL) -q -e '.[dev]'
	@touch $(TESTABLE)
endef

help: ## Show this list
	@sed -n 's/^\([a-z-]*\):.*## /  make \1\t/p' $(MAKEFILE_LIST)

setup: $(INSTALLED) ## Create .venv and install the package, with the optimized fast path and the development dependencies

# The extra `dev` includes all others but `all` and `docs`.
$(DEPENDENCIES): pyproject.toml
	$(call create-venv,$(VENV))
	@echo "Installing the development dependencies into $(VENV)."
	@"$(PYTHON)" -c 'import sys, tomllib; project = tomllib.load(sys.stdin.buffer)["project"]; \
		extras = [names for extra, names in project["optional-dependencies"].items() if extra not in ("all", "docs")]; \
		print(*(name for name in sum(extras, project["dependencies"]) if not name.startswith("corfu-log")), sep="\n")' \
		< $< > $(VENV)/requirements.txt
	$(PIP_INSTALL) -r $(VENV)/requirements.txt
	@touch $@

$(INSTALLED): $(BUILD_INPUTS) | $(DEPENDENCIES)
	$(call install-package,release)
	@touch $@

# Integers must wrap as they do in the optimized build.
$(TESTABLE): export CARGO_PROFILE_DEV_OVERFLOW_CHECKS := false
$(TESTABLE): $(BUILD_INPUTS) | $(DEPENDENCIES)
	$(call install-package,dev)

$(DEMO)/.installed: pyproject.toml
	@# An interrupted installation may have left incomplete packages.
	@rm -rf $(DEMO)
	$(call create-venv,$(DEMO))
	@echo "Installing the required dependencies of corfu-log. The demo needs no Rust build."
	@"$(PYTHON)" -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["project"]["dependencies"], sep="\n")' \
		< $< > $(DEMO)/requirements.txt
	@$(DEMO)/bin/python -m pip install -q --disable-pip-version-check --no-compile -r $(DEMO)/requirements.txt
	@touch $@

$(PACKAGING)/.installed: deploy/packaging/requirements.txt
	"$(PYTHON)" -m venv $(PACKAGING)
	$(PACKAGING)/bin/pip install -qq --disable-pip-version-check -r $<
	@touch $@

wheel: export PATH := $(CURDIR)/$(PACKAGING)/bin:$(PATH)
wheel: $(PACKAGING)/.installed ## Build a manylinux wheel with the fast path into dist/; needs cargo
	@command -v cargo >/dev/null || { echo "make: cargo not found: install Rust 1.88 or newer (https://rustup.rs)" >&2; exit 1; }
	@rm -rf build/wheel
	@echo "Compiling the fast path, which takes a few minutes the first time."
	unset MAKEFLAGS MFLAGS; CORFU_REQUIRE_FAST_PATH=1 pip wheel -q --disable-pip-version-check --no-deps --wheel-dir build/wheel .
	python deploy/packaging/check_wheel.py build/wheel/*.whl
	auditwheel repair --wheel-dir "$(DIST)" build/wheel/*.whl

image: $(PACKAGING)/.installed ## Build the container image corfu-log; DOCKER=podman selects another builder
	version=$$($(PACKAGING)/bin/python deploy/packaging/versioning.py) && \
		$(or $(DOCKER),docker) build -f deploy/Dockerfile --build-arg VERSION="$$version" -t corfu-log $(IMAGE_OPTIONS) .

$(DOCS_TOOLS)/.installed: pyproject.toml
	@test -x $(DOCS_TOOLS)/bin/pip || "$(PYTHON)" -m venv $(DOCS_TOOLS)
	@"$(PYTHON)" -c 'import sys, tomllib; print(*tomllib.load(sys.stdin.buffer)["project"]["optional-dependencies"]["docs"], sep="\n")' \
		< $< > $(DOCS_TOOLS)/requirements.txt
	$(DOCS_TOOLS)/bin/pip install -qq --disable-pip-version-check -r $(DOCS_TOOLS)/requirements.txt
	@touch $@

docs: $(DOCS_TOOLS)/.installed ## Build the docs and the API reference into build/docs/site; fails on a broken link
	$(DOCS_TOOLS)/bin/python docs/site/build.py
	@echo "To read and search the site, run: $(PYTHON) -m http.server --bind 127.0.0.1 --directory build/docs/site"

commands: $(TESTABLE) ## Generate docs/reference/commands.md from the help of the commands
	$(BIN)/python docs/site/command_reference.py

CHECKS := check-python $(if $(shell command -v cargo),check-fastpath)

check: ## Check formatting, lint and types
	@$(MAKE) --no-print-directory --jobs $(CHECKS)

check-python: $(DEPENDENCIES)
	$(BIN)/ruff format --check .
	$(BIN)/ruff check .
	@mkdir -p $(VIEW)
	@ln -sfn ../../../corfu/__init__.py ../../../archiver ../../../gateway ../../../sequencer ../../../storage_units ../../../tools $(VIEW)
	$(BIN)/mypy

check-fastpath: ## Check formatting and lint of the Rust fast path, and run its tests
	@# Unset MAKEFLAGS, or cargo would try to use this make's jobserver.
	unset MAKEFLAGS MFLAGS; cd corfu/fastpath && cargo fmt --check && cargo clippy -q --all-targets -- -D warnings && \
		cargo test -q --no-default-features

# The checks run beside the installation and the tests without servers. Real clusters then have the CPUs to themselves.
test: ## Run the checks, and every kind of test at a small size
	@$(MAKE) --no-print-directory --jobs $(CHECKS) test-python
	$(BIN)/pytest $(SPREAD) -n 2 tests/integration
	@test -e $(INSTALLED) || ! command -v cargo >/dev/null || \
		echo "The fast path in $(VENV) is not optimized: run 'make setup' before you measure anything."

test-python: $(TESTABLE)
	unset MAKEFLAGS MFLAGS; $(BIN)/pytest $(SPREAD) -n 2 --ignore tests/integration

$(TEST_TOOLS): .ci/test-tools .ci/packages | $(INSTALLED)
	sh .ci/test-tools
	@touch $@

test-more: $(INSTALLED) $(TEST_TOOLS) ## Run the rest of the gate: slower tests, and the parts of the full run whose files have changed
	unset MAKEFLAGS MFLAGS; $(BIN)/python -m tests.ci gate

test-full: $(INSTALLED) $(TEST_TOOLS) ## Run and record the full run, or only some parts: PARTS="archive core"
	unset MAKEFLAGS MFLAGS; $(BIN)/python -m tests.ci full $(PARTS)

test-all: $(INSTALLED) ## Run all checks and tests; some need system packages, which are installed if run as root
	@$(MAKE) --no-print-directory check
	@sh .ci/packages all
	@$(BIN)/python -m pip install -qq --disable-pip-version-check -e '.[all]' || \
		echo "not installed: the extra 'all'; the tests that need it are skipped" >&2
	CORFU_TESTS=full $(BIN)/pytest $(SPREAD) -n 4 -m ''

rules: ## List the tests that cover each rule of the protocol
	@"$(PYTHON)" -m tests.rules

ifneq ($(wildcard $(INSTALLED)),)
demo: $(INSTALLED) ## Append the standard library's sources to a cluster, kill its leader and verify the log
	@$(BIN)/python -m corfu.tools.lab.demo
else
# Links give the sources their installed layout without a build. The fast path is off because a compiled module in the
# checkout may be outdated: only `make setup` rebuilds it.
demo: $(DEMO)/.installed
	@rm -rf $(DEMO)/view && mkdir -p $(DEMO)/view/corfu
	@ln -s $(addprefix ../../../../,$(wildcard corfu/*) archiver deploy gateway sequencer storage_units tools) $(DEMO)/view/corfu
	@CORFU_FAST_PATH=off PYTHONSAFEPATH=1 PYTHONPATH="$(CURDIR)/$(DEMO)/view" $(DEMO)/bin/python -m corfu.tools.lab.demo
endif

recommender: $(INSTALLED) ## Run the example shop with live recommendations (docs/start/tutorial.md)
	@data=$$(mktemp -d) && trap 'rm -rf "$$data"' EXIT && trap : INT TERM HUP && \
		$(BIN)/corfu dev --data "$$data" $(DEV) -- $(BIN)/python -m examples.recommender $(SHOP)

kafka-example: $(INSTALLED) ## Run Kafka's Python client, its console tools and Spark, unmodified, against this log
	@data=$$(mktemp -d) && trap 'rm -rf "$$data"' EXIT && trap : INT TERM HUP && \
		PYTHON="$(CURDIR)/$(BIN)/python" $(BIN)/corfu dev --kafka --data "$$data" $(DEV) -- sh examples/kafka/run.sh

kinesis-example: $(INSTALLED) ## Run boto3 and the AWS CLI, unmodified, against this log
	@data=$$(mktemp -d) && trap 'rm -rf "$$data"' EXIT && trap : INT TERM HUP && \
		PYTHON="$(CURDIR)/$(BIN)/python" $(BIN)/corfu dev --kinesis-port 0 --data "$$data" $(DEV) -- sh examples/kinesis/run.sh

pulsar-example: $(INSTALLED) ## Run Pulsar's Python client, unmodified, against this log
	@data=$$(mktemp -d) && trap 'rm -rf "$$data"' EXIT && trap : INT TERM HUP && \
		PYTHON="$(CURDIR)/$(BIN)/python" $(BIN)/corfu dev --pulsar-port 0 --data "$$data" $(DEV) -- sh examples/pulsar/run.sh

clean: ## Remove .venv and everything else that was built
	rm -rf $(VENV) build dist corfu/fastpath/target corfu/fastpath/*.so *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
