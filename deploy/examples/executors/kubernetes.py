#!/usr/bin/env python3
"""Stops agents that are Deployments of one namespace: the target, and all agents below it.

    AGENTS_NAMESPACE=agents acp service execute --node-dir fence-1 --command deploy/examples/executors/kubernetes.py

terminate   scales the Deployment to zero, and waits until its last pod is gone
isolate     cuts its pods off the network, and looks whether another NetworkPolicy still lets something through
reconnect   takes that policy away; what was scaled to zero is for you to start

A Deployment names its agent in the annotation `agent-consensus/agent` (crew-7/researcher), or else is named like it.
`isolate` and `reconnect` are actions to add to the cluster's rules: a quarantine closes gates, and reaches no executor.

Exit code 0: the effect is there; 75: a part of it; 1: not. The service account may get and list deployments and pods,
patch deployments/scale, and do everything with networkpolicies. Policies have an effect only where the network plugin
enforces them, which nobody can see here: try it once.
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
DEPLOYMENTS = f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments"
PODS = f"/api/v1/namespaces/{NAMESPACE}/pods"
POLICIES = f"/apis/networking.k8s.io/v1/namespaces/{NAMESPACE}/networkpolicies"


def call(method, path, body=None):
    """What the API answers; None if there is no such thing. Anything else that goes wrong ends this as failed."""
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    token = (ACCOUNT / "token").read_text().strip()
    headers = {"Authorization": f"Bearer {token}", "Content-Type": kind}
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(API + path, data, headers, method=method)  # noqa: S310  # the operator's address
    trusted = ssl.create_default_context(cafile=ACCOUNT / "ca.crt") if API.startswith("https") else None
    try:
        with urllib.request.urlopen(request, timeout=10, context=trusted) as answer:  # noqa: S310
            return json.load(answer)
    except urllib.error.HTTPError as error:
        if error.code == 404:
            return None
        raise


def terminate(name, labels):
    """Scale to zero. What is still wrong."""
    call("PATCH", f"{DEPLOYMENTS}/{name}/scale", {"spec": {"replicas": 0}})
    give_up = time.monotonic() + SECONDS
    while left := [pod for pod in call("GET", PODS)["items"] if covers(labels, pod["metadata"].get("labels", {}))]:
        if time.monotonic() > give_up:
            return f"{name} still has {len(left)} pods"
        time.sleep(0.2)
    return ""


def isolate(name, labels):
    """Deny all traffic. Policies add up: what another one allows stays allowed."""
    spec = {"podSelector": {"matchLabels": labels}, "policyTypes": ["Ingress", "Egress"]}
    policy = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": {"name": policy_of(name)}}
    if call("PUT", f"{POLICIES}/{policy_of(name)}", {**policy, "spec": spec}) is None:
        call("POST", POLICIES, {**policy, "spec": spec})
    policies = {each["metadata"]["name"]: each["spec"] for each in call("GET", POLICIES)["items"]}
    if policy_of(name) not in policies:
        sys.exit(f"{name} is not cut off: its policy is gone again")
    allowing = [
        other
        for other, each in policies.items()
        if (each.get("ingress") or each.get("egress")) and may_select(each, labels)
    ]
    return f"{name} is cut off but for what {', '.join(allowing)} allows" if allowing else ""


def reconnect(name, _labels):
    """Take the policy away."""
    call("DELETE", f"{POLICIES}/{policy_of(name)}")
    if call("GET", f"{POLICIES}/{policy_of(name)}") is not None:
        return f"{name} is still cut off"
    return "" if call("GET", f"{DEPLOYMENTS}/{name}")["spec"]["replicas"] else f"{name} has no pods: scale it up"


def policy_of(name):
    """A policy for each target, so that an agent and its parent are isolated and reconnected independently."""
    return f"stop-{name}.{hashlib.sha256(order['target'].encode()).hexdigest()[:16]}"


def is_below(target, metadata):
    """Whether a Deployment is the target, or an agent below it."""
    agent = metadata.get("annotations", {}).get("agent-consensus/agent", metadata["name"])
    return target in ("*", agent) or agent.startswith(f"{target}/")


def covers(selector, labels):
    """Whether a selector of labels selects a pod."""
    return selector.items() <= labels.items()


def may_select(spec, labels):
    """Whether a policy may select pods with these labels, and perhaps others that are not known here."""
    wanted = spec.get("podSelector", {}).get("matchLabels", {})
    return all(labels.get(key, value) == value for key, value in wanted.items())


order = json.load(sys.stdin)
act = {"terminate": terminate, "isolate": isolate, "reconnect": reconnect}.get(order["action"])
if act is None:
    sys.exit(f"there is no way here to {order['action']} an agent")
found = {each["metadata"]["name"]: each for each in call("GET", DEPLOYMENTS)["items"]}
names = [name for name, each in found.items() if is_below(order["target"], each["metadata"])]
if not names and order["target"] != "*":
    sys.exit(f"{NAMESPACE} has no Deployment {order['target']}")
problems = {name: act(name, found[name]["spec"]["selector"]["matchLabels"]) for name in names}
print("; ".join(filter(None, problems.values())) or f"{order['action']}: done and checked")
if any(problems.values()):
    sys.exit(1 if act is terminate and all(problems.values()) else 75)
