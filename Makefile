# Run `make` without a target to list the targets.

support := tests/support/scripts

# The Cargo features that are off by default, except `mongodb-cloud-auth`. It adds about 30 crates,
# so only `test-features` builds it.
optional := aws,kafka,nats,opentelemetry

.PHONY: help demo test test-gate test-all test-suite test-doc build-tests release-check test-third-party \
	test-features test-downstream soak mutants lint lint-rust lint-sources lint-clients lint-features \
	lint-release fixture docs packages bench bench-compare bench-interfaces bench-full instructions up down

help:
	@sed -n 's/^\([a-z-]*\):.* ## \(.*\)/  make \1\t\2/p' Makefile

demo: ## kill a service, stop the broker, and verify that no event is lost; falls back to SQLite
	@$(support)/demo.sh

# Makes the randomized tests of the merge gate repeatable.
test test-gate: export SEED ?= 1

test: ## run the core tests against MongoDB and RabbitMQ; `cargo test` runs the quick ones
	@$(support)/test.sh

# Several brokers share the cores, so each gets a single scheduler that is not pinned to one. The
# tests and brokers hold many connections at once.
run_tier = ulimit -Sn "$$(ulimit -Hn)"; unset TOA_OUTBOX_STORE TOA_OUTBOX_AMQP; \
	ERL_FLAGS='+S 1:1' RABBITMQ_SCHEDULER_BIND_TYPE=u $(support)/tiers.py

# The groups of install.sh that each tier needs.
gate_groups := rust python nextest clients browser promtool sql
all_groups := $(gate_groups) aws kafka nats collector nestjs frameworks
third_party_groups := $(all_groups) writers examples kafka-tools broker-clients debezium latest-clients \
	migration-tools

build-tests:
	@$(support)/install.sh $(gate_groups)
	cargo test --no-run --lib --bins --test '*'

test-gate: build-tests ## run the rest of the merge gate; see docs/internals/testing.md for what it needs
	@$(run_tier) gate

test-all: ## run each test with all features and random seeds; SUITE is a module or a nextest filterset
	@$(support)/install.sh $(all_groups)
	@$(MAKE) --no-print-directory --keep-going test-suite $(if $(SUITE),,test-doc)

# A SUITE runs with all its cases, as in `make soak`.
filterset = $(if $(findstring $(open),$(value SUITE)),$(value SUITE),test(/^$(SUITE)\b/))
suite = $(if $(SUITE),--filterset '$(filterset)')
open := (

test-suite:
	@$(run_tier) $(if $(SUITE),soak,all) --features $(optional) $(suite)

test-doc:
	cargo test --quiet --doc --features $(optional)

soak: ## run every test on every store, with optimizations and all chaos runs at full length
	@$(support)/install.sh $(all_groups)
	@export SOAK=1 CARGO_PROFILE_DEV_OPT_LEVEL=2; $(run_tier) soak --features $(optional) $(suite)

release-check: ## check the packages, third-party tools, the feature matrix and the latest dependencies
	@$(MAKE) --no-print-directory --keep-going test-third-party $(if $(SUITE),,test-features test-downstream)

# The example services run from the packages.
test-third-party:
	@$(support)/install.sh $(third_party_groups)
	@set -e; selected=$$($(support)/tiers.py --list release --features $(optional) $(suite)); \
	case $$selected in *services_run_from_the_packages*) $(MAKE) --no-print-directory packages; esac
	@$(run_tier) release --features $(optional) $(suite)

test-features: lint-features
	cargo test --quiet --features mongodb-cloud-auth --test integration cloud_identity -- --include-ignored

downstream := --manifest-path tests/downstream/Cargo.toml

# Resolves the latest dependencies, as a new user's crate does.
test-downstream:
	cargo generate-lockfile --quiet $(downstream)
	@providers=$$(cargo tree $(downstream) --invert rustls --depth 0 --format '{f}' | grep -owE 'ring|aws_lc_rs'); \
	test "$$providers" = aws_lc_rs || { echo "rustls should have only the provider aws_lc_rs: $$providers"; exit 1; }
	cargo test $(downstream) --target-dir $(or $(CARGO_TARGET_DIR),target)/downstream

fixture: ## record what a commit stores, for the upgrade tests; COMMIT defaults to HEAD
	@$(support)/install.sh rust clients sql
	@tests/upgrade/record.sh $(or $(COMMIT),HEAD)

mutants: ## mutate the code that finishes deliveries, for at most two hours; ARGS=--iterate resumes
	@$(support)/install.sh rust mutants
	@$(support)/mutants.sh $(ARGS)

lint: ## check the Rust, Python and JavaScript code, licenses, docs, workflows and deployment files
	@$(MAKE) --no-print-directory --keep-going lint-sources lint-clients lint-release lint-rust

lint-sources:
	@$(support)/install.sh rust python deny
	cargo fmt --check
	@python3 $(support)/layers.py
	.servers/deny/bin/cargo-deny --log-level error check licenses bans
	@python3 $(support)/links.py
	@if command -v docker-compose >/dev/null; then docker-compose --profile sidecar --profile kafka config -q; fi

# Nothing is linked, so this turns off the build script that compiles librdkafka for minutes.
skip_librdkafka = --config 'target.$(shell rustc --print host-tuple).rdkafka.rustc-link-lib=[]'

lint-rust:
	cargo clippy $(skip_librdkafka) --workspace --lib --bins --examples --benches --test '*' --features $(optional) -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc $(skip_librdkafka) --lib --no-deps --features $(optional)
	@python3 $(support)/rust_members.py $(or $(CARGO_TARGET_DIR),target)/doc

lint-clients:
	@$(support)/install.sh clients
	@$(support)/lint_clients.sh

only := cargo clippy $(skip_librdkafka) --package toa-outbox --no-default-features
dependencies := cargo tree --package toa-outbox --no-default-features --edges normal --prefix none

lint-features:
	$(only) --features cli,sqlite -- -D warnings
	$(only) --features mongodb,amqp,opentelemetry --all-targets -- -D warnings
	@! $(dependencies) --features mongodb,opentelemetry | grep '^tonic ' || { echo 'only the binary may depend on the OTLP transports'; exit 1; }
	$(only) --features sqlite -- -D warnings
	$(only) --features sidecar,postgres -- -D warnings
	@! $(dependencies) --features sidecar,postgres | grep '^mongodb ' || { echo 'only the mongodb feature may depend on the MongoDB driver'; exit 1; }
	$(only) --features sqlite,kafka -- -D warnings
	$(only) --features sqlite,nats,cel -- -D warnings
	$(only) --features aws,mongodb-cloud-auth -- -D warnings
	$(only) -- -D warnings
	cargo clippy --lib --bins --examples --benches --test '*' -- -D warnings

chart := examples/deploy/helm
release_tools := $(CURDIR)/.servers/release/bin

lint-release:
	@$(support)/install.sh python release
	@python3 packages/version.py >/dev/null
	$(release_tools)/actionlint -shellcheck $(release_tools)/shellcheck .github/workflows/*.yml
	$(release_tools)/shellcheck .ci/run $(addprefix $(support)/,demo.sh servers.sh test.sh) tests/upgrade/record.sh packages/*.sh packages/js/bin/toa-outbox
	@set -e; for values in $(chart)/ci/*.yaml; do \
		$(release_tools)/helm lint --quiet --strict $(chart) --values $$values; \
		$(release_tools)/helm template $(chart) --values $$values >/dev/null; \
	done

docs: ## build the documentation site: target/site/docs/index.html
	@test -d .servers/mkdocs || python3 -m pip install --quiet --disable-pip-version-check --no-warn-conflicts --root-user-action ignore --target .servers/mkdocs mkdocs
	PYTHONPATH=.servers/mkdocs python3 -m mkdocs build --quiet --strict
	@cp -r examples target/site/

packages: ## build and check the archive and the npm and PyPI packages for this platform: target/packages/
	@packages/build.sh
	@packages/check.sh

bench_servers := $(if $(filter pg-%,$(or $(BENCH),pg-drain)),sql)
# Each is both a Cargo feature and a group of install.sh.
bench_sinks := $(if $(findstring kafka,$(BENCH)),kafka) $(if $(findstring nats,$(BENCH)),nats) \
	$(if $(findstring sqs,$(BENCH)),aws)

bench: ## compare with the bare clients; BENCH=drain runs one
	@$(support)/install.sh rust $(bench_servers) $(bench_sinks)
	cargo bench $(bench_sinks:%=--features %) --bench bench

bench_output := $(or $(CARGO_TARGET_DIR),target)/bench

bench-compare: ## compare with Debezium, which needs a JDK: target/bench/comparison.md and .svg
	@$(support)/install.sh rust python debezium kafka sql
	BENCH='$(or $(BENCH),compare pg-compare pg-kafka-compare)' PAIRS=$(or $(PAIRS),5) \
		cargo bench --features kafka --bench bench
	@cp $(bench_output)/report.json $(bench_output)/comparison.json
	@python3 benches/table.py $(bench_output)/comparison.json

interface_benches := library clients commands pg-commands expiry pg-expiry stores drain pg-drain \
	file-drain webhook nats-drain sqs pg-kafka-drain

bench-interfaces: ## time the clients, sinks, stores, commands and pages: target/bench/interfaces.md
	@$(support)/install.sh rust python clients sql aws kafka nats
	BENCH='$(or $(BENCH),$(interface_benches))' CASES='plain pump filter template key commit' \
		PAIRS=$(or $(PAIRS),3) cargo bench --features aws,kafka,nats --bench bench
	@cp $(bench_output)/report.json $(bench_output)/interfaces.json
	@python3 benches/interfaces.py $(bench_output)/interfaces.json

bench-full: ## run all benchmarks at full size; installs Debezium if there is a JDK
	@$(support)/prerequisites.sh valgrind
	@$(support)/install.sh rust python clients aws debezium kafka nats $(bench_servers)
	FULL=1 cargo bench --features aws,kafka,nats --bench bench

instructions: ## count the relay's instructions and allocations per event with Valgrind
	@$(support)/prerequisites.sh valgrind
	@$(support)/install.sh rust kafka sql
	BENCH='$(or $(BENCH),instructions pg-kafka-instructions)' cargo bench --features kafka --bench bench

up: ## start MongoDB and RabbitMQ for local development
	@$(support)/servers.sh up

down: ## stop the servers started by `make up` and delete their data
	@$(support)/servers.sh down
