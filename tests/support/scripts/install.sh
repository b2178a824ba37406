#!/usr/bin/env bash
# Installs the test servers from conda-forge into .servers/. Needs no root, and skips what is
# already installed.
#
# Usage: install.sh [GROUP...]
#
# The groups are those of prerequisites.sh, and are all checked before anything is downloaded.
# `clients` also installs the Python and Node libraries, `examples` the migration tools, `debezium`
# Debezium and Kafka Connect, `deny` cargo-deny, and `nextest` cargo-nextest. `promtool` installs
# .servers/promtool, and `sql` PostgreSQL, PgBouncer, MySQL and MariaDB. `kafka` installs Kafka from
# Maven Central, and `nats` builds the NATS server with Go. `broker-clients` installs the Python and
# Node clients of both, and `kafka-tools` Kafka's command-line tools. `migration-tools` installs
# those for Go and Java, and `latest-clients` a newer Node.js, with the libraries that need it.
# `collector` builds an OpenTelemetry Collector with Go, and `mutants` cargo-mutants. `browser`
# installs axe-core, and `nestjs` the libraries of the NestJS example. `frameworks` builds the
# consumers of examples/frameworks. `aws` installs ElasticMQ from Maven Central, and moto and boto3.
#
# MONGODB_VERSION, RABBITMQ_VERSION, KAFKA_VERSION and NATS_VERSION select the versions. The links
# .servers/current, .servers/kafka and .servers/nats point to the latest selection. Tests also read
# the last two variables, to choose among the installed versions.
set -euo pipefail
cd -P "$(dirname "${BASH_SOURCE[0]}")/../../.."

mongodb=${MONGODB_VERSION:-8.0.23}
rabbitmq=${RABBITMQ_VERSION:-4.2.5}
kafka=${KAFKA_VERSION:-4.3.2}
# An old release by default, because the sink must cope with its false acknowledgements. Later
# 2.10 releases have a race at startup: Raft's send queue can read the system account before it is
# set, and the node then never joins its cluster.
nats=${NATS_VERSION:-2.10.22}
prefix=$PWD/.servers/mongodb-$mongodb-rabbitmq-$rabbitmq

conda=$(command -v micromamba || command -v mamba || command -v conda || true)

install_servers() {
    echo "Installing MongoDB $mongodb and RabbitMQ $rabbitmq into .servers/" >&2
    rm -rf "$prefix"
    if ! "$conda" create --quiet --yes --override-channels --channel conda-forge --prefix "$prefix" \
        "mongodb=$mongodb" "rabbitmq-server=$rabbitmq" >&2; then
        echo "Could not install the servers. Check the network, and that the versions exist:" >&2
        printf '  %s search --channel conda-forge %s\n' "$conda" mongodb "$conda" rabbitmq-server >&2
        exit 1
    fi
    echo "$prefix" >"$prefix/.installed"
}

# Copies the jars that a Maven project depends on. Usage: install_jars FOLDER POM
install_jars() {
    local folder=$PWD/.servers/$1 pom=tests/support/scripts/$2
    [[ ! $folder/.installed -nt $pom ]] || return 0
    echo "Installing .servers/$1" >&2
    rm -rf "$folder"
    mvn --quiet --batch-mode --file "$pom" dependency:copy-dependencies \
        -DincludeScope=runtime "-DoutputDirectory=$folder" >&2
    touch "$folder/.installed"
}

# Copies the jars of the broker and the Java client, and compiles the classes in kafka/.
install_kafka() {
    local folder=$PWD/.servers/kafka-$kafka sources=(tests/support/scripts/kafka/*.java) checksum
    if [[ ! -d $folder/libs ]]; then
        echo "Installing Kafka $kafka into .servers/" >&2
        rm -rf "$folder"
        mvn --quiet --batch-mode --file tests/support/scripts/kafka/pom.xml dependency:copy-dependencies \
            "-Dkafka.version=$kafka" -DincludeScope=runtime "-DoutputDirectory=$folder/libs.new" >&2
        mv "$folder/libs.new" "$folder/libs"
    fi
    checksum=$(cat "${sources[@]}" | cksum)
    if [[ ! -f $folder/.installed || $(<"$folder/.installed") != "$checksum" ]]; then
        javac -proc:none -cp "$folder/libs/*" -d "$folder/classes" "${sources[@]}"
        echo "$checksum" >"$folder/.installed"
    fi
    [[ .servers/kafka -ef $folder ]] || ln -sfn "${folder##*/}" .servers/kafka
}

# The classes behind kafka-topics.sh and the like. The broker's jars have their dependencies.
install_kafka_tools() {
    local folder=$PWD/.servers/kafka-$kafka/tools
    [[ ! -f $folder/kafka-tools-$kafka.jar ]] || return 0
    mvn --quiet --batch-mode --file tests/support/scripts/kafka/pom.xml dependency:copy \
        "-Dkafka.version=$kafka" "-Dartifact=org.apache.kafka:kafka-tools:$kafka" "-DoutputDirectory=$folder" >&2
}

# conda-forge has no NATS server, and that of Debian 12 predates 2.10.
install_nats() {
    local folder=$PWD/.servers/nats-$nats
    if [[ ! -x $folder/nats-server ]]; then
        echo "Building NATS $nats into .servers/" >&2
        GOBIN=$folder CGO_ENABLED=0 go install "github.com/nats-io/nats-server/v2@v$nats"
    fi
    [[ .servers/nats -ef $folder ]] || ln -sfn "${folder##*/}" .servers/nats
}

# Usage: install_conda FOLDER PACKAGE
install_conda() {
    local folder=$PWD/.servers/$1
    [[ ! -f $folder/.installed || $(<"$folder/.installed") != "$folder" ]] || return 0
    tests/support/scripts/prerequisites.sh conda
    echo "Installing .servers/$1" >&2
    rm -rf "$folder"
    "$conda" create --quiet --yes --override-channels --channel conda-forge --prefix "$folder" "$2" >&2
    echo "$folder" >"$folder/.installed"
}

# Runs apt-get in the directory $download. Private package lists make this work without root.
apt_get() {
    mkdir -p "$download"/{lists,archives}/partial
    env -C "$download" apt-get -qq -o "Dir::State::Lists=$download/lists" -o "Dir::Cache=$download" \
        -o "APT::Sandbox::User=$(id -un)" -o Debug::NoLocking=1 "$@" >&2
}

# Unpacks packages of the distribution, with those of their dependencies that are not installed.
# Usage: install_apt FOLDER PACKAGE...
install_apt() {
    local folder=.servers/$1 download=$PWD/.servers/$1.new package
    [[ ! -d $folder ]] || return 0
    echo "Installing $folder" >&2
    rm -rf "$download"
    apt_get update
    apt_get install --download-only --reinstall --no-install-recommends "${@:2}"
    for package in "$download"/archives/*.deb; do
        dpkg-deb --extract "$package" "$download/package"
    done
    mv "$download/package" "$folder"
    rm -rf "$download"
}

# Initializes the data directory that each test server copies. Usage: create_template FOLDER SCRIPT
create_template() {
    local template=$PWD/.servers/$1/template output
    [[ ! -d $template ]] || return 0
    rm -rf "$template.new"
    if ! output=$("tests/support/scripts/$2" "$template.new" init 2>&1); then
        echo "$output" >&2
        exit 1
    fi
    mv "$template.new" "$template"
}

# A conda environment contains its absolute path, so a moved checkout has to install it again.
if [[ -f $prefix/.installed && $(<"$prefix/.installed") == "$prefix" ]]; then
    tests/support/scripts/prerequisites.sh servers "$@"
else
    tests/support/scripts/prerequisites.sh servers conda "$@"
    install_servers
fi
[[ .servers/current -ef $prefix ]] || ln -sfn "${prefix##*/}" .servers/current

# Only diagnostic builds of WiredTiger contain this symbol. See yield.c.
if [[ tests/support/scripts/yield.c -nt $prefix/yield.so ]] && grep -qF __wt_debug_disk "$prefix/bin/mongod"; then
    cc -O2 -shared -fPIC -ftls-model=initial-exec -o "$prefix/yield.so" tests/support/scripts/yield.c
fi

if [[ " $* " == *" clients "* ]]; then
    tests/support/scripts/clients.sh
fi
if [[ " $* " == *" broker-clients "* ]]; then
    install_conda librdkafka librdkafka=2.14
    tests/support/scripts/clients.sh brokers
fi
if [[ " $* " == *" latest-clients "* ]]; then
    install_conda nodejs-24 nodejs=24
    tests/support/scripts/clients.sh latest
fi
if [[ " $* " == *" nestjs "* ]]; then
    tests/support/scripts/clients.sh nestjs
fi
if [[ " $* " == *" browser "* && ! -d .servers/axe/node_modules/axe-core ]]; then
    npm install --prefix .servers/axe --no-package-lock --ignore-scripts --no-audit --no-fund --loglevel error \
        axe-core@4.14.1 >/dev/null
fi
if [[ " $* " == *" examples "* ]]; then
    tests/examples/install.sh
fi
if [[ " $* " == *" frameworks "* ]]; then
    tests/examples/frameworks/install.sh
fi
if [[ " $* " == *" migration-tools "* ]]; then
    tests/examples/migration_tools/install.sh
fi
if [[ " $* " == *" debezium "* ]] && command -v javac >/dev/null; then
    install_jars debezium debezium/pom.xml
fi
if [[ " $* " == *" aws "* ]]; then
    install_jars elasticmq aws/pom.xml
    tests/support/scripts/clients.sh aws
fi
if [[ " $* " == *" kafka "* ]]; then
    install_kafka
fi
if [[ " $* " == *" kafka-tools "* ]]; then
    install_kafka
    install_kafka_tools
fi
if [[ " $* " == *" nats "* ]]; then
    install_nats
fi
# Go rebuilds it only if its sources have changed.
if [[ " $* " == *" collector "* ]]; then
    CGO_ENABLED=0 go build -C tests/support/scripts/collector -buildvcs=false -o "$PWD/.servers/collector/otelcol" .
fi
# The `release` group: linters for the workflows and the Helm chart.
if [[ " $* " == *" release "* && ! -x .servers/release/bin/helm ]]; then
    tests/support/scripts/prerequisites.sh conda
    "$conda" create --quiet --yes --override-channels --channel conda-forge \
        --prefix "$PWD/.servers/release" actionlint=1.7 shellcheck=0.11 kubernetes-helm=4 >&2
fi
if [[ " $* " == *" nextest "* ]]; then
    install_conda nextest cargo-nextest=0.9.132
fi
if [[ " $* " == *" mutants "* && ! -x .servers/mutants/bin/cargo-mutants ]]; then
    cargo install --locked --debug --root .servers/mutants cargo-mutants@27.1.0
fi
if [[ " $* " == *" deny "* && ! -x .servers/deny/bin/cargo-deny ]]; then
    tests/support/scripts/prerequisites.sh conda
    "$conda" create --quiet --yes --override-channels --channel conda-forge \
        --prefix "$PWD/.servers/deny" cargo-deny=0.19 >&2
fi

# The Prometheus package of conda-forge lacks promtool, so take it from PATH or unpack Debian's.
# Debian 12 has no separate promtool package.
if [[ " $* " == *" promtool "* && ! -x .servers/promtool ]]; then
    if command -v promtool >/dev/null; then
        ln -sfn "$(command -v promtool)" .servers/promtool
    else
        download=$(mktemp -d)
        apt_get update
        apt_get download promtool 2>/dev/null || apt_get download prometheus
        dpkg-deb --extract "$download"/*.deb "$download/package"
        mv "$download/package/usr/bin/promtool" .servers/promtool
        rm -rf "$download"
    fi
fi

if [[ " $* " == *" sql "* ]]; then
    install_conda postgresql-18 postgresql=18
    install_conda mysql-9.6 mysql-server=9.6
    install_apt mariadb mariadb-server-core mariadb-client-core
    install_apt pgbouncer pgbouncer
    create_template postgresql-18 postgres.sh
    create_template mysql-9.6 mysql.sh
    create_template mariadb mariadb.sh
fi
