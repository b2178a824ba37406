# Minimal sidecar image: docker build -f examples/deploy/Dockerfile -t toa-outbox .

FROM rust:1-bookworm AS build
WORKDIR /src
COPY . .
# Added to the default features. packages/build.sh has the same list. OpenSSL is linked statically,
# so the final image needs no libssl.
ARG FEATURES=aws,kafka-vendored,mongodb-cloud-auth,nats,opentelemetry
RUN cargo build --release --locked --features "$FEATURES" --bin toa-outbox
RUN python3 packages/licenses.py "$(rustc --print host-tuple)" "$FEATURES" >THIRD-PARTY.txt

FROM debian:bookworm-slim
# Root certificates for TLS connections to servers signed by a public CA.
COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/
COPY --from=build /src/target/release/toa-outbox /usr/local/bin/
COPY --from=build /src/LICENSE-* /src/THIRD-PARTY.txt /usr/share/doc/toa-outbox/
# Run as an unprivileged user.
USER 65532:65532
# Serves /livez, /readyz and /metrics when run with `--listen 0.0.0.0:9464`.
EXPOSE 9464
ENTRYPOINT ["toa-outbox"]
CMD ["run"]
