# Development servers. `make up` starts them and waits until they are healthy.

services:
  mongodb:
    image: mongo:8.0.23
    command: [--replSet, rs0, --bind_ip_all]
    ports:
      - 127.0.0.1:27017:27017
    healthcheck:
      # Initiates the replica set, then checks that it is writable. Clients connect to the member's
      # advertised host, so that name must also resolve from outside the container.
      test:
        - CMD
        - mongosh
        - --quiet
        - --eval
        - |
          try { rs.status() } catch {
            rs.initiate({ _id: 'rs0', members: [{ _id: 0, host: 'localhost:27017' }] })
          }
          quit(db.hello().isWritablePrimary ? 0 : 1)
      interval: 2s
      timeout: 10s
      retries: 30

  rabbitmq:
    image: rabbitmq:4.2.5-management
    hostname: rabbitmq # RabbitMQ stores its data per hostname
    ports:
      - 127.0.0.1:5672:5672
      - 127.0.0.1:15672:15672
    healthcheck:
      test: [CMD, rabbitmq-diagnostics, -q, check_port_connectivity]
      interval: 5s
      timeout: 10s
      retries: 20
