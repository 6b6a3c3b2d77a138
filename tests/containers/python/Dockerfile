# A stand-in for python:3.14.8-slim-bookworm where no image registry is reached: the same system, but
# the Python that runs the tests, because Debian's is too old.
FROM onceflow-tests/debian
RUN apt-get update \
    && apt-get install --yes --no-install-recommends tzdata netbase \
    && rm -rf /var/lib/apt/lists/*
COPY python /usr/local
# Packages may come through a proxy with a certificate of its own, which the machine knows.
COPY ca-certificates.crt /etc/ssl/certs/ca-certificates.crt
RUN printf '[global]\ncert = /etc/ssl/certs/ca-certificates.crt\n' > /etc/pip.conf \
    && ldconfig \
    && ln -sf python3.14 /usr/local/bin/python \
    && rm -rf /usr/local/lib/python3.14/site-packages/* \
    && python -m ensurepip --default-pip
ENV LANG=C.UTF-8
CMD ["python3"]
