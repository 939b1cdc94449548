#!/usr/bin/env python3
"""Stop or isolate an agent and its sub-agents that run as Deployments in one Kubernetes namespace.

    AGENTS_NAMESPACE=agents acp service execute --node-dir fence-1 --command deploy/examples/executors/kubernetes.py

The script handles these actions:

- `terminate` scales the Deployment to zero, deletes its pods with a grace period of one second, and waits until the
  last pod is gone.
- `isolate` blocks the pods' network traffic, and checks whether another NetworkPolicy still allows some traffic.
- `reconnect` removes that block. It does not scale a Deployment back up.

The annotation `agent-consensus/agent` gives a Deployment's agent name, which defaults to the Deployment's name. Add
`isolate` and `reconnect` to the voting rules as custom actions. A quarantine is enforced by gates and never reaches an
executor.

The exit code is 0 for success, 75 for partial success and 1 for failure. The service account needs to get and list
deployments and pods, delete pods, patch deployments/scale, and manage networkpolicies. The script cannot check that the
network plugin enforces NetworkPolicies, so test the isolation once.
"""

import hashlib
import json
import os
import ssl
import sys
import time
import urllib.error
import urllib.request
from pathlib import Path

ACCOUNT = Path(os.environ.get("SERVICE_ACCOUNT", "/var/run/secrets/kubernetes.io/serviceaccount"))
API = os.environ.get("KUBERNETES_API", "https://kubernetes.default.svc")
NAMESPACE = os.environ.get("AGENTS_NAMESPACE", "agents")
SECONDS = float(os.environ.get("SECONDS_FOR_PODS", "50"))
GRACE_SECONDS = 1  # With 0, the API server would remove a pod before its containers have stopped.
DEPLOYMENTS = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments"
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
POLICIES = f"/apis/networking.k8s.io/v1/namespaces/{NAMESPACE}/networkpolicies"


def call(method, path, body=None):
    """Call the Kubernetes API and return the response, or None for HTTP 404. Any other error fails the action."""
    content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
    token = (ACCOUNT / "token").read_text().strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": content_type}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(API + path, data, headers, method=method)  # noqa: S310  # the operator's address
    tls_context = ssl.create_default_context(cafile=ACCOUNT / "ca.crt") if API.startswith("https") else None
    try:
        with urllib.request.urlopen(request, timeout=10, context=tls_context) as response:  # noqa: S310
            return json.load(response)
    except urllib.error.HTTPError as error:
        if error.code == 404:
            return None
        raise


def terminate(name, labels):
    """Scale a Deployment to zero. Return a description of any remaining problem, or an empty string."""
    call("PATCH", f"{DEPLOYMENTS}/{name}/scale", {"spec": {"replicas": 0}})
    deadline = time.monotonic() + SECONDS
    while left := [pod for pod in call("GET", PODS)["items"] if covers(labels, pod["metadata"].get("labels", {}))]:
        for pod in left:  # An agent that ignores SIGTERM must not run for its own grace period.
            if pod["metadata"].get("deletionGracePeriodSeconds", GRACE_SECONDS + 1) > GRACE_SECONDS:
                call("DELETE", f"{PODS}/{pod['metadata']['name']}?gracePeriodSeconds={GRACE_SECONDS}")
        if time.monotonic() > deadline:
            return f"{name} still has {len(left)} pods"
        time.sleep(0.2)
    return ""


def isolate(name, labels):
    """Deny all traffic of a Deployment's pods. Traffic that another NetworkPolicy allows stays allowed."""
    spec = {"podSelector": {"matchLabels": labels}, "policyTypes": ["Ingress", "Egress"]}
    policy = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": policy_name(name)}}
    if call("PUT", f"{POLICIES}/{policy_name(name)}", {**policy, "spec": spec}) is None:
        call("POST", POLICIES, {**policy, "spec": spec})
    policies = {item["metadata"]["name"]: item["spec"] for item in call("GET", POLICIES)["items"]}
    if policy_name(name) not in policies:
        sys.exit(f"{name} is not isolated: its NetworkPolicy was deleted")
    allowing = [
        other
        for other, other_spec in policies.items()
        if (other_spec.get("ingress") or other_spec.get("egress")) and may_select(other_spec, labels)
    ]
    return f"{name} is isolated, except for traffic allowed by {', '.join(allowing)}" if allowing else ""


def reconnect(name, _labels):
    """Delete the NetworkPolicy that isolates a Deployment."""
    call("DELETE", f"{POLICIES}/{policy_name(name)}")
    if call("GET", f"{POLICIES}/{policy_name(name)}") is not None:
        return f"{name} is still isolated"
    return "" if call("GET", f"{DEPLOYMENTS}/{name}")["spec"]["replicas"] else f"{name} has no pods: scale it up"


def policy_name(name):
    """Return the NetworkPolicy's name.

    The name includes the target, so that an agent and its parent are isolated independently.
    """
    return f"stop-{name}.{hashlib.sha256(decision['target'].encode()).hexdigest()[:16]}"


def runs_target(target, metadata):
    """Return whether a Deployment runs the target agent or one of its sub-agents."""
    agent = metadata.get("annotations", {}).get("agent-consensus/agent", metadata["name"])
    return target in ("*", agent) or agent.startswith(f"{target}/")


def covers(selector, labels):
    """Return whether a label selector matches a pod's labels."""
    return selector.items() <= labels.items()


def may_select(spec, labels):
    """Return whether a NetworkPolicy could select pods that have these labels and possibly others."""
    wanted = spec.get("podSelector", {}).get("matchLabels", {})
    return all(labels.get(key, value) == value for key, value in wanted.items())


decision = json.load(sys.stdin)
act = {"terminate": terminate, "isolate": isolate, "reconnect": reconnect}.get(decision["action"])
if act is None:
    sys.exit(f"this executor does not support the action {decision['action']}")
deployments = {item["metadata"]["name"]: item for item in call("GET", DEPLOYMENTS)["items"]}
names = [name for name, item in deployments.items() if runs_target(decision["target"], item["metadata"])]
if not names and decision["target"] != "*":
    sys.exit(f"{NAMESPACE} has no Deployment {decision['target']}")
problems = {name: act(name, deployments[name]["spec"]["selector"]["matchLabels"]) for name in names}
print("; ".join(filter(None, problems.values())) or f"{decision['action']}: done and checked")
if any(problems.values()):
    sys.exit(1 if act is terminate and all(problems.values()) else 75)
