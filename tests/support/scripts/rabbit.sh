#!/usr/bin/env bash
# Runs a private RabbitMQ node, or a CLI tool against it.
#
# Usage: rabbit.sh DATA PORT COMMAND [ARGUMENT...]
#
# Also uses PORT+1 and PORT+2. Optional settings are read from DATA/rabbitmq.conf. The nodes of a
# cluster share a cookie and a port mapper, whose port is in DATA/mapper.
set -euo pipefail
data=$1 port=$2 command=$3
shift 3

prefix=$(cd -P "$(dirname "${BASH_SOURCE[0]}")/../../../.servers/current" && pwd)
export PATH=$prefix/bin:$PATH LANG=C.UTF-8 LC_ALL=C.UTF-8

# Isolate the node from any system broker: name, ports, port mapper, cookie (in HOME), configuration
# and directories.
export HOME=$data
export ERL_EPMD_ADDRESS=127.0.0.1 ERL_EPMD_PORT=$((port + 2))
[[ ! -f $data/mapper ]] || ERL_EPMD_PORT=$(<"$data/mapper")
export RABBITMQ_NODENAME=toa$port@localhost
export RABBITMQ_NODE_IP_ADDRESS=127.0.0.1
export RABBITMQ_NODE_PORT=$port RABBITMQ_DIST_PORT=$((port + 1))
export RABBITMQ_MNESIA_BASE=$data/mnesia RABBITMQ_LOG_BASE=$data/log
export RABBITMQ_CONF_ENV_FILE=/dev/null RABBITMQ_CONFIG_FILE=$data/rabbitmq.conf
export RABBITMQ_ADVANCED_CONFIG_FILE=$data/advanced.config
export RABBITMQ_GENERATED_CONFIG_DIR=$data/config
export RABBITMQ_ENABLED_PLUGINS_FILE=$data/plugins
export RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS='-kernel inet_dist_use_interface {127,0,0,1}'
export ERL_CRASH_DUMP=$data/erl_crash.dump # default: the working directory
export RABBITMQ_CTL_DIST_PORT_MAX=35871 # allows many concurrent CLI calls

if [[ $command == rabbitmq-server ]]; then
    touch "$RABBITMQ_CONFIG_FILE"
    echo '[rabbitmq_consistent_hash_exchange].' >"$RABBITMQ_ENABLED_PLUGINS_FILE"
    # Start epmd in our process group. Otherwise the server starts a daemon that outlives it.
    epmd -address "$ERL_EPMD_ADDRESS" -port "$ERL_EPMD_PORT" &
    # Makes the start script exec the server, so that signals reach it.
    export RUNNING_UNDER_SYSTEMD=true
fi
exec "$prefix/lib/rabbitmq/sbin/$command" "$@"
