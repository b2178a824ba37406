#!/usr/bin/env bash
# Installs the libraries that the client packages, example writers and test consumers need, and links
# this project's own packages next to them. Called by `install.sh clients`. To use the result, set
# NODE_PATH=.servers/node/node_modules and PYTHONPATH=.servers/python.
#
# `install.sh broker-clients` calls `clients.sh brokers`, which installs the Kafka and NATS clients
# into .servers/node-brokers and .servers/python-brokers instead. The merge gate does not need them.
# Nor does it need `clients.sh latest`, which installs the libraries that need Node.js 22 or later,
# or `clients.sh nestjs`, which installs those of examples/nestjs for two major versions of Nest.
# `clients.sh aws` installs moto and boto3 into .servers/python-aws.
set -euo pipefail
# Resolve symlinks, in case `tests` is a link into the project.
cd -P "$(dirname "${BASH_SOURCE[0]}")/../../.."

node=.servers/node python=.servers/python
packages=(packages/js/package.json tests/consumers/package.json)
prisma_schema=packages/js/test/sql/schema.prisma
requirements=(packages/python/tests/requirements.txt tests/consumers/requirements.txt)
node_brokers=.servers/node-brokers python_brokers=.servers/python-brokers
brokers=tests/consumers/brokers
node_latest=.servers/node-latest latest=packages/js/test/latest/libraries.json
python_aws=.servers/python-aws aws=tests/support/scripts/aws/requirements.txt
nestjs=examples/nestjs/package.json
previous_nestjs=(@nestjs/{common,core,microservices,platform-express}@11.2.16 mongoose@8.24.12)

# Usage: install_into DIR STAMP COMMAND...
# Recreates DIR with COMMAND, unless an earlier run completed with the same STAMP. The stamp
# includes the runtime version, because native modules depend on it.
install_into() {
    local folder=$1 contents=$2
    shift 2
    [[ ! -f $folder/contents || $(<"$folder/contents") != "$contents" ]] || return 0
    echo "Installing $folder" >&2
    rm -rf "$folder"
    mkdir -p "$folder"
    "$@"
    echo "$contents" >"$folder/contents"
}

# Installs the libraries into one directory. Their install scripts would download binaries.
# Usage: npm_install DIR PACKAGE_JSON...
npm_install() {
    local all='const { dependencies, devDependencies } = require(path.resolve(file))' clients
    local pairs='Object.entries({ ...dependencies, ...devDependencies }).map((pair) => pair.join("@"))'
    clients=$(node -p "process.argv.slice(1).flatMap((file) => { $all; return $pairs }).join(' ')" "${@:2}")
    read -ra clients <<<"$clients"
    # TypeORM's optional peer is another version of mongodb than the tests use.
    npm install --prefix "$1" --no-package-lock --ignore-scripts --no-audit --no-fund --loglevel error \
        --legacy-peer-deps "${clients[@]}" >/dev/null
}

# Compiles a native module without optimizations, which would take minutes.
# Usage: build_addon DIR NPM_SCRIPT
build_addon() {
    local prefix options=(--jobs max --silent)
    prefix=$(node -p 'path.resolve(process.execPath, "../..")')
    # Otherwise node-gyp downloads the headers.
    [[ ! -f $prefix/include/node/node.h ]] || options+=(--nodedir "$prefix")
    CFLAGS=-O0 CXXFLAGS="${CXXFLAGS-} -O0 -w" npm run --prefix "$1" --silent "$2" -- "${options[@]}" >/dev/null
}

install_node() {
    npm_install "$node" "${packages[@]}"
    build_addon "$node/node_modules/better-sqlite3" build-release
    generate_prisma_clients
    ln -s ../../../packages/js "$node/node_modules/toa-outbox"
}

# Confluent's client links the librdkafka that install.sh provides. node-rdkafka is only type-checked.
install_node_brokers() {
    local client=$node_brokers/node_modules/@confluentinc/kafka-javascript librdkafka=$PWD/.servers/librdkafka
    npm_install "$node_brokers" "$brokers/package.json"
    export BUILD_LIBRDKAFKA=0 CXXFLAGS=-I$librdkafka/include/librdkafka LDFLAGS="-L$librdkafka/lib -Wl,-rpath,$librdkafka/lib"
    build_addon "$client" configure
    build_addon "$client" build
}

# Prisma 8 needs its peer dependencies.
install_node_latest() {
    cp "$latest" "$node_latest/package.json"
    npm install --prefix "$node_latest" --no-package-lock --ignore-scripts --no-audit --no-fund --loglevel error >/dev/null
}

# The test adds the client package. Usage: install_nestjs DIR [PACKAGE@VERSION...]
install_nestjs() {
    cp "$nestjs" "$1"
    npm pkg --prefix "$1" delete dependencies.toa-outbox
    npm install --prefix "$1" --no-package-lock --ignore-scripts --no-audit --no-fund --loglevel error "${@:2}" >/dev/null
}

generate_prisma_clients() {
    local provider
    for provider in postgresql mysql sqlite; do
        sed "s/PROVIDER/$provider/" "$prisma_schema" >"$node/$provider.prisma"
        # Generating does not use the schema engine, but downloads it unless it is given a path.
        PRISMA_SCHEMA_ENGINE_BINARY=$(type -P false) CHECKPOINT_DISABLE=1 \
            "$node/node_modules/.bin/prisma" generate --schema "$node/$provider.prisma" >/dev/null
    done
}

pip_install() {
    PIP_ROOT_USER_ACTION=ignore python3 -m pip install --quiet --disable-pip-version-check "$@" >&2
}

install_python() {
    pip_install --target "$python" "${requirements[@]/#/--requirement=}"
    ln -s ../../packages/python/python/toa_outbox "$python"
}

if [[ ${1-} == brokers ]]; then
    install_into "$node_brokers" "$(node --version) $PWD $(<"$brokers/package.json")" install_node_brokers
    install_into "$python_brokers" "$(python3 --version) $(<"$brokers/requirements.txt")" \
        pip_install --target "$python_brokers" --requirement "$brokers/requirements.txt"
    exit
elif [[ ${1-} == aws ]]; then
    install_into "$python_aws" "$(python3 --version) $(<"$aws")" \
        pip_install --target "$python_aws" --no-warn-conflicts --requirement "$aws"
    exit
elif [[ ${1-} == latest ]]; then
    install_into "$node_latest" "$(<"$latest")" install_node_latest
    exit
elif [[ ${1-} == nestjs ]]; then
    install_into .servers/nestjs "$(<"$nestjs")" install_nestjs .servers/nestjs
    install_into .servers/nestjs-previous "$(<"$nestjs") ${previous_nestjs[*]}" \
        install_nestjs .servers/nestjs-previous "${previous_nestjs[@]}"
    exit
fi

install_into "$node" "$(node --version) $(cat "${packages[@]}" "$prisma_schema")" install_node
install_into "$python" "$(python3 --version) $(cat "${requirements[@]}")" install_python
# ES module and type resolution ignores NODE_PATH, so link the directory next to the package.
[[ -e packages/js/node_modules ]] || ln -sfn "../../$node/node_modules" packages/js/node_modules
