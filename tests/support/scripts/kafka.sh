#!/usr/bin/env bash
# Runs a Java class with Kafka on the class path. Usage: kafka.sh CLASS [ARGUMENT...]
#
# CLASS is one of those in kafka/, or one of Kafka's own.
set -euo pipefail
prefix=$(cd -P "$(dirname "${BASH_SOURCE[0]}")/../../../.servers/kafka${KAFKA_VERSION:+-$KAFKA_VERSION}" && pwd)

# Tests are short, so start quickly instead of optimizing. Write nothing outside the data directory.
exec java -Xms64m -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -XX:-UsePerfData \
    -XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote \
    -Dorg.slf4j.simpleLogger.defaultLogLevel=warn -Dorg.slf4j.simpleLogger.showDateTime=true \
    -cp "$prefix/classes:$prefix/libs/*" "$@"
