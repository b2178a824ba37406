#!/usr/bin/env bash
# Runs an AWS emulator, or the boto3 client of the tests, on a loopback port.
#
# Usage: aws.sh elasticmq PORT [JVM_OPTION...]
#        aws.sh moto PORT
#        aws.sh client PORT ENDPOINT
set -euo pipefail
scripts=$(cd -P "$(dirname "${BASH_SOURCE[0]}")" && pwd)
servers=$scripts/../../../.servers
port=$2

# Ignore the developer's own AWS settings.
unset "${!AWS_@}"
export AWS_CONFIG_FILE=/dev/null AWS_SHARED_CREDENTIALS_FILE=/dev/null PYTHONPATH=$servers/python-aws

case $1 in
elasticmq)
    # Tests are short, so start quickly instead of optimizing. With the node address `*`, a queue's
    # URL has the host and port of the request.
    exec java -Xms64m -Xmx512m -XX:+UseSerialGC -XX:TieredStopAtLevel=1 -XX:-UsePerfData \
        -XX:+UnlockDiagnosticVMOptions -XX:-BytecodeVerificationRemote \
        "-Dlogback.configurationFile=$scripts/aws/logback.xml" '-Dnode-address.host=*' \
        -Drest-sqs.bind-hostname=127.0.0.1 "-Drest-sqs.bind-port=$port" -Drest-stats.enabled=false \
        -Daws.region=us-east-1 "${@:3}" -cp "$servers/elasticmq/*" org.elasticmq.server.Main
    ;;
moto)
    exec python3 -m moto.server --host 127.0.0.1 --port "$port"
    ;;
client)
    exec python3 "$scripts/aws/client.py" "$port" "$3"
    ;;
esac
