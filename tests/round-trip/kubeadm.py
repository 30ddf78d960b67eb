"""Uses kubeadm to issue the certificates in pki/, and to check an external etcd."""

import json
from pathlib import Path

from programs import HOSTS, check, run


def configure(etcd: dict[str, object]) -> str:
    """Writes a configuration with the given `etcd` section, and returns its path."""
    here = Path.cwd()
    node = {
        "kind": "InitConfiguration",
        # kubeadm rejects a loopback address here. It only writes this one into certificates.
        "localAPIEndpoint": {"advertiseAddress": "192.0.2.1"},
        "nodeRegistration": {"name": "localhost", "criSocket": f"unix://{here}/no-runtime.sock"},
    }
    cluster = {
        "kind": "ClusterConfiguration",
        "kubernetesVersion": run("kubeadm version -o short", quiet=True).strip().partition("-")[0],
        "certificatesDir": f"{here}/pki",
        "apiServer": {"certSANs": HOSTS},
        "etcd": etcd,
    }
    documents = [json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4", **part}) for part in (node, cluster)]
    Path("kubeadm.yaml").write_text("".join(f"---\n{document}\n" for document in documents))
    return "kubeadm.yaml"


def issue_certificates() -> None:
    config = configure({"local": {"serverCertSANs": HOSTS, "peerCertSANs": HOSTS}})
    run(f"kubeadm init phase certs all --config {config}", quiet=True)


def check_external_etcd(urls: list[str]) -> None:
    pki = Path("pki").absolute()
    external = {
        "endpoints": urls,
        "caFile": f"{pki}/etcd/ca.crt",
        "certFile": f"{pki}/apiserver-etcd-client.crt",
        "keyFile": f"{pki}/apiserver-etcd-client.key",
    }
    # This machine is no Kubernetes node, so other checks fail. kubeadm names each failed check in a warning.
    preflight = f"kubeadm init phase preflight --config {configure({'external': external})} --dry-run -v 1"
    output = run(f"sh -c 'KUBEADM_INIT_DRYRUN_DIR=. {preflight} --ignore-preflight-errors all 2>&1'", quiet=True)
    check("validating the external etcd version" in output, f"kubeadm did not check etcd:\n{output}")
    check("ExternalEtcd" not in output, f"kubeadm rejects the endpoints:\n{output}")
    print(f"kubeadm accepts {', '.join(urls)} as an external etcd.")
