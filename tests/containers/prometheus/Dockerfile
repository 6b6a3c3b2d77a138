# A stand-in for prom/prometheus where no image registry is reached: Debian's Prometheus, with the
# upstream image's user and data directory, and wget for the health check.
FROM onceflow-tests/debian
RUN apt-get update \
    && apt-get install --yes --no-install-recommends prometheus wget \
    && rm -rf /var/lib/apt/lists/* \
    && install --directory --owner=nobody --group=nogroup /prometheus
USER nobody
WORKDIR /prometheus
ENTRYPOINT ["prometheus"]
