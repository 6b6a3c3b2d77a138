# The demo on its own cluster: three Kafka brokers, three coordinator nodes, two workers, and a
# producer that publishes a year of flights.
#
#   docker compose --file docker/compose.yaml up --build
#
# There is no authentication or TLS, because no port is published to the host. See README.md in this
# directory.
name: onceflow

x-kafka: &kafka
  image: apache/kafka:4.4.0
  restart: unless-stopped
  stop_grace_period: 60s
  mem_limit: 1g
  cpus: 1.0
  healthcheck:
    # The port opens when the broker is ready. Kafka's own tools would start a JVM for every check.
    test: [CMD, bash, -c, "exec 3<>/dev/tcp/localhost/9092"]
    interval: 5s
    timeout: 5s
    # Brokers wait for each other, which takes minutes on a busy machine.
    start_period: 300s
    retries: 6

x-kafka-environment: &kafka-environment
  CLUSTER_ID: b25jZWZsb3ctY29tcG9zZQ
  KAFKA_HEAP_OPTS: -Xms512m -Xmx512m
  KAFKA_PROCESS_ROLES: broker,controller
  KAFKA_CONTROLLER_QUORUM_VOTERS: 1@kafka-1:9093,2@kafka-2:9093,3@kafka-3:9093
  KAFKA_LISTENERS: PLAINTEXT://:9092,CONTROLLER://:9093
  KAFKA_CONTROLLER_LISTENER_NAMES: CONTROLLER
  KAFKA_LISTENER_SECURITY_PROTOCOL_MAP: PLAINTEXT:PLAINTEXT,CONTROLLER:PLAINTEXT
  KAFKA_INTER_BROKER_LISTENER_NAME: PLAINTEXT
  KAFKA_LOG_DIRS: /var/lib/kafka/data
  # Exactly-once depends on these durability settings: one broker may fail, and no write is
  # acknowledged until two brokers have it.
  KAFKA_DEFAULT_REPLICATION_FACTOR: "3"
  KAFKA_MIN_INSYNC_REPLICAS: "2"
  KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR: "3"
  KAFKA_TRANSACTION_STATE_LOG_REPLICATION_FACTOR: "3"
  KAFKA_TRANSACTION_STATE_LOG_MIN_ISR: "2"
  KAFKA_SHARE_COORDINATOR_STATE_TOPIC_REPLICATION_FACTOR: "3"
  KAFKA_SHARE_COORDINATOR_STATE_TOPIC_MIN_ISR: "2"
  KAFKA_NUM_PARTITIONS: "4"
  KAFKA_AUTO_CREATE_TOPICS_ENABLE: "false"
  KAFKA_LOG_CLEANER_DEDUPE_BUFFER_SIZE: "33554432"

x-onceflow: &onceflow
  image: onceflow-demo
  restart: unless-stopped
  init: true
  read_only: true
  tmpfs: [/tmp]
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-member: &member
  <<: *onceflow
  mem_limit: 256m
  cpus: 0.5

x-worker: &worker
  <<: *onceflow
  # Longer than twice record_timeout_s, the maximum time for draining.
  stop_grace_period: 40s
  mem_limit: 1g
  cpus: 1.0
  # Healthy means ready, so `up --wait` waits for a warm-up. Compose never kills an unhealthy
  # container.
  healthcheck:
    test: [CMD, python, -c, "import urllib.request as r; r.urlopen('http://127.0.0.1:9464/health/ready', timeout=2)"]
    interval: 10s
    timeout: 5s
    start_period: 720s # longer than warm_up_timeout_s
  depends_on: &all-healthy
    kafka-1: { condition: service_healthy }
    kafka-2: { condition: service_healthy }
    kafka-3: { condition: service_healthy }
    meta-1: { condition: service_healthy }
    meta-2: { condition: service_healthy }
    meta-3: { condition: service_healthy }

x-worker-environment: &worker-environment
  ONCEFLOW_DEMO_BROKER: onceflow://kafka-1:9092,kafka-2:9092,kafka-3:9092
  ONCEFLOW_DEMO_SINKS: /var/lib/onceflow-shared
  ONCEFLOW_COORDINATOR: meta-1:7401,meta-2:7401,meta-3:7401
  # Each worker keeps a warm copy of the other's state, and takes over as soon as the other stops.
  ONCEFLOW_STANDBY_REPLICAS: "1"
  ONCEFLOW_ON_STOP: leave
  # Reachable only from containers on this network.
  ONCEFLOW_HTTP: 0.0.0.0:9464
  ONCEFLOW_HTTP_EXPOSURE: allow

services:
  kafka-1:
    <<: *kafka
    environment:
      <<: *kafka-environment
      KAFKA_NODE_ID: "1"
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka-1:9092
    volumes: ["kafka-1:/var/lib/kafka/data"]
  kafka-2:
    <<: *kafka
    environment:
      <<: *kafka-environment
      KAFKA_NODE_ID: "2"
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka-2:9092
    volumes: ["kafka-2:/var/lib/kafka/data"]
  kafka-3:
    <<: *kafka
    environment:
      <<: *kafka-environment
      KAFKA_NODE_ID: "3"
      KAFKA_ADVERTISED_LISTENERS: PLAINTEXT://kafka-3:9092
    volumes: ["kafka-3:/var/lib/kafka/data"]

  meta-1:
    <<: *member
    # Built once for all services that use this image.
    build: { context: .., dockerfile: docker/Dockerfile, target: demo }
    command:
      - meta
      - serve
      - --dir=/var/lib/onceflow/meta
      - --member=1=meta-1:7400,meta-1:7401
      - --member=2=meta-2:7400,meta-2:7401
      - --member=3=meta-3:7400,meta-3:7401
      - --exposure=allow
      - --id=1
    environment: &member-environment
      ONCEFLOW_HTTP: 0.0.0.0:9464
      ONCEFLOW_HTTP_EXPOSURE: allow
    volumes: ["meta-1:/var/lib/onceflow"]
  meta-2:
    <<: *member
    command:
      - meta
      - serve
      - --dir=/var/lib/onceflow/meta
      - --member=1=meta-1:7400,meta-1:7401
      - --member=2=meta-2:7400,meta-2:7401
      - --member=3=meta-3:7400,meta-3:7401
      - --exposure=allow
      - --id=2
    environment: *member-environment
    volumes: ["meta-2:/var/lib/onceflow"]
  meta-3:
    <<: *member
    command:
      - meta
      - serve
      - --dir=/var/lib/onceflow/meta
      - --member=1=meta-1:7400,meta-1:7401
      - --member=2=meta-2:7400,meta-2:7401
      - --member=3=meta-3:7400,meta-3:7401
      - --exposure=allow
      - --id=3
    environment: *member-environment
    volumes: ["meta-3:/var/lib/onceflow"]

  worker-1:
    <<: *worker
    command: [worker, "onceflow.demo.app:app", --metrics=/var/lib/onceflow-shared/worker-1.prom]
    environment:
      <<: *worker-environment
      # Static membership: a quick restart after a crash causes no rebalance.
      ONCEFLOW_WORKER_ID: worker-1
      # In production, the name of the machine or zone.
      ONCEFLOW_FAILURE_DOMAIN: zone-a
    volumes: ["worker-1:/var/lib/onceflow", "shared:/var/lib/onceflow-shared"]
  worker-2:
    <<: *worker
    command: [worker, "onceflow.demo.app:app", --metrics=/var/lib/onceflow-shared/worker-2.prom]
    environment:
      <<: *worker-environment
      ONCEFLOW_WORKER_ID: worker-2
      ONCEFLOW_FAILURE_DOMAIN: zone-b
    volumes: ["worker-2:/var/lib/onceflow", "shared:/var/lib/onceflow-shared"]

  producer:
    <<: *onceflow
    command: [demo, publish, --rate=200]
    environment:
      ONCEFLOW_BROKER: kafka-1:9092,kafka-2:9092,kafka-3:9092
    # The producer exits after it has sent the whole year.
    restart: on-failure
    healthcheck: { disable: true }
    mem_limit: 512m
    cpus: 0.5
    depends_on: *all-healthy

volumes:
  kafka-1:
  kafka-2:
  kafka-3:
  meta-1:
  meta-2:
  meta-3:
  worker-1:
  worker-2:
  shared:
