# One broker and a worker of an application: see app/docs/containers.md.
name: shop

services:
  kafka:
    image: apache/kafka:4.4.0
    mem_limit: 1g
    cpus: 1.0
    environment:
      CLUSTER_ID: b25jZWZsb3ctZXhhbXBsZQ
      KAFKA_HEAP_OPTS: -Xmx512m
      KAFKA_NODE_ID: "1"
      KAFKA_PROCESS_ROLES: broker,controller
      KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka:9093
      KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
      # Clients connect to this advertised address, regardless of their bootstrap address.
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka:9092
      KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
      KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
      KAFKA_INTER_BROKER_LISTENER_NAME: PLAINTEXT
      KAFKA_LOG_DIRS: /var/lib/kafka/data
      KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: "1"
      KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: "1"
      KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
    volumes: ["kafka:/var/lib/kafka/data"]

  worker:
    image: shop
    build: .
    restart: unless-stopped
    stop_grace_period: 40s
    read_only: true
    tmpfs: [/tmp]
    cap_drop: [ALL]
    mem_limit: 1g
    cpus: 1.0
    # Healthy means ready, so `up --wait` waits for a warm-up. Compose never kills an unhealthy
    # container.
    healthcheck:
      test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:9464/health/ready', timeout=2)"]
      interval: 10s
      timeout: 5s
      start_period: 720s # longer than warm_up_timeout_s
    environment:
      ONCEFLOW_BROKER: kafka:9092
      # Each worker has its own name and its own volume.
      ONCEFLOW_WORKER_ID: worker
      # With two or more workers (app/docs/standby-replicas.md):
      # ONCEFLOW_STANDBY_REPLICAS: "1"
      # ONCEFLOW_FAILURE_DOMAIN: machine-1
      # ONCEFLOW_ON_STOP: leave
    volumes: ["worker:/var/lib/onceflow"]

volumes:
  kafka:
  worker:
