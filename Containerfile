# An x86-64 image with the binary, cuBLASLt, NCCL and rdma-core. scripts/image builds the equivalent for Apptainer.
#
#   podman build -t distkv .
#
# The licenses are in /usr/share/doc; NVIDIA's license for cuBLASLt limits how you may distribute the image.
FROM docker.io/library/rust:1.100-bookworm AS build
WORKDIR /src
COPY . .
RUN scripts/setup --cuda \
    && cargo build --profile dist --locked --bin distkv \
    && scripts/image-nvidia /image \
    && install -D -t /image/usr/local/bin target/dist/distkv \
    && install -D -m 644 -t /image/usr/share/doc/distkv LICENSE README.md \
    && python3 scripts/notices.py >/image/usr/share/doc/distkv/THIRD-PARTY-LICENSES

FROM docker.io/library/debian:bookworm-slim
RUN apt-get update \
    && apt-get install -y --no-install-recommends ca-certificates libstdc++6 libibverbs1 ibverbs-providers ibverbs-utils librdmacm1 \
    && rm -rf /var/lib/apt/lists/*
COPY --from=build /image/usr/ /usr/
# NVIDIA's container runtime reads these to add the host's driver.
ENV NVIDIA_VISIBLE_DEVICES=all NVIDIA_DRIVER_CAPABILITIES=compute,utility
ENTRYPOINT ["distkv"]
