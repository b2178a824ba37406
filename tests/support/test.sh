#!/usr/bin/env bash
# Runs one tier of the tests, then prints each suite's duration and repeats the failures.
#
# Usage: test.sh core|extended
#        test.sh store postgres|mysql|mariadb|sqlite
#
# `extended` is everything that `core` does not select, so a new test or suite always runs in one
# of the two. `store` runs the tests of both tiers for one SQL store.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit

# The integration suites of the core tier, with their test name filters. No filter selects the
# whole suite. These tests must not need Node, Python or a browser.
declare -A core=(
    [features]=''
    [http]='_conform'
    [inputs]='settings::'
    [lifecycle]='short_seed'
    [operate]='help:: init:: inspect::'
    [sidecar]='file:: delivery:: discovery:: toa:: failing_polls'
    [storm]='identical_instances'
)

# Tests of the extended tier that saturate two cores, by suite. Each runs alone.
declare -A serial=(
    [console]='charts_match_receiver'
    [sidecar]='hundred_collections'
)

# The suites with tests named `sql_*`, which run once per SQL store.
checkers=(storm lifecycle keyed)

# Selects the store under test. This script sets it for each run.
unset STORE

# Most tests spend part of their time waiting for servers.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-4}
# Several brokers share the cores, so give each a single scheduler that is not pinned to one.
export ERL_FLAGS='+S 1:1' RABBITMQ_SCHEDULER_BIND_TYPE=u

# The test processes and brokers hold many connections at once.
ulimit -Sn hard

log=$(mktemp)
trap 'rm -f "$log"' EXIT
summary=() status=0

# Usage: run NAME CARGO_ARGUMENT...
run() {
    local name=$1${STORE:+ ($STORE)} start=$SECONDS result=ok
    shift
    cargo test --no-fail-fast --features opentelemetry "$@" 2>&1 | tee -a "$log" ||
        result=FAILED status=1
    summary+=("$(printf '%-22s %4d s  %s' "$name" $((SECONDS - start)) "$result")")
}

# Builds all targets in one invocation, so that they compile in parallel.
build() {
    run build --no-run "$@"
    [[ $status == 0 ]] || exit "$status"
}

# Usage: run_store_suites STORE
run_store_suites() {
    local -x STORE=$1
    run conformance --lib conformance
    run sql --test sql
    run features --test features
}

# Usage: run_store_checkers STORE
run_store_checkers() {
    local -x STORE=$1
    for suite in "${checkers[@]}"; do
        run "$suite" --test "$suite" -- sql_
    done
}

case $* in
core)
    suites=("${!core[@]}")
    build --lib --test=sql "${suites[@]/#/--test=}"
    run unit --lib
    for suite in "${suites[@]}"; do
        read -ra filters <<<"${core[$suite]}"
        run "$suite" --test "$suite" -- "${filters[@]}"
    done
    run_store_suites sqlite
    ;;
extended)
    build
    run bin --bins
    run doc --doc --package toa-outbox
    run_store_checkers sqlite
    for store in postgres mysql mariadb; do
        run_store_suites "$store"
        run_store_checkers "$store"
    done
    for path in tests/*.rs tests/*/main.rs; do
        suite=$(basename "${path%/main.rs}" .rs)
        [[ $suite != sql ]] || continue
        read -ra filters <<<"${core[$suite]-}"
        [[ " ${checkers[*]} " != *" $suite "* ]] || filters+=(sql_)
        read -ra alone <<<"${serial[$suite]-}"
        if [[ ! -v core[$suite] || ${#filters[@]} != 0 ]]; then
            run "$suite" --test "$suite" -- "${filters[@]/#/--skip=}" "${alone[@]/#/--skip=}"
        fi
        if [[ ${#alone[@]} != 0 ]]; then
            run "$suite (serial)" --test "$suite" -- --test-threads=1 "${alone[@]}"
        fi
    done
    ;;
'store postgres' | 'store mysql' | 'store mariadb' | 'store sqlite')
    build --lib --test=sql --test=features "${checkers[@]/#/--test=}"
    run_store_suites "$2"
    run_store_checkers "$2"
    ;;
*)
    echo 'usage: test.sh core|extended, or test.sh store postgres|mysql|mariadb|sqlite' >&2
    exit 2
    ;;
esac

if [[ $status != 0 ]]; then
    echo $'\nFailures:'
    # Cucumber marks the failed step; libtest lists failures at the end of each suite.
    grep -E -A 8 '^ *✘' "$log" | cut -c -400
    sed -n '/^failures:$/,/^test result: /p' "$log" | grep -E -A 8 '^---- |panicked' | cut -c -400
fi
printf '%s\n' '' "${summary[@]}"
exit "$status"
