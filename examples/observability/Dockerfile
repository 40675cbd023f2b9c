FROM rust:1.100-slim-trixie AS build
WORKDIR /src
COPY Cargo.toml Cargo.lock ./
COPY src src
COPY cli cli
COPY examples examples
COPY benches benches
COPY tests tests
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --locked --release --example orders && cp target/release/examples/orders /orders

FROM debian:trixie-slim
COPY --from=build /orders /usr/local/bin/orders
USER nobody
CMD ["orders"]
