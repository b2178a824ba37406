#!/usr/bin/env bash
# `make demo`: runs examples/teapots on servers from Docker or conda, or else the SQLite demo.
set -euo pipefail
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
cd "$here/../../.."

"$here/prerequisites.sh" rust

# The profile makes this share the build of `cargo test`.
example=(--profile test --example teapots)
demo=(cargo run --quiet "${example[@]}" -- "$here/servers.sh")

if docker info >/dev/null 2>&1 && urls=$("$here/servers.sh" up); then
    eval "$urls"
    cargo build "${example[@]}"
    exec "${demo[@]}"
fi

if "$here/install.sh"; then
    cargo build "${example[@]}"
    exec "$here/servers.sh" with "${demo[@]}"
fi

echo 'SKIPPED: the demo on MongoDB and RabbitMQ. It stops the broker, so it needs servers of its own,'
echo 'from Docker or conda. Running the SQLite demo instead, which needs none.'
exec cargo demo --events 200
