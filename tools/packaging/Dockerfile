# An image with kvnode, kvctl and kvproxy. Build it from the repository's root:
#   docker build -f tools/packaging/Dockerfile -t ringkv:0.4.0 .

FROM rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --locked --profile dist --features s3 -p kvnode -p kvctl -p kvproxy \
    && install -D -t /out target/dist/kvnode target/dist/kvctl target/dist/kvproxy

FROM debian:bookworm-slim
# Backups to S3 need the public CAs. A new named volume takes the mode of the directory on which it is mounted, so these
# are writable under any user ID. The programs keep the files in them private.
RUN apt-get update && apt-get install -y --no-install-recommends ca-certificates && rm -rf /var/lib/apt/lists/* \
    && groupadd --gid 7400 ringkv && useradd --uid 7400 --gid 7400 --home-dir /var/lib/ringkv ringkv \
    && install -d -o ringkv -g ringkv -m 1777 /var/lib/ringkv /etc/ringkv/tls /etc/ringkv/admin
COPY --from=build /out/ /usr/bin/
USER 7400:7400
WORKDIR /var/lib/ringkv
EXPOSE 7400/tcp 7400/udp
CMD ["kvnode", "--help"]
