# Build, test, benchmark and installation targets. `make` without arguments lists them.

SHELL := /bin/bash -o pipefail
.DEFAULT_GOAL := help

# Warnings are errors only on this compiler, so that the new lints of a later release do not break CI.
LINT_RUST := 1.100
DENY_WARNINGS = $(findstring rustc $(LINT_RUST).,$(shell rustc --version))
# For `make install` and `make package`.
PREFIX ?= /usr/local
UNIT_DIR ?= /etc/systemd/system
# Directory of the binaries. If the caller sets it, as an argument or in the environment, they are not rebuilt.
BUILT ?= target/release
# With --workspace, the dependencies get the same features in every test build, and are compiled once.
PROGRAMS := --bin pgctl --bin pgctl-agent --bin pgctl-wal
# For `--version`. A source archive may have been unpacked inside an unrelated repository.
SOURCE_COMMIT ?= $(shell git ls-files --error-unmatch Cargo.toml >/dev/null 2>&1 && git rev-parse --short=9 HEAD)

# These targets wait until no other runner uses the machine, and keep it until make exits. `qualify` does so itself.
ifneq ($(filter demo lint test test-% brutal oracle simulate kills jepsen% soak bench-%,$(MAKECMDGOALS)),)
export MACHINE_LOCK := $(shell scripts/machine lock $$PPID make $(MAKECMDGOALS))
$(if $(MACHINE_LOCK),,$(error could not lock the machine))
endif

.PHONY: help
help: ## List the targets
	@awk -F ':.*## ' '/^[a-z-]+:.*## / { printf "  make %-16s %s\n", $$1, $$2 }' $(MAKEFILE_LIST)

.PHONY: deps
deps: ## Install test and demo dependencies (Debian; needs root or sudo)
	@scripts/install-deps test

.PHONY: build
build: ## Build optimized pgctl, pgctl-agent and pgctl-wal binaries
	SOURCE_COMMIT='$(SOURCE_COMMIT)' cargo build --release --locked --package agent --package ctl --package wal-helper --bins

.PHONY: demo
demo: ## Show a failover and a switchover under load, and a restore; KEEP=1 leaves the cluster running
	@scripts/install-deps demo
	@# Use the unoptimized test profile: it halves the build time, and `make test` reuses the result.
	@servers=$$(scripts/test-servers) && cargo build --workspace --locked --bin demo $(PROGRAMS) && \
	  PGCTL_TEST_PG_BINDIRS=$$servers target/debug/demo $(if $(filter 1 yes true,$(KEEP)),--keep)

.PHONY: lint
lint: ## Run rustfmt, clippy, rustdoc, and the offline checks of cargo-deny
	cargo fmt --all --check
	cargo clippy --workspace --all-targets --locked $(if $(DENY_WARNINGS),-- -D warnings)
	$(if $(DENY_WARNINGS),RUSTDOCFLAGS="$$RUSTDOCFLAGS -D warnings -A rustdoc::private_intra_doc_links" )cargo doc --workspace --no-deps --document-private-items --locked
	scripts/cargo-deny --locked --log-level error check bans licenses sources

.PHONY: test
test: deps ## Run the quick tier: unit tests, and a real cluster for each guarantee
	@/usr/bin/python3 -B -m unittest discover --quiet tests/runner
	@scripts/run-tests quick

.PHONY: test-full
test-full: deps ## Run or continue all other tests, one AREA, or one SLICE=1..11; FRESH=1 repeats what has passed
	@scripts/run-tests '$(or $(AREA),full)' $(if $(SLICE),--slice '$(SLICE)') $(if $(filter 1 yes true,$(FRESH)),,--resume)

.PHONY: test-ansible
test-ansible: deps ## Lint the Ansible role, and test it under load on systemd machines (needs root); BUILT
	@$(if $(filter file,$(origin BUILT)),$(MAKE) --no-print-directory build)
	@scripts/ansible-fixtures $(BUILT)
	python3 -B tests/lab/tests/systemd/ansible/decisions.py
	cd deploy/ansible && PATH=$(CURDIR)/target/ansible/venv/bin:$$PATH PYTHONDONTWRITEBYTECODE=1 ansible-lint
	@# With CI set, the tests fail if they cannot boot machines.
	CI=1 cargo test --workspace --locked --test systemd -- --ignored --test-threads=1 --nocapture scenario::ansible_

.PHONY: test-install
test-install: deps ## Install HEAD with the manual's `cargo install --git`, and fail over on systemd machines (needs root)
	@scripts/cargo-install
	CI=1 cargo test --workspace --locked --test systemd -- --ignored --nocapture scenario::cargo_install

.PHONY: brutal
brutal: deps ## Kill processes during archiving, backup, expiration and restore; ROUNDS=50 FAILOVERS=20 SEED=1
	@servers=$$(scripts/test-servers) && cargo build --workspace --locked $(PROGRAMS) && \
	  PGCTL_TEST_PG_BINDIRS=$$servers PGCTL_TEST_ROUNDS=$(or $(ROUNDS),50) PGCTL_TEST_FAILOVERS=$(or $(FAILOVERS),20) \
	    PGCTL_TEST_SEED=$(or $(SEED),1) cargo test --workspace --locked --test cluster -- --test-threads=1 --nocapture \
	    archive_kills::archive_stays_intact archive_kills::restore_is_complete

.PHONY: oracle
oracle: deps ## Preview every restore of a generated history, and run each pair of options; SEED=1
	@servers=$$(scripts/test-servers) && cargo build --workspace --locked $(PROGRAMS) && \
	  PGCTL_TEST_PG_BINDIRS=$$servers PGCTL_TEST_SEED=$(or $(SEED),1) \
	    cargo test --workspace --locked --test cluster -- --ignored --nocapture restore_oracle::long_run

.PHONY: simulate
simulate: ## Run the fault simulator with more seeds than `make test-full`; SEEDS=100000 FIRST=0
	PGCTL_SIM_SEEDS=$(or $(SEEDS),100000) PGCTL_SIM_FIRST=$(or $(FIRST),0) PGCTL_SIM_THREADS=$$(nproc) \
	  cargo test --profile simulate --package agent-decide --locked --test simulation -- --nocapture --exact no_seed_violates_anything

.PHONY: kills
kills: ## Kill repository writers at random times, without PostgreSQL; ROUNDS=1000 SEED=1
	PGCTL_KILL_ROUNDS=$(or $(ROUNDS),1000) PGCTL_KILL_SEED=$(or $(SEED),1) cargo test --locked --package repository --package agent \
	  --test kills --test archive_standalone -- --nocapture survive_random_kills

.PHONY: jepsen
jepsen: deps ## Inject faults and check the results; TIME=600 NODES=3|5|2w SEED NEMESES WORKLOAD PROFILE MODE
	@$(if $(filter file,$(origin BUILT)),$(MAKE) --no-print-directory build)
	@servers=$$(scripts/test-servers $(if $(findstring --postgres,$(JEPSEN_ARGS)),15 17 18)) && \
	  cargo build --workspace --locked --bin jepsen && PGCTL_TEST_PG_BINDIRS=$$servers PGCTL_BIN_DIR=$(abspath $(BUILT)) \
	  target/debug/jepsen --time $(or $(TIME),600) --nodes $(or $(NODES),3) \
	    $(if $(SEED),--seed $(SEED)) --nemeses $(or $(NEMESES),all) --workloads $(or $(WORKLOAD),all) \
	    --profile $(or $(PROFILE),default) --mode $(or $(MODE),quorum) $(JEPSEN_ARGS)

.PHONY: jepsen-standing
jepsen-standing: ## Keep every single fault and random pairs of faults, in each layout and mode; TIME=120 for each run of pairs
	@for nodes in 3 2w 5; do for mode in quorum strict async; do for cases in standing standing-pairs; do \
	  $(MAKE) --no-print-directory jepsen NODES=$$nodes MODE=$$mode NEMESES=$$cases TIME=$(or $(TIME),120) \
	    WORKLOAD=set JEPSEN_ARGS="--pace 100" || exit; done; done; done

.PHONY: jepsen-bites
jepsen-bites: deps ## Disable each safety rule and check that the fault suite fails; TIME=90 SEEDS="1 2 3" ONLY=rule
	@servers=$$(scripts/test-servers) && export PGCTL_TEST_PG_BINDIRS=$$servers && \
	  cargo build --locked --package agent --package ctl --package jepsen --bins --features agent/sabotage \
	    --target-dir target/sabotage && tests/jepsen-style/bites

.PHONY: soak
soak: deps ## Check that a busy cluster's memory, descriptors, threads and disk use stay flat; MINUTES=60
	@$(if $(filter file,$(origin BUILT)),$(MAKE) --no-print-directory build)
	@servers=$$(scripts/test-servers) && PGCTL_TEST_PG_BINDIRS=$$servers PGCTL_BIN_DIR=$(abspath $(BUILT)) \
	  PGCTL_SOAK_MINUTES=$(or $(MINUTES),60) cargo test --workspace --locked --test cluster -- --ignored --nocapture soak::

.PHONY: qualify
qualify: deps ## Run or continue the release gate, or ONLY some steps; writes bench/results/qualification.json
	@/usr/bin/python3 -B tests/runner/qualify.py $(ONLY)

.PHONY: bench-failover
bench-failover: ## Compare failover, idle cost and throughput with Patroni and bare PostgreSQL; RUNS=2 ROUNDS=15; writes bench/results/failover.json
	@scripts/install-deps bench
	@$(MAKE) --no-print-directory build
	@servers=$$(scripts/test-servers) && patroni=$$(scripts/patroni-venv target/patroni) && \
	  cargo build --release --locked --package bench-cluster --bin bench-failover && \
	  PGCTL_TEST_PG_BINDIRS=$$servers target/release/bench-failover --patroni "$$patroni" \
	    --runs $(or $(RUNS),2) --rounds $(or $(ROUNDS),15) $(BENCH_ARGS)

.PHONY: bench-backup
bench-backup: deps ## Compare backup and restore with pgBackRest; GB=10 FILES=100000; writes bench/results/backup-scale.json
	@$(MAKE) --no-print-directory build
	@bench/backup-scale

.PHONY: bench-archive
bench-archive: ## Compare WAL archiving with pgBackRest; ROUNDS=5; writes bench/results/backup.json
	@scripts/install-deps bench-backup
	@$(MAKE) --no-print-directory build
	@cargo build --release --locked --package bench-backup && \
	  target/release/bench-backup --rounds $(or $(ROUNDS),5) $(BENCH_ARGS)

.PHONY: bench-age
bench-age: ## Measure the operations on repositories of one and ten years; writes bench/results/age.json
	@cargo build --release --locked --package bench-age && target/release/bench-age $(BENCH_ARGS)

.PHONY: bench-ddl
bench-ddl: ## Measure client stalls during schema changes, and compare linters; writes bench/results/ddl.json
	@scripts/install-deps bench
	@$(MAKE) --no-print-directory build
	@servers=$$(scripts/test-servers) && squawk=$$(scripts/squawk-venv target/squawk) && \
	  cargo build --release --locked --package bench-cluster --bin bench-ddl && \
	  PGCTL_TEST_PG_BINDIRS=$$servers target/release/bench-ddl --squawk "$$squawk" $(BENCH_ARGS)

.PHONY: bench-upgrade
bench-upgrade: deps ## Measure write downtime in a major upgrade; CUTOVERS=30; writes bench/results/upgrade.json
	@$(MAKE) --no-print-directory build
	@servers=$$(scripts/test-servers) && cargo build --release --locked --package bench-cluster --bin bench-upgrade && \
	  PGCTL_TEST_PG_BINDIRS=$$servers target/release/bench-upgrade --cutovers $(or $(CUTOVERS),30) $(BENCH_ARGS)

.PHONY: package
package: ## Build a .deb, an .rpm and a tarball in target/packages; REVISION=1 FORMATS="deb rpm tar" OUT
	@scripts/install-deps package
	@$(if $(filter file,$(origin BUILT)),$(MAKE) --no-print-directory build)
	@scripts/package $(BUILT) $(or $(OUT),target/packages)

.PHONY: repositories
repositories: ## Build signed apt and rpm repositories in target/repositories; SIGNING_KEY=FILE PACKAGES OUT
	@test -r '$(SIGNING_KEY)' || { echo 'Set SIGNING_KEY to a file from "gpg --export-secret-keys".' >&2; exit 64; }
	@scripts/install-deps package
	@$(if $(PACKAGES),,rm -rf target/packages && $(MAKE) --no-print-directory package OUT=target/packages)
	@scripts/package-repositories $(or $(PACKAGES),target/packages) $(or $(OUT),target/repositories)

.PHONY: image
image: ## Build the container image; PG=15 IMAGE BASE BOOTSTRAP=1 ENGINE=podman|docker
	@scripts/install-deps package
	@$(if $(filter file,$(origin BUILT)),$(MAKE) --no-print-directory build)
	@scripts/build-image $(BUILT)

.PHONY: test-image test-helm
test-image: ## Test the image and the Compose file with Podman (needs root); PG=15
test-helm: ## Test the Helm chart on a temporary Kubernetes node (needs root); PG=15 UPDATES=10
test-image test-helm:
	@scripts/install-deps containers
	@$(if $(filter file,$(origin BUILT)),$(MAKE) --no-print-directory build)
	@tests/containers/$(@:test-%=%) $(BUILT)

.PHONY: install
install: ## Install the binaries, systemd unit and sample configuration; DESTDIR PREFIX UNIT_DIR
	@$(if $(filter file,$(origin BUILT)),scripts/build-for-install $(BUILT))
	install -d -m 755 $(DESTDIR)$(PREFIX)/bin $(DESTDIR)$(UNIT_DIR) $(DESTDIR)/etc/pgctl
	install -m 755 $(BUILT)/pgctl-agent $(BUILT)/pgctl $(BUILT)/pgctl-wal $(DESTDIR)$(PREFIX)/bin/
	sed 's|/usr/local/bin/|$(PREFIX)/bin/|' deploy/systemd/pgctl-agent.service \
	  > $(DESTDIR)$(UNIT_DIR)/pgctl-agent.service
	test -e $(DESTDIR)/etc/pgctl/node.toml || install -m 640 deploy/node.toml $(DESTDIR)/etc/pgctl/node.toml
	@echo "Edit /etc/pgctl/node.toml, then run: systemctl daemon-reload && systemctl enable --now pgctl-agent"
	@echo "To upgrade a running agent, run: systemctl daemon-reload && systemctl restart pgctl-agent"

.PHONY: uninstall
uninstall: ## Remove the binaries and unit, but not the configuration; first disable and stop pgctl-agent
	rm -f $(addprefix $(DESTDIR)$(PREFIX)/bin/,pgctl-agent pgctl pgctl-wal)
	rm -f $(DESTDIR)$(UNIT_DIR)/pgctl-agent.service
