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
  - Quickstart: quickstart.md
  - Architecture: architecture.md
  - Writing events: writing.md
  - Consuming events: consuming.md
  - Client packages:
      - Node.js: node.md
      - Python: python.md
  - SQL databases: sql.md
  - Sinks: sinks.md
  - Ordering: ordering.md
  - Configuration: configuration.md
  - Deployment: deployment.md
  - Scaling: scaling.md
  - Sharded clusters: sharding.md
  - Operations: operations.md
  - Backup and restore: backup.md
  - Upgrading: upgrading.md
  - Console: console.md
  - Toa compatibility: toa.md
  - Performance: performance.md
