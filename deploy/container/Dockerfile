# Build this image with `make image`. For a reproducible build, pin PYTHON_IMAGE to a digest.
ARG PYTHON_IMAGE=python:3.13-slim

FROM ${PYTHON_IMAGE} AS tools
ENV PIP_NO_CACHE_DIR=1 PIP_DISABLE_PIP_VERSION_CHECK=1
COPY requirements.lock /source/
COPY deploy/packages.py /source/deploy/
RUN python -m venv /opt/build \
    && python /source/deploy/packages.py list build >/source/build.lock \
    && /opt/build/bin/pip install --require-hashes --only-binary :all: -r /source/build.lock \
    && python -m venv --without-pip /opt/acp

# The dependencies and the project are separate layers, so a change to the source rebuilds only the small one.
FROM tools AS dependencies
RUN python /source/deploy/packages.py list runtime >/source/runtime.lock \
    && /opt/build/bin/pip --python /opt/acp/bin/python install --require-hashes --only-binary :all: -r /source/runtime.lock

FROM tools AS project
WORKDIR /source
# The wheel omits the files that .gitignore names.
COPY pyproject.toml README.md .gitignore ./
COPY proto proto
COPY src/agent_consensus src/agent_consensus
COPY src/replication src/replication
COPY deploy/container/acp-probe /project/opt/acp/bin/
COPY deploy/examples/executors/kubernetes.py /project/opt/acp/executors/
# The last command makes the image independent of the umask with which the repository was cloned.
RUN /opt/build/bin/pip wheel --no-deps --no-build-isolation --no-index --wheel-dir dist . \
    && /opt/build/bin/pip --python /opt/acp/bin/python install --no-deps --no-index --no-warn-script-location \
        --root /project dist/*.whl \
    && chmod -R u=rwX,go=rX /project \
    && chmod 0755 /project/opt/acp/bin/* /project/opt/acp/executors/*

FROM ${PYTHON_IMAGE}
# The base image has no bytecode for the standard library, and a read-only container could never cache it.
# /state is for the volume of `acp dev`, which runs with the user ID of the host.
RUN python -m compileall -q -x '/(test|site-packages|idlelib|tkinter|turtledemo)/' \
        "$(python -c 'import sysconfig; print(sysconfig.get_path("stdlib"))')" \
    && groupadd --gid 10001 acp \
    && useradd --uid 10001 --gid 10001 --home-dir /var/lib/acp --no-create-home --shell /usr/sbin/nologin acp \
    && install -d -o acp -g acp -m 0700 /var/lib/acp \
    && install -d -m 1777 /state
# Mount a volume here. Processes write only to this directory and to /tmp, so the root file system can be read-only.
WORKDIR /var/lib/acp
COPY --from=dependencies /opt/acp /opt/acp
COPY --from=project /project/opt/acp /opt/acp
# ACP_CONTAINER lets the permission checks accept world-writable volumes, and read-only files of the host's users.
ENV ACP_CONTAINER=1 PATH=/opt/acp/bin:$PATH PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
USER 10001:10001
EXPOSE 7001 9101
# Check only liveness, because restarting a node cannot restore a lost quorum.
HEALTHCHECK --interval=10s --timeout=5s --start-period=60s CMD ["acp-probe", "9101", "/livez"]
CMD ["acp", "--help"]

ARG REVISION=""
LABEL org.opencontainers.image.title="Agent Consensus" \
    org.opencontainers.image.description="Byzantine fault-tolerant approvals and a kill switch for AI agents" \
    org.opencontainers.image.version="0.5.0" \
    org.opencontainers.image.revision="${REVISION}"
