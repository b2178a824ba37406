#!/usr/bin/env bash
# Runs a private MySQL server. Usage: mysql.sh DATA PORT [ARGUMENT...]
#
# A missing DATA is copied from the template, which install.sh creates with `mysql.sh DATA init`.
set -euo pipefail
prefix=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../../.servers/mysql-9.6" && pwd)
data=$1 port=$2
shift 2

# Commits are written but not synced, which is enough to survive SIGKILL.
server=(
    "$prefix/bin/mysqld" --no-defaults --basedir="$prefix" --datadir="$data"
    --innodb-flush-log-at-trx-commit=2 --innodb-flush-method=nosync --innodb-doublewrite=OFF
    --innodb-buffer-pool-size=64M --innodb-redo-log-capacity=32M --innodb-use-native-aio=OFF
    --innodb-log-writer-threads=OFF --performance-schema=OFF --skip-log-bin
)
[[ $EUID != 0 ]] || server+=(--user=root)

[[ $port != init ]] || exec "${server[@]}" --initialize-insecure

[[ -d $data ]] || cp -R "$prefix/template" "$data"
ulimit -Sn hard
exec "${server[@]}" --port="$port" --bind-address=127.0.0.1 --socket= --loose-mysqlx=OFF \
    --tmpdir="$data" --tls-version= --max-connections=1000 "$@"
