"""A real Kubernetes API server, without controllers or kubelets."""

import json
import os
import secrets
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from servers import BINARY, ROOT, reserved_port

from support import eventually, run, running, tool

CHART = ROOT / "deploy/helm/pgcapture"
NAMESPACE = "cdc"
CUSTOM_KINDS = {
    "monitoring.coreos.com": ("ServiceMonitor", "PrometheusRule"),
    "cert-manager.io": ("Certificate", "Issuer"),
}


class Kubernetes:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        # Helm and kubectl must never see the user's own cluster.
        self.env = {
            "KUBECONFIG": f"{directory}/kubeconfig",
            "KUBECACHEDIR": f"{directory}/cache",
            "PATH": f"{BINARY.parent}:{os.environ['PATH']}",
            **{name: "" for name in os.environ if name.startswith("HELM_")},
        }

    def shell(self, script: str) -> str:
        return run("sh", "-ec", script, env=self.env, cwd=self.directory)

    def kubectl(self, *arguments: str, stdin: str = "") -> str:
        return run(tool("kubectl"), f"--namespace={NAMESPACE}", *arguments, env=self.env, stdin=stdin)

    def helm(self, *arguments: str | Path) -> str:
        return run(tool("helm"), f"--namespace={NAMESPACE}", *arguments, env=self.env)

    def get(self, name: str) -> Any:
        return json.loads(self.kubectl("get", name, "--output=json"))

    def create(self, resource: dict[str, Any]) -> None:
        self.kubectl("create", "--filename=-", stdin=json.dumps(resource))

    def wait_for_schemas(self) -> None:
        """Has the server build its OpenAPI documents, which it does on the first request after a change.

        On a busy machine that takes longer than the fixed timeout with which kubectl and Helm validate a resource.
        """
        for version in ("v2", "v3"):
            eventually(partial(self.kubectl, "get", f"--raw=/openapi/{version}"))

    def define_custom_resources(self) -> None:
        """Defines the kinds of cert-manager and the Prometheus Operator, without their schemas."""
        schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
        version = {"name": "v1", "served": True, "storage": True, "schema": schema}
        definitions = [
            {
                "apiVersion": "apiextensions.k8s.io/v1",
                "kind": "CustomResourceDefinition",
                "metadata": {"name": f"{kind.lower()}s.{group}"},
                "spec": {
                    "group": group,
                    "scope": "Namespaced",
                    "names": {"kind": kind, "plural": f"{kind.lower()}s"},
                    "versions": [version],
                },
            }
            for group, kinds in CUSTOM_KINDS.items()
            for kind in kinds
        ]
        self.create({"apiVersion": "v1", "kind": "List", "items": definitions})
        eventually(lambda: self.kubectl("wait", "crd", "--all", "--for=condition=Established"))
        self.wait_for_schemas()


@contextmanager
def run_kubernetes(directory: Path) -> Iterator[Kubernetes]:
    with ExitStack() as stack:
        etcd, peer, port = (stack.enter_context(reserved_port()) for _ in range(3))
        etcd_url, peer_url = f"http://127.0.0.1:{etcd}", f"http://127.0.0.1:{peer}"
        token = secrets.token_hex()
        (directory / "tokens.csv").write_text(f"{token},admin,1,system:masters\n")
        run(tool("openssl"), "genrsa", "-out", directory / "accounts.key", "2048")
        etcd_command = [
            tool("etcd"),
            "--data-dir=etcd",
            f"--listen-client-urls={etcd_url}",
            f"--advertise-client-urls={etcd_url}",
            f"--listen-peer-urls={peer_url}",
            f"--initial-advertise-peer-urls={peer_url}",
            f"--initial-cluster=default={peer_url}",
        ]
        server_command = [
            tool("kube-apiserver"),
            f"--etcd-servers={etcd_url}",
            f"--secure-port={port}",
            "--bind-address=127.0.0.1",
            "--advertise-address=127.0.0.1",
            "--endpoint-reconciler-type=none",
            "--cert-dir=api",
            "--token-auth-file=tokens.csv",
            "--service-cluster-ip-range=10.0.0.0/24",
            "--service-account-key-file=accounts.key",
            "--service-account-signing-key-file=accounts.key",
            "--service-account-issuer=test",
        ]
        stack.enter_context(running(etcd_command, directory / "etcd.log"))
        stack.enter_context(running(server_command, directory / "kube-apiserver.log"))
        server = {"server": f"https://127.0.0.1:{port}", "certificate-authority": f"{directory}/api/apiserver.crt"}
        config = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (directory / "kubeconfig").touch(mode=0o600)
        (directory / "kubeconfig").write_text(json.dumps(config))
        kubernetes = Kubernetes(directory)
        eventually(lambda: kubernetes.kubectl("get", "--raw=/readyz"))
        kubernetes.wait_for_schemas()
        yield kubernetes
