#!/usr/bin/env bash
# Runs a private NATS server. Usage: nats.sh DATA PORT
#
# Further settings, including JetStream's, are read from DATA/nats.conf.
set -euo pipefail
prefix=$(cd -P "$(dirname "${BASH_SOURCE[0]}")/../../../.servers/nats${NATS_VERSION:+-$NATS_VERSION}" && pwd)
data=$1 port=$2

exec "$prefix/nats-server" --config "$data/nats.conf" --addr 127.0.0.1 --port "$port"
