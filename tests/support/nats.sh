#!/usr/bin/env bash
# Runs a private NATS server with JetStream. Usage: nats.sh DATA PORT
#
# Further settings are read from DATA/nats.conf.
set -euo pipefail
prefix=$(cd -P "$(dirname "${BASH_SOURCE[0]}")/../../.servers/nats${NATS_VERSION:+-$NATS_VERSION}" && pwd)
data=$1 port=$2

exec "$prefix/nats-server" --config "$data/nats.conf" --jetstream --store_dir "$data" \
    --addr 127.0.0.1 --port "$port"
