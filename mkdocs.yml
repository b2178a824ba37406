# Configuration for `make docs`.
site_name: toa-outbox
docs_dir: docs
# `make docs` copies examples/ next to this directory, so that relative links to it resolve.
site_dir: target/site/docs
use_directory_urls: false
theme:
  name: mkdocs
  highlightjs: false
plugins: [search]
hooks: [docs/hooks.py]
exclude_docs: |
  hooks.py
  __pycache__/
# Links to examples/ leave the site. tests/support/scripts/links.py checks them.
validation:
  links:
    not_found: info
nav:
  - Start:
      - Contents: README.md
      - Quickstart: start/quickstart.md
      - Quickstart for SQL: start/sql.md
      - Quickstart for Kafka: start/kafka.md
      - How it works: start/concepts.md
  - Guides:
      - Writing events: guides/writing.md
      - Consuming events: guides/consuming.md
      - Ordering: guides/ordering.md
      - Routing: guides/routing.md
      - Customers' webhooks: guides/customer-webhooks.md
      - Tenants: guides/tenants.md
      - Merging the sidecars of tenants: guides/tenants-migration.md
      - Backfilling and erasing data: guides/recipes.md
      - Migration tools: guides/migration-tools.md
      - Switching from Debezium: guides/debezium.md
      - Python: guides/python.md
      - Node.js: guides/node.md
      - Rust: guides/rust.md
      - Other languages: guides/other-languages.md
  - Stores:
      - Overview: stores/overview.md
      - MongoDB: stores/mongodb.md
      - MongoDB entity changes: stores/entity-changes.md
      - Sharded MongoDB clusters: stores/sharding.md
      - SQL databases: stores/sql.md
      - PostgreSQL: stores/postgresql.md
      - MySQL and MariaDB: stores/mysql.md
      - SQLite: stores/sqlite.md
  - Sinks:
      - Overview: sinks/overview.md
      - RabbitMQ: sinks/rabbitmq.md
      - Kafka: sinks/kafka.md
      - NATS JetStream: sinks/nats.md
      - Amazon SQS and SNS: sinks/aws.md
      - Webhooks: sinks/webhooks.md
      - Files and handlers: sinks/files-and-handlers.md
  - Operations:
      - Deployment: operations/deployment.md
      - Monitoring: operations/monitoring.md
      - Troubleshooting: operations/troubleshooting.md
      - Console: operations/console.md
      - Changing sinks: operations/changing-sinks.md
      - Scaling: operations/scaling.md
      - Backup and restore: operations/backup.md
      - Upgrading: operations/upgrading.md
  - Reference:
      - Configuration: reference/configuration.md
      - Commands: reference/commands.md
      - Metrics: reference/metrics.md
      - Row format: reference/row-format.md
      - Limitations: reference/limitations.md
      - Working with Toa: reference/toa.md
      - Changelog: reference/changelog.md
  - Internals:
      - Architecture: internals/architecture.md
      - Performance: internals/performance.md
      - Testing: internals/testing.md
