# Bare `make` tells what there is.

support := tests/support

.PHONY: help demo test test-extended test-all soak lint docs packages bench bench-full micro instructions up down

help:
	@sed -n 's/^\([a-z-]*\):.* ## \(.*\)/  make \1\t\2/p' Makefile

demo: ## kill a service, stop the broker, and verify that no event is lost
	@set -e; \
	if docker info >/dev/null 2>&1; then \
		$(support)/prerequisites.sh rust; servers=$$($(support)/up.sh); eval "$$servers"; \
	else \
		$(support)/install.sh rust; unset TOA_OUTBOX_MONGODB TOA_OUTBOX_AMQP; \
	fi; \
	echo 'Building the demo. The first build takes a few minutes.'; \
	cargo run --quiet --profile demo --package teapots

test: ## run the core tests against private MongoDB and RabbitMQ servers
	@$(support)/install.sh rust
	@$(support)/test.sh core

test-extended: ## run the tests that `make test` leaves out; needs Python, Node and Chromium
	@$(support)/install.sh rust clients browser
	@$(support)/test.sh extended

test-all: ## run `test` and `test-extended`
	@$(support)/install.sh rust clients browser
	@$(support)/test.sh core
	@$(support)/test.sh extended

soak: ## run all tests in release mode, with the long fault-injection runs
	@$(support)/install.sh rust clients browser
	SOAK=1 cargo test --release --features opentelemetry -- --nocapture

# What is not `store`, where a row is spelled, nor the settler, which alone changes what a row owes.
others := find src -name '*.rs' ! -path 'src/store*' ! -path 'src/relay/completer*'

lint: ## format, clippy, documentation and its links, compose file, and who may change what a row owes
	@$(support)/install.sh rust python deny
	cargo fmt --check
	@python3 $(support)/layers.py
	.servers/deny/bin/cargo-deny --log-level error check licenses bans
	@! $(others) | xargs grep -nE '"(owed|dead)(\.[a-z]+)?" *:' || { echo 'only src/store spells what a row owes'; exit 1; }
	@! $(others) | xargs grep -nE '\bstate::' || { echo 'only the settler changes what a row owes'; exit 1; }
	cargo clippy --workspace --all-targets --features micro,opentelemetry -- -D warnings
	cargo clippy --no-default-features --features amqp,opentelemetry --all-targets -- -D warnings
	cargo clippy --no-default-features -- -D warnings
	RUSTDOCFLAGS="-D warnings" cargo doc --no-deps
	@python3 $(support)/links.py
	@if command -v docker-compose >/dev/null; then docker-compose config -q; fi

docs: ## the documentation as a site with a search: target/site/docs/start.html
	@test -d .servers/mkdocs || python3 -m pip install --quiet --disable-pip-version-check --no-warn-conflicts --root-user-action ignore --target .servers/mkdocs mkdocs
	PYTHONPATH=.servers/mkdocs python3 -m mkdocs build --quiet --strict
	@cp -r examples target/site/

packages: ## the packages for npm and PyPI with the program in them, for Linux on x86-64: target/packages/
	@packages/build.sh

bench: ## how fast it is beside the raw servers, in under ten minutes; BENCH=drain for one figure
	@$(support)/install.sh rust
	cargo bench --bench bench

bench-full: ## the same with all figures, at their full sizes, and Debezium beside it where there is Java
	@$(support)/install.sh rust debezium
	FULL=1 cargo bench --bench bench

micro: ## the steps of a row within the process, by the clock
	cargo bench --features micro --bench micro

instructions: ## the same by the instruction, under valgrind; busy machines may be compared
	@$(support)/prerequisites.sh rust valgrind
	INSTRUCTIONS=1 cargo bench --features micro --bench micro

up: ## start a MongoDB and a RabbitMQ to play with
	@$(support)/up.sh

down: ## end them and forget their data
	@$(support)/down.sh
