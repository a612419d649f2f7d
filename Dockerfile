# docker build --build-arg ESKER_COMMIT=$(git rev-parse --short HEAD) -t esker:0.3.0 .
# docker run -p 127.0.0.1:2379:2379 -v ./node:/etc/esker/certs:ro -v esker-data:/var/lib/esker esker:0.3.0
# `node` has the certificates of `esker cert create-node`: see docs/operations/install.md.

FROM gcc:16-trixie AS build
ENV RUSTUP_HOME=/usr/local/rustup CARGO_HOME=/usr/local/cargo PATH=/usr/local/cargo/bin:$PATH CC=gcc CXX=g++
COPY --from=rust:1.100-trixie /usr/local/rustup /usr/local/rustup
COPY --from=rust:1.100-trixie /usr/local/cargo /usr/local/cargo
WORKDIR /src
COPY . .
# The commit that `esker --version` shows.
ARG ESKER_COMMIT
# As root, `make` installs libclang itself. The caches keep RocksDB and the crates between builds.
RUN --mount=type=cache,target=/root/.cache/esker \
    --mount=type=cache,target=/usr/local/cargo/registry \
    --mount=type=cache,target=/src/target,sharing=locked \
    make install PREFIX=/out \
    && install -D -m 644 -t /out/share/doc/esker LICENSE \
    && packaging/licenses.sh >/out/share/doc/esker/THIRD-PARTY-LICENSES

FROM debian:trixie-slim
RUN groupadd --gid 10001 esker \
    && useradd --no-log-init --uid 10001 --gid esker --home-dir /var/lib/esker esker \
    && install -d -o esker -g esker -m 700 /var/lib/esker
COPY --from=build /out /usr/local
# A number, so that Kubernetes can verify runAsNonRoot.
USER 10001:10001
VOLUME /var/lib/esker
EXPOSE 2379
ENTRYPOINT ["esker"]
# A cluster of one node with mutual TLS, for clients on the host. Nodes of a larger cluster need their own arguments.
CMD ["start", "--certs-dir=/etc/esker/certs", "--data-dir=/var/lib/esker", "--listen=0.0.0.0:2379", "--advertise=127.0.0.1:2379", "--join=127.0.0.1:2379"]
