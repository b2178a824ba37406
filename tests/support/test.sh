#!/usr/bin/env bash
# Runs tests, then prints each step's duration and repeats the failures.
#
# Usage: test.sh build   only compiles the tests
#        test.sh core    what `make test` runs
#        test.sh gate    what `.ci/run` adds to that
#        test.sh all     every suite
#        test.sh SUITE...
#
# FEATURES lists Cargo features to add, separated by commas.
set -uo pipefail
cd "$(dirname "${BASH_SOURCE[0]}")/../.." || exit

# The modules of tests/integration.
modules=(library sinks commands diagnostics manifest sidecar console clients debezium leases key_order sharding storm lifecycle)
suites=(unit sql scenarios "${modules[@]}" features downstream)

# The integration tests of `core`. They must not need Node, Python or a browser.
core=(
    _conform commands::init:: commands::inspect:: sidecar::file:: sidecar::delivery::
    sidecar::discovery:: sidecar::toa:: failing_polls first_collection_is_streamed
)

# The tests of the gate that need Kafka or NATS.
brokers=(
    sinks::{kafka,nats}::{conformance,isolation}:: sinks::nats::logins:: keys_land_on_the_partitions
    every_way_to_connect
)

# Integration tests that saturate two cores, or are disturbed by others that do. Each runs alone.
serial=(
    charts_match_receiver hundred_collections random_churn_keeps paused_instance_loses
    primary_failover_evicts group_scales_past rolling_restart_has_no
)

# Makes the randomized tests of `core` and `gate` repeatable.
fixed_seed=1

# Most tests spend part of their time waiting for servers.
export RUST_TEST_THREADS=${RUST_TEST_THREADS:-4}
# Several brokers share the cores, so give each a single scheduler that is not pinned to one.
export ERL_FLAGS='+S 1:1' RABBITMQ_SCHEDULER_BIND_TYPE=u
unset STORE BROKER

# The test processes and brokers hold many connections at once.
ulimit -Sn hard

log=$(mktemp)
trap 'rm -f "$log"' EXIT
summary=() status=0

# Usage: step NAME COMMAND...
step() {
    local name=$1 start=$SECONDS result=ok
    shift
    "$@" 2>&1 | tee -a "$log" || result=FAILED status=1
    summary+=("$(printf '%-26s %4d s  %s' "$name" $((SECONDS - start)) "$result")")
}

# Usage: run NAME CARGO_TEST_ARGUMENT...
run() {
    step "$1" cargo test --no-fail-fast --features "${FEATURES:-}" "${@:2}"
}

# Usage: integration NAME HARNESS_ARGUMENT...
integration() {
    run "$1" --test integration -- --skip=child_process "${@:2}"
}

# Usage: scenarios STORE
scenarios() {
    STORE=$1 BROKER=rabbitmq run "scenarios ($1)" --test scenarios
}

# Resolves the latest dependencies, as a new user's crate does.
resolve_downstream() {
    local manifest=tests/downstream/Cargo.toml providers
    cargo generate-lockfile --quiet --manifest-path "$manifest" || return
    providers=$(cargo tree --manifest-path "$manifest" --invert rustls --depth 0 --format '{f}' |
        grep -owE 'ring|aws_lc_rs')
    echo "rustls providers: $providers"
    [[ $providers == aws_lc_rs ]]
}

run_build() {
    run build --no-run --lib --test={cli,sql,scenarios,integration}
}

run_core() {
    run_build
    [[ $status == 0 ]] || return
    run 'no servers'
    run 'unit (mongodb)' --lib -- --ignored --skip=::{postgres,pgbouncer,mysql,mariadb}
    scenarios mongodb
    integration integration "${core[@]}"
    SEED=$fixed_seed integration 'storm, lifecycle' --test-threads=1 --exact \
        storm::identical_instances_lose_nothing lifecycle::short_schedule
}

run_gate() {
    run 'unit, sql (sql servers)' --lib --test sql -- --ignored \
        ::{postgres,pgbouncer,mysql,mariadb} --skip={plans,stalls}::
    integration 'shared servers' "${core[@]/#/--skip=}" \
        --skip={diagnostics,console,debezium,leases,key_order,sharding,storm,lifecycle,clients}::
    integration 'kafka, nats' --ignored "${brokers[@]}"
    integration manifest --ignored manifest:: --skip=::{mysql,mariadb}
    integration 'clients, browser' clients:: console::demo:: console::dead_letters::dead_letter_is_inspected
    SEED=$fixed_seed integration 'storm, key order' --test-threads=1 --include-ignored --exact \
        storm::sql_instances_lose_nothing::pgbouncer \
        key_order::chaos::kills_keep_order_without_late_repeats
    step 'downstream (resolve)' resolve_downstream
}

run_suite() {
    case $1 in
    unit)
        run unit --lib --test cli -- --include-ignored
        run doc --doc --package toa-outbox
        ;;
    sql) run sql --test sql -- --include-ignored ;;
    scenarios)
        run 'scenarios (no servers)' --test scenarios
        for store in mongodb sqlite postgres mysql mariadb; do scenarios "$store"; done
        ;;
    features)
        step 'feature matrix' make --no-print-directory lint-features
        FEATURES=opentelemetry run traces --test traces
        FEATURES='' run 'cli (default features)' --test cli
        ;;
    downstream)
        step 'downstream (resolve)' resolve_downstream
        step 'downstream (run)' cargo run --manifest-path tests/downstream/Cargo.toml \
            --target-dir "${CARGO_TARGET_DIR:-target}/downstream"
        ;;
    *)
        local tests together alone pattern threads=$RUST_TEST_THREADS
        tests=$(cargo test --features "${FEATURES:-}" --test integration -- --list | sed -n "s/^\($1::.*\): test$/\1/p" |
            grep -v child_process) || { status=1; return; }
        pattern=$(IFS='|' && echo "${serial[*]}")
        mapfile -t together < <(grep -vE "$pattern" <<<"$tests")
        mapfile -t alone < <(grep -E "$pattern" <<<"$tests")
        case $1 in
        # The example services run from the packages.
        clients) step packages make --no-print-directory packages ;;
        # These tests start many processes each.
        storm) threads=1 ;;
        key_order | leases | lifecycle) threads=3 ;;
        esac
        run "$1" --test integration -- --include-ignored --test-threads="$threads" --exact "${together[@]}"
        [[ ${#alone[@]} == 0 ]] ||
            run "$1 (serial)" --test integration -- --include-ignored --test-threads=1 --exact "${alone[@]}"
        ;;
    esac
}

case $* in
build) run_build ;;
core) run_core ;;
gate) run_gate ;;
*)
    [[ $* != all ]] || set -- "${suites[@]}"
    for suite in "${@:-}"; do
        [[ " ${suites[*]} " == *" $suite "* ]] && continue
        echo "test.sh: expected build, core, gate, all, or some of: ${suites[*]}" >&2
        exit 2
    done
    for suite in "$@"; do run_suite "$suite"; done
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
