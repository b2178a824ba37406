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
nav:
  - Quickstart: start/quickstart.md
  - Architecture: internals/architecture.md
  - Writing events: guides/writing.md
  - Consuming events: guides/consuming.md
  - Client packages:
      - Node.js: node.md
      - Python: python.md
  - SQL databases: stores/sql.md
  - Sinks: sinks/overview.md
  - Ordering: guides/ordering.md
  - Configuration: reference/configuration.md
  - Deployment: operations/deployment.md
  - Scaling: operations/scaling.md
  - Sharded clusters: stores/sharding.md
  - Operations: operations/troubleshooting.md
  - Backup and restore: operations/backup.md
  - Upgrading: operations/upgrading.md
  - Console: operations/console.md
  - Toa compatibility: reference/toa.md
  - Performance: internals/performance.md
