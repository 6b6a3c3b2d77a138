# The manual as a site: `make docs` builds it, `.venv/bin/mkdocs serve` shows it while you write.
site_name: onceflow
site_description: A Python stream processor for Apache Kafka with exactly-once processing
docs_dir: app/docs
site_dir: build/site
strict: true

# A page that is missing from the navigation, or a link that is broken, fails the build.
validation:
  omitted_files: warn
  absolute_links: warn
  unrecognized_links: warn
  anchors: warn

hooks:
  - tests/reference/site_hooks.py

theme:
  name: material
  font: false # no requests to a font service
  features:
    - content.code.copy
    - navigation.footer
    - navigation.sections
    - navigation.tabs
    - navigation.top
    - search.highlight
    - toc.follow

extra_css:
  - site.css

plugins:
  - search:
      # Also split at punctuation, but not at underscores: record_timeout_s is one word.
      separator: '[\s\-,:;=/()\[\]`"]+|\.(?!\d)'

markdown_extensions:
  - tables
  - toc:
      permalink: true
      toc_depth: 3
      # The anchors that GitHub gives to headings, so that a link works in both places.
      slugify: !!python/object/apply:pymdownx.slugs.slugify { kwds: { case: lower } }
  - pymdownx.highlight
  - pymdownx.superfences

nav:
  - Getting started:
      - Overview: README.md
      - installation.md
      - quick-start.md
      - right-results.md
      - Comparison with other systems: comparison.md
  - Tutorials:
      - tutorial.md
      - tutorial-models.md
      - shop.md
      - examples.md
  - How-to guides:
      - Develop:
          - event-time.md
          - joins.md
          - async-io.md
          - key-order.md
          - error-handling.md
          - testing.md
          - simulation.md
          - diagnostics.md
          - repartitioning.md
          - record-order.md
          - keys.md
          - event-types.md
          - topic-patterns.md
          - table-values.md
          - timers.md
          - state-ttl.md
          - deduplication.md
          - recipes.md
          - batches.md
          - queries.md
          - project-layout.md
          - typing.md
          - topology.md
          - size-limits.md
      - Connect:
          - sinks.md
          - sinks-postgresql.md
          - sinks-mysql.md
          - sinks-sqlite.md
          - sinks-files.md
          - sinks-iceberg.md
          - sinks-kafka.md
          - sinks-custom.md
          - schema-registry.md
          - debezium.md
          - web-applications.md
          - django-sqlalchemy.md
          - security.md
          - managed-kafka.md
      - Deploy and operate:
          - running.md
          - standby-replicas.md
          - containers.md
          - operating.md
          - settings.md
          - metrics.md
          - status-page.md
          - commands.md
          - troubleshooting.md
          - alerts.md
          - in-doubt.md
          - savepoints.md
          - disaster-recovery.md
          - backfills.md
          - state-import.md
          - replay.md
      - Upgrade:
          - deploying-changes.md
          - blue-green.md
          - rescaling.md
          - migrating-from-faust.md
          - upgrading.md
  - Concepts:
      - concepts/programming-model.md
      - concepts/exactly-once.md
      - concepts/partitions-and-state.md
      - concepts/event-time.md
      - concepts/failover.md
      - concepts/two-phase-commit.md
      - semantics.md
      - speed.md
  - Reference:
      - Python API:
          - Overview: reference/api.md
          - Application: reference/api-app.md
          - Topics, agents and streams: reference/api-streams.md
          - Tables, windows and timers: reference/api-tables.md
          - Batches and aggregates: reference/api-batches.md
          - Sinks: reference/api-sinks.md
          - Custom sinks: reference/api-custom-sinks.md
          - Debezium: reference/api-debezium.md
          - Testing: reference/api-testing.md
      - reference/exceptions.md
      - reference/diagnostics.md
      - reference/settings.md
      - reference/cli.md
      - reference/json-output.md
      - reference/metrics.md
      - reference/log-events.md
      - reference/http-api.md
      - reference/kafka.md
      - reference/type-mappings.md
      - reference/operators.md
      - reference/agents.md
      - reference/order-and-watermarks.md
      - reference/test-tools.md
      - reference/sinks.md
      - reference/workers.md
      - reference/state-operations.md
      - reference/compatibility.md
      - faust.md
      - faust-settings.md
      - glossary.md
      - changelog.md
      - reference/earlier-releases.md
