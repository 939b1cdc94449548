# Build from the root of the repository: docker build -f deploy/container/Dockerfile -t agent-consensus .
# For reproducible builds, pin PYTHON_IMAGE to a digest (python:3.13-slim@sha256:...).
ARG PYTHON_IMAGE=python:3.13-slim

FROM ${PYTHON_IMAGE} AS build
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
RUN python -m venv /opt/acp
WORKDIR /source
# The lock file pins every dependency by hash. The project itself is installed without dependencies.
COPY requirements.lock ./
RUN /opt/acp/bin/pip install --require-hashes --only-binary :all: -r requirements.lock
COPY pyproject.toml README.md ./
COPY src ./src
# The monitor's `models` profile needs --build-arg WITH_MODELS=true.
ARG WITH_MODELS=false
RUN /opt/acp/bin/pip install --no-deps --no-build-isolation --no-index . \
    && /opt/acp/bin/pip uninstall --yes hypothesis import-linter kubernetes-validate mypy mypy-protobuf \
       pillow playwright pytest pytest-timeout pytest-xdist ruff types-grpcio types-protobuf types-pyyaml z3-solver grpcio-tools \
       griffelib ml-dtypes ocsf-json-schema onnx pymdown-extensions zensical zensical-ui \
    && if [ "$WITH_MODELS" != true ]; then /opt/acp/bin/pip uninstall --yes \
       filelock flatbuffers fsspec hf-xet huggingface-hub numpy onnxruntime tokenizers tqdm; fi \
    && /opt/acp/bin/pip uninstall --yes pip

FROM ${PYTHON_IMAGE}
RUN useradd --system --uid 10001 --home-dir /var/lib/acp --create-home --shell /usr/sbin/nologin acp \
    && chmod 0700 /var/lib/acp
COPY --from=build /opt/acp /opt/acp
COPY deploy/container/node.sh deploy/container/bootstrap.sh /opt/acp/bin/
ENV PATH=/opt/acp/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
# Every acp command in the container uses the node's credentials.
ENV ACP_NODE_DIR=/var/lib/acp/node
USER 10001:10001
WORKDIR /var/lib/acp
# The node writes only to this volume, so the container can run with a read-only root file system.
VOLUME ["/var/lib/acp"]
EXPOSE 7001
# Check only liveness. Restarting a node cannot restore a lost quorum.
HEALTHCHECK --interval=30s --timeout=10s --start-period=30s --retries=3 \
    CMD ["acp", "node", "health"]
STOPSIGNAL SIGTERM
ENTRYPOINT ["sh", "/opt/acp/bin/node.sh"]
