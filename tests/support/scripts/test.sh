#!/usr/bin/env bash
# `make test`: runs the tests with the tag `core`, on the servers in TOA_OUTBOX_STORE and
# TOA_OUTBOX_AMQP, or else on temporary ones. If it can get neither, it runs the quick tests.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cd "$here/../../.."

"$here/prerequisites.sh" rust

# All but `chaos`. `--tests` would leave out `integration` too, even beside `--test integration`.
targets=(--lib --bins --test e2e --test integration --test programs --test surface --test upgrade)

if [[ ${TOA_OUTBOX_STORE-} == mongodb* && -n ${TOA_OUTBOX_AMQP-} ]]; then
    [[ -n ${SERVERS_DIR-} ]] || echo 'Using the servers in TOA_OUTBOX_STORE and TOA_OUTBOX_AMQP.'

    # Under their usual names, the URLs would also configure the code under test.
    export TEST_MONGODB=$TOA_OUTBOX_STORE TEST_AMQP=$TOA_OUTBOX_AMQP
    unset TOA_OUTBOX_STORE TOA_OUTBOX_AMQP

    # The tests share one process, and hold many connections at once.
    ulimit -Sn 8192 2>/dev/null || ulimit -Sn hard
    exec cargo test "${targets[@]}" --no-fail-fast -- --ignored ::core::
fi

if [[ -n ${TOA_OUTBOX_STORE-}${TOA_OUTBOX_AMQP-} ]]; then
    echo 'To use existing servers, set TOA_OUTBOX_STORE to MongoDB and TOA_OUTBOX_AMQP to RabbitMQ. Otherwise unset both.' >&2
    exit 2
fi

if "$here/install.sh"; then
    cargo test "${targets[@]}" --no-run
    exec "$here/servers.sh" with "$here/test.sh"
fi

echo 'MongoDB and RabbitMQ could not be installed. Running the quick tests instead.' >&2
cargo test
cat >&2 <<'END'

The quick tests passed. SKIPPED: the tests on MongoDB and RabbitMQ.

To run them, set TOA_OUTBOX_STORE and TOA_OUTBOX_AMQP to existing servers. With Docker:

    eval "$(make up)"

On Linux, micromamba, mamba or conda can download the servers instead.
END
