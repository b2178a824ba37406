#!/usr/bin/env bash
# Runs a private MariaDB server. Usage: mariadb.sh DATA PORT [ARGUMENT...]
#
# A missing DATA is copied from the template, which install.sh creates with `mariadb.sh DATA init`.
set -euo pipefail
prefix=$(cd "$(dirname "${BASH_SOURCE[0]}")/../../../.servers/mariadb" && pwd)
data=$1 port=$2
shift 2

libraries=lib/$(uname -m)-linux-gnu
export LD_LIBRARY_PATH=$prefix/usr/$libraries:$prefix/$libraries

# Commits are written but not synced, which is enough to survive SIGKILL.
options=(
    --no-defaults --basedir="$prefix/usr" --datadir="$data"
    --innodb-flush-log-at-trx-commit=2 --innodb-flush-method=nosync --innodb-doublewrite=OFF
    --innodb-buffer-pool-size=64M --innodb-log-file-size=32M --innodb-use-native-aio=OFF
)

[[ $port != init ]] || exec "$prefix/usr/bin/mariadb-install-db" "${options[@]}" \
    --auth-root-authentication-method=normal --skip-test-db --skip-name-resolve

[[ -d $data ]] || cp -R "$prefix/template" "$data"
[[ $EUID != 0 ]] || options+=(--user=root)
ulimit -Sn hard
exec "$prefix/usr/sbin/mariadbd" "${options[@]}" --port="$port" --bind-address=127.0.0.1 \
    --socket= --tmpdir="$data" --character-set-server=utf8mb4 --max-connections=1000 "$@"
