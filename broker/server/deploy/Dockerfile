# Build from the repository root: docker build -f broker/server/deploy/Dockerfile -t corriere .
FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo install --locked --profile dist --path broker/server --root /out

FROM debian:bookworm-slim
# The broker verifies OIDC providers and databases with the system's CAs. The Compose file needs openssl, and the
# Helm chart needs curl.
RUN apt-get update \
    && apt-get install --yes --no-install-recommends ca-certificates curl openssl \
    && rm -rf /var/lib/apt/lists/*
RUN useradd --uid 10001 corriere && install -d -o corriere /var/lib/corriere
COPY --from=build /out/bin/corriere /usr/local/bin/corriere
# The default addresses are in a file, because command-line options would override the operator's TLS addresses.
# They are not loopback addresses, so the broker starts only if users are configured.
RUN mkdir /etc/corriere \
    && printf '[broker]\nlisten = ["tcp://0.0.0.0:61616"]\nadmin = "0.0.0.0:8161"\n' > /etc/corriere/broker.toml
ENV CORRIERE_CONFIG=/etc/corriere/broker.toml
USER 10001
WORKDIR /var/lib/corriere
VOLUME /var/lib/corriere
EXPOSE 61616 8161
ENTRYPOINT ["corriere"]
CMD ["broker", "--json"]
