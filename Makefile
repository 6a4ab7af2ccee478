# Every target does its own set-up: Python >= 3.14 and make are all it takes.
#
#   make demo                     train on the digits over 8 virtual devices
#   make test                     the fast tests, and a whole run on each engine
#   make test-gate                what every merge runs besides; TESTS=... selects
#   make test-all                 all tests; in parts with SHARE=1/4, SHARE=2/4, ...
#   make test-gpu                 kernels and drawn schemes on one NVIDIA GPU
#   make sweep SEED=5000 COUNT=9  many seeds for each test of drawn cases
#   make coverage                 the share of each package's lines that a merge tests
#   make tiers TESTS=...          measure anew which tests are fast, or in the gate
#   make docs                     build the manual as a site, in build/docs/site
#   make test PYTHON=python3.15   the same on another interpreter
#   make test UV=                 install with pip, even if uv is there

# The slow tests need the version in .python-version, since Ray has no build for a later one.
PINNED_PYTHON := python$(shell cat .python-version)
DEFAULT_PYTHON := $(shell $(PINNED_PYTHON) -c '' 2>/dev/null && echo $(PINNED_PYTHON) || echo python3)
PYTHON ?= $(DEFAULT_PYTHON)
WORKERS ?= 2
UV ?= $(shell command -v uv)
SEED ?= 0
NUM_CONCERNED ?= 12

SHELL := /bin/bash
VERSION := $(shell $(PYTHON) -c 'import platform as p; print(p.python_version())' 2>/dev/null)
VENV := $(if $(filter $(DEFAULT_PYTHON),$(PYTHON)),.venv,.venv-$(notdir $(PYTHON)))
BIN := $(VENV)/bin
STAMP := $(VENV)/.installed-$(VERSION)
PLATFORM := $(shell uname -s)-$(shell uname -m)
RUN = runs/demo-$(shell date +%Y%m%d-%H%M%S)
# Most installed modules are never imported, so bytecode is left to their first import.
PIP_INSTALL := $(BIN)/python -m pip --disable-pip-version-check install --quiet --no-compile
INSTALL := $(if $(UV),"$(UV)" pip install --quiet --python $(BIN)/python,$(PIP_INSTALL))
ADD_COMPILER := $(INSTALL) --no-deps -c .ci/compilers.lock --target
WITH_EXTRAS = PYTHONPATH="$(CURDIR)/$(VENV)/torch:$(CURDIR)/$(VENV)/ray$(MORE_EXTRAS)"
MEASURE = CHECKOUT="$(CURDIR)" COVERAGE_PROCESS_START="$(CURDIR)/.ci/coverage.ini" \
  COVERAGE_FILE="$(CURDIR)/.cache/coverage/$(1)"
PYTEST := $(BIN)/python -m pytest -n $(WORKERS) --dist worksteal
# Slow tests often wait for other processes or for a thin link, so they get one more worker.
SLOW_PYTEST := $(BIN)/python -m pytest -n $$(($(WORKERS) + 1)) --dist worksteal -rfEs

TESTING := test test-gate test-gpu sweep test-all
.PHONY: $(TESTING) coverage tiers
.PHONY: demo environment extras compilers check docs bench frontier format clean

demo: $(STAMP)
	$(BIN)/diamondc run examples/digits.diamond --out $(RUN)

environment: $(STAMP)

# What was compiled is kept for the next time.
$(TESTING): export JAX_COMPILATION_CACHE_DIR ?= $(CURDIR)/.cache/compiled
test: $(STAMP)
	$(PYTEST) -m fast

test-gate: extras
	$(WITH_EXTRAS) $(SLOW_PYTEST) -m gate --concerned $(NUM_CONCERNED) \
	  $(if $(BASE),--base $(BASE)) $(TESTS)

# The workers share the GPU, and XLA compiles as it does for users. XLA's own cache is
# off, since it fails under several writers. Without a GPU, the tests would pass on the CPU.
test-gpu: $(VENV)/cuda
	@PYTHONPATH="$(CURDIR)/$<" XLA_PYTHON_CLIENT_PREALLOCATE=false $(BIN)/python -c \
	  'import jax, sys; sys.exit(jax.default_backend() != "gpu" and "JAX finds no GPU" or 0)'
	PYTHONPATH="$(CURDIR)/$<" JAX_PLATFORMS=cuda,cpu XLA_PYTHON_CLIENT_PREALLOCATE=false \
	  XLA_FLAGS=--xla_force_host_platform_device_count=8 \
	  JAX_PERSISTENT_CACHE_ENABLE_XLA_CACHES=none \
	  $(BIN)/python -m pytest -n auto --maxprocesses 8 --dist worksteal tests/gpu

sweep: $(STAMP)
	$(PYTEST) -m "sweep or hypothesis" --seed $(SEED) $(if $(COUNT),--count $(COUNT)) $(TESTS)

test-all: MORE_EXTRAS = :$(CURDIR)/$(VENV)/loaders:$(CURDIR)/$(VENV)/timm
test-all: extras $(VENV)/loaders $(VENV)/timm
	$(WITH_EXTRAS) $(PYTEST) --seed $(SEED) $(if $(SHARE),--share $(SHARE))

# Under TESTS, a tier may have no case, for which pytest's status is 5.
coverage: extras
	rm -rf .cache/coverage && mkdir -p .cache/coverage
	$(call MEASURE,fast) $(PYTEST) -m fast $(TESTS) || [[ $$? == 5 ]]
	$(call MEASURE,gate) $(WITH_EXTRAS) $(PYTEST) -m gate $(TESTS) || [[ $$? == 5 ]]
	$(BIN)/python -m tests.helpers.line_coverage

# A gap in the gate must not stop this target, since it is there to close it. A case may be
# cheap only because a costly one has compiled for it, which the second run finds out.
tiers: extras
	rm -rf .cache/measured
	cp .ci/branches.pth $(VENV)/lib/python*/site-packages
	$(WITH_EXTRAS) $(SLOW_PYTEST) --measure -m "gate or not slow" \
	  --deselect tests/test_gate.py $(TESTS)
	$(BIN)/python -m tests.helpers.choose_tiers
	$(PYTEST) --measure -m fast $(TESTS) || [[ $$? == 5 ]]
	$(BIN)/python -m tests.helpers.choose_tiers

# Only slow tests need these.
extras: $(VENV)/torch $(VENV)/jupyter $(VENV)/ray compilers

# PyTorch stays off the environment's path, so `make test` shows that nothing else needs
# it. Of TRL, the tests read only the chat templates. pip installs these even where uv is,
# since its configuration may name a build of PyTorch without CUDA.
$(VENV)/torch: .ci/torch.lock $(STAMP)
	@echo "installing PyTorch and transformers into $@"
	@rm -rf $@ $@.partial
	@$(PIP_INSTALL) -c requirements.lock -c .ci/torch.lock \
	  --target $@.partial torch transformers peft bitsandbytes
	@$(PIP_INSTALL) -c .ci/torch.lock --target $@.partial --no-deps trl
	@mv $@.partial $@

# These stay off that path too. Flax would import IPython in every process, only slow tests
# need Ray, only `make test-all` needs timm and the libraries of loaders, only
# `make docs` needs the generator of the site, and only `make test-gpu` needs CUDA.
$(addprefix $(VENV)/,jupyter ray loaders timm docs cuda): $(VENV)/%: .ci/%.lock $(STAMP)
	@echo "installing $< into $@"
	@rm -rf $@ $@.partial
	@$(INSTALL) --no-deps -r $< --target $@.partial
	@mv $@.partial $@

# XLA's compilers for GPUs and TPUs, 1.3 GB. They stay off the environment's path, and
# only the tests that need them load them. Elsewhere, those tests skip.
compilers: $(STAMP) $(if $(filter Linux-x86_64,$(PLATFORM)),$(VENV)/compilers/libtpu)

$(VENV)/compilers: .ci/compilers.lock $(STAMP)
	@echo "installing XLA's compilers into $@"
	@rm -rf $@ $@.partial
	@$(ADD_COMPILER) $@.partial jax-cuda13-pjrt jax-cuda13-plugin nvidia-cuda-nvcc nvidia-nvvm
	@mv $@.partial $@

# Some mirrors of the package index lack it. It is tried again the next time.
$(VENV)/compilers/libtpu: | $(VENV)/compilers
	@$(ADD_COMPILER) $| libtpu 2> /dev/null || \
	  echo "warning: libtpu cannot be installed, so the tests for TPUs will skip" >&2

check: $(STAMP)
	$(BIN)/ruff format --check
	$(BIN)/ruff check
	$(BIN)/mypy

docs: $(VENV)/docs
	PYTHONPATH="$(CURDIR)/$<" $(BIN)/python -m docs.generate.site build/docs
	PYTHONPATH="$(CURDIR)/$<" $(BIN)/python -m zensical build --clean --strict \
	  -f build/docs/mkdocs.yml
	@echo "to read it with search: $(PYTHON) -m http.server -b 127.0.0.1 -d build/docs/site"

bench: $(STAMP)
	$(BIN)/python -m benchmarks

# Needs root and several quiet hours: see docs/explanation/measurements.md.
frontier: $(STAMP)
	$(PIP_INSTALL) --no-build-isolation -e '.[frontier]'
	$(BIN)/python -m benchmarks.thin_links.frontier tune
	$(BIN)/python -m benchmarks.thin_links.frontier plan
	$(BIN)/python -m benchmarks.thin_links.frontier paces
	$(BIN)/python -m benchmarks.thin_links.frontier repeat
	$(BIN)/python -m benchmarks.thin_links.frontier clock
	$(BIN)/python -m benchmarks.thin_links.frontier slowdown
	$(BIN)/python -m benchmarks.thin_links.frontier report

format: $(STAMP)
	$(BIN)/ruff format
	$(BIN)/ruff check --fix

# The environment is made anew when the interpreter, the lock or pyproject.toml changes.
$(STAMP): requirements.lock pyproject.toml
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 14))' 2>/dev/null || { \
	  echo "Diamond needs Python 3.14 or newer: $(PYTHON) is $(or $(VERSION),not there)." >&2; \
	  echo "Name another one: make $(or $(MAKECMDGOALS),demo) PYTHON=..." >&2; \
	  exit 2; }
	@echo "installing into $(VENV) for Python $(VERSION)"
	@$(PYTHON) -m venv --clear $(VENV)
	@$(INSTALL) --no-deps -r requirements.lock $(if $(UV),|| { \
	  echo "uv ignores the configuration of pip. To use pip: make $(MAKECMDGOALS) UV=" >&2; \
	  exit 2; })
	@$(INSTALL) --no-deps --no-build-isolation -e .
	@touch $@

# Runs are results, so they stay.
clean:
	rm -rf .venv .venv-* .cache .mypy_cache .ruff_cache .pytest_cache .hypothesis
	rm -rf build dist diamondc.egg-info
	find . -path ./runs -prune -o -name __pycache__ -prune -exec rm -rf {} +
