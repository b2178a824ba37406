#!/usr/bin/env bash
# Runs cargo-mutants with .cargo/mutants.toml for at most two hours. Usage: mutants.sh [ARGUMENT...]
set -euo pipefail
cd -P "$(dirname "${BASH_SOURCE[0]}")/../../.."

# All test runs share one MongoDB, which lasts as long as this script.
export TEST_RUN_OWNER=$$

test_unmutated() {
    cargo test --quiet --package toa-outbox-relay --lib -- --ignored completer::tests::
}

# Starts the server. cargo-mutants works on a copy of the sources, which has no .servers.
test_unmutated

# The copy must not leave mutated binaries in the target directory of the checkout.
status=0
CARGO_TARGET_DIR=target timeout --foreground --signal INT 2h \
    .servers/mutants/bin/cargo-mutants mutants --shuffle "$@" || status=$?

if ! test_unmutated; then
    echo 'The tests now fail without a mutant, so the results are invalid. Run again without --iterate.' >&2
    exit 1
fi
exit "$status"
