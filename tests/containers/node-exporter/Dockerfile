# A stand-in for prom/node-exporter where no image registry is reached: Debian's node exporter.
FROM onceflow-tests/debian
RUN apt-get update \
    && apt-get install --yes --no-install-recommends prometheus-node-exporter \
    && rm -rf /var/lib/apt/lists/*
ENTRYPOINT ["prometheus-node-exporter"]
