# One pull request per ecosystem each month. Breaking updates of crates get their own.
version: 2

updates:
  - package-ecosystem: cargo
    directory: /
    schedule: { interval: monthly }
    groups:
      cargo: { update-types: [minor, patch] }

  - package-ecosystem: npm
    directories:
      - /packages/js
      - /examples/express
      - /examples/frameworks
      - /examples/nestjs
      - /examples/typescript
      - /tests/consumers
      - /tests/consumers/brokers
      - /tests/examples
    schedule: { interval: monthly }
    # Keeps the ranges of the peer dependencies wide.
    versioning-strategy: increase-if-necessary
    groups:
      npm: { patterns: ['*'] }
    ignore:
      - dependency-name: toa-outbox
      # The tests cover particular major versions, such as Prisma 6 and 7.
      - dependency-name: '*'
        update-types: ['version-update:semver-major']

  # Omits packages/python/pyproject.toml, which declares ranges of versions.
  - package-ecosystem: pip
    directories:
      - /packages/python/tests
      - /examples/django
      - /examples/frameworks
      - /tests/consumers
      - /tests/consumers/brokers
      - /tests/examples
    schedule: { interval: monthly }
    groups:
      pip: { patterns: ['*'] }
    ignore:
      - dependency-name: toa-outbox
      # A major version may drop the Python that CI uses, as Django 6 does.
      - dependency-name: '*'
        update-types: ['version-update:semver-major']

  - package-ecosystem: gomod
    directories:
      - /examples/frameworks/watermill
      - /examples/go
      - /examples/writers/go
      - /tests/support/scripts/collector
    schedule: { interval: monthly }
    groups:
      go: { patterns: ['*'] }

  # Omits tests/support/scripts/kafka, whose version install.sh selects.
  - package-ecosystem: maven
    directories:
      - /examples/frameworks/spring
      - /examples/spring-boot
      - /examples/writers/java
      - /tests/examples/migration_tools/java
      - /tests/support/scripts/debezium
    schedule: { interval: monthly }
    groups:
      maven: { patterns: ['*'] }

  - package-ecosystem: docker
    directory: /examples/deploy
    schedule: { interval: monthly }
    groups:
      docker: { patterns: ['*'] }

  - package-ecosystem: docker-compose
    directory: /
    schedule: { interval: monthly }
    groups:
      compose: { patterns: ['*'] }
    ignore:
      # These follow the versions that install.sh selects.
      - dependency-name: mongo
      - dependency-name: rabbitmq

  - package-ecosystem: github-actions
    directories: [/, /.github/actions/setup]
    schedule: { interval: monthly }
    groups:
      actions: { patterns: ['*'] }
