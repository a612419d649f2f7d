# Esker's commands. `make help` lists them, and CONTRIBUTING.md says when to run which.

CARGO ?= cargo
export CARGO

# Arguments of the program that a target runs: make playground ARGS='--stores 5 --data-dir data'
ARGS ?=

# Where `make install` puts the binary. Packagers set DESTDIR as well.
PREFIX ?= /usr/local
DESTDIR ?=

TARGET_DIR = $(shell scripts/cargo-target-dir.sh)

# Workspaces of their own: see their Cargo.toml.
SQL = --manifest-path examples/sql/Cargo.toml
SURREAL = --manifest-path tests/external/apps/surreal/Cargo.toml

# Cargo compiles a dependency once for each set of its features, and the tests' own dependencies add
# features. A command that includes the examples gets those features too, and so shares its
# dependencies with the tests.
LIBRARIES = --workspace --lib --examples

# `cargo check` with this wrapper is `cargo clippy`. `cargo doc` with it reuses the crates that
# clippy has checked, and the C++ that their build scripts have compiled.
LINT = RUSTC_WORKSPACE_WRAPPER=clippy-driver CARGO_BUILD_WARNINGS=deny $(CARGO)

MUTANTS = esker-simulator/mutants,esker-raft-simulator/mutants

.DEFAULT_GOAL := help
.PHONY: help prerequisites build build-measure build-release playground install package package-pgo check fmt \
    test test-long test-clients test-etcd test-apps test-backup test-monitoring test-console \
    test-sql test-connections test-mutants sim-raft sim-cluster sim-placement bench bench-micro bench-layer

help: ## shows this list
	@sed -n 's/^\([a-z-]*\):.*## \(.*\)/make \1\t\2/p' Makefile | expand -t 24

prerequisites:
	@scripts/prerequisites.sh
	@scripts/rocksdb.sh

playground: prerequisites ## builds the dev binary and starts a cluster on this machine; ARGS=--help
	$(CARGO) build
	@exec "$(TARGET_DIR)/debug/esker" playground $(ARGS)

build: prerequisites ## builds the dev binary and the simulators
	$(CARGO) build $(LIBRARIES) --bins

build-measure: prerequisites ## builds an optimised binary that is quick to rebuild, in target/measure
	$(CARGO) build --profile measure --workspace --bins

build-release: prerequisites ## builds the binary that is installed
	$(CARGO) build --release

install: ## builds the release binary and installs it; PREFIX=/usr/local
	install -d "$(DESTDIR)$(PREFIX)/bin"
	@test -w "$(DESTDIR)$(PREFIX)/bin" || { echo "$(DESTDIR)$(PREFIX)/bin cannot be written to: set PREFIX"; exit 1; }
	@$(MAKE) --no-print-directory build-release
	install -s -m 755 "$(TARGET_DIR)/release/esker" "$(DESTDIR)$(PREFIX)/bin/esker"

package: build-release ## builds a tarball, a Debian package and a Python wheel in dist/
	packaging/build.sh "$(TARGET_DIR)/release/esker" dist

package-pgo: prerequisites ## builds the same packages with profile-guided optimisation
	scripts/build-pgo.sh "$(TARGET_DIR)/pgo"
	packaging/build.sh "$(TARGET_DIR)/pgo/esker" dist

check: prerequisites ## checks formatting, lints and the API documentation
	@scripts/prerequisites.sh lint
	$(CARGO) fmt --all --check
	$(CARGO) fmt $(SQL) --check
	$(CARGO) fmt $(SURREAL) --check
	scripts/lint.sh
	$(LINT) check --workspace --all-targets --all-features --keep-going
	RUSTDOCFLAGS='-D warnings' $(LINT) doc $(LIBRARIES) --all-features --no-deps --keep-going
	$(LINT) check $(LIBRARIES) --no-default-features

fmt: ## formats the code
	@scripts/prerequisites.sh lint
	$(CARGO) fmt --all
	$(CARGO) fmt $(SQL)
	$(CARGO) fmt $(SURREAL)

test: prerequisites ## builds everything and runs the tests; ARGS=NAME for some
	scripts/test.sh $(ARGS)

test-long: prerequisites ## runs the long tests: upgrades, large data, 2,000 seeds, planted bugs
	scripts/test.sh --long
	@$(MAKE) --no-print-directory test-mutants

# The suites of outside programs. ARGS goes to pytest, as in ARGS='--short -k java'.
test-clients: build ## runs TiKV's Go, Java and Python clients, go-ycsb, curl and OpenSSL
	tests/external/run clients $(ARGS)

test-etcd: build ## tests etcd's API with etcdctl, Go's client, a real etcd and Kubernetes
	tests/external/run etcd $(ARGS)

test-apps: build ## runs JuiceFS and SurrealDB on a cluster; ARGS='-k juicefs' for one
	tests/external/run apps $(ARGS)

test-backup: build ## tests backups against SeaweedFS, with kills and JuiceFS
	tests/external/run backup $(ARGS)

test-monitoring: build ## checks the metrics, alerts and board with Prometheus; needs to mount a tmpfs
	tests/external/run monitoring $(ARGS)

test-console: build ## drives the console in headless Chromium; ARGS=--screenshots=/DIR
	tests/external/run console $(ARGS)

test-sql: prerequisites ## lints and tests the SQL database of examples/sql
	$(LINT) test $(SQL) --locked

test-connections: prerequisites ## holds 21,000 idle connections on one node under load
	ESKER_TEST_SCALE=$$(( ($${NEIGHBOURS:-20000} + 2999) / 3000 )) \
	    $(CARGO) test --workspace --test system connection_limits::thousands -- --nocapture

test-mutants: prerequisites ## plants each deliberate bug in turn, and demands that a seed finds it
	$(CARGO) test --workspace --features $(MUTANTS) --test mutants --no-fail-fast -- --nocapture

sim-raft: ## simulates Raft groups under faults; ARGS='--seeds 50000'
	$(CARGO) run --release -p esker-raft-simulator -- $(if $(ARGS),$(ARGS),--seeds 10000)

sim-cluster: build-measure ## simulates whole clusters under faults; ARGS='--seeds 2000'
	"$(TARGET_DIR)/measure/esker-simulator" $(if $(ARGS),$(ARGS),--seeds 500)

sim-placement: ## simulates placement of large clusters; ARGS='loss --stores 1000 --regions 1000000'
	$(CARGO) run --release -p esker-placement-simulator -- $(ARGS)

bench: prerequisites ## measures the manual's figures, which takes hours; PARTS=tls for one part
	scripts/bench.sh $(ARGS)

bench-micro: prerequisites ## measures one store, timestamps and transactions
	$(CARGO) bench --bench store --bench timestamps --bench txn

bench-layer: prerequisites ## measures serializability, counters, functions, queues and range deletions
	$(CARGO) bench --profile measure --workspace --bench layer -- $(ARGS)
