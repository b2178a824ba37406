#!/usr/bin/env bash
# Installs the output of build.sh into a temporary directory, and runs each copy of the binary.
# Also checks that it has every sink, and needs none of their C libraries from the system.
set -euo pipefail
cd -P "$(dirname "${BASH_SOURCE[0]}")/.."

expected="toa-outbox $(python3 packages/version.py)"
out=$PWD/target/packages
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

tar -xzf "$out"/native/*.tar.gz --strip-components 1
npm install --prefix . --offline --no-audit --no-fund --loglevel error "$out"/{native,portable}/*.tgz >/dev/null
if ! grep -q "\"$(basename node_modules/toa-outbox-*)\":" node_modules/toa-outbox/package.json; then
    echo 'check.sh: the npm package does not depend on the package with the binary' >&2
    exit 1
fi
python3 -m venv venv
venv/bin/pip install --quiet --disable-pip-version-check "$out"/native/*.whl
venv/bin/python -c 'import toa_outbox'

for binary in ./toa-outbox node_modules/.bin/toa-outbox venv/bin/toa-outbox; do
    actual=$("$binary" --version)
    if [[ $actual != "$expected" ]]; then
        echo "check.sh: $binary printed '$actual' instead of '$expected'" >&2
        exit 1
    fi
done

# librdkafka silently omits a feature whose library it does not find. Setting `builtin.features`
# makes it check them.
cat >toa-outbox.toml <<'END'
store = "sqlite:outbox.db"

[[sink]]
name = "kafka"
kind = "kafka"
events = ["*"]
brokers = ["localhost:9092"]
order = "none"
properties = { "builtin.features" = "gzip,lz4,snappy,zstd,ssl,sasl_plain,sasl_scram" }

[[sink]]
name = "nats"
kind = "nats"
events = ["*"]
url = "nats://localhost:4222"

[[sink]]
name = "sqs"
kind = "sqs"
events = ["*"]
queue_url = "http://localhost:9324/1/orders"
END
if ! env -i ./toa-outbox config >/dev/null; then
    echo 'check.sh: the binary lacks the Kafka, NATS or SQS sink, or a feature of librdkafka' >&2
    exit 1
fi

if [[ $OSTYPE == darwin* ]]; then
    libraries=$(otool -L toa-outbox)
else
    libraries=$(ldd toa-outbox)
fi
if grep -E 'lib(ssl|crypto|z|zstd|lz4|curl|sasl2|rdkafka)\.' <<<"$libraries" >&2; then
    echo 'check.sh: the binary must link these libraries statically' >&2
    exit 1
fi
