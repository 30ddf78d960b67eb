"""The clusters of etcd and Maree-DB. Both use the certificates that kubeadm has issued for etcd."""

import json
from pathlib import Path

from programs import HOSTS, Server, check, run, wait_until

APISERVER_CLIENT = "pki/apiserver-etcd-client"
# Backup jobs of kubeadm's clusters commonly use this certificate.
BACKUP_CLIENT = "pki/etcd/healthcheck-client"


class Store:
    """Three servers of the etcd API."""

    def __init__(self, name: str, port: int) -> None:
        self.name = name
        self.port = port
        self.addresses = [f"{host}:{port}" for host in HOSTS]
        self.urls = [f"https://{address}" for address in self.addresses]
        self.servers: list[Server] = []

    def etcdctl(self, arguments: str, *, client: str = APISERVER_CLIENT, quiet: bool = False) -> str:
        access = f"--endpoints {self.urls[0]} --cacert pki/etcd/ca.crt --cert {client}.crt --key {client}.key"
        return run(f"etcdctl {access} --dial-timeout 30s --command-timeout 60s {arguments}", quiet=quiet)

    def save_snapshot(self, file: str) -> None:
        self.etcdctl(f"snapshot save {file}", client=BACKUP_CLIENT)

    def contents(self) -> tuple[int, dict[str, object]]:
        """Returns the revision, and all keys and leases. A key comes with its value, revisions, version and lease."""
        response = json.loads(self.etcdctl("get '' --prefix -w json", quiet=True))
        records: dict[str, object] = {f"key {record['key']}": record for record in response["kvs"]}
        for lease in self.etcdctl("lease list", quiet=True).splitlines()[1:]:
            status = json.loads(self.etcdctl(f"lease timetolive {lease} -w json", quiet=True))
            records[f"lease {lease}"] = status["granted-ttl"]
        return response["header"]["revision"], records

    def check_is_copy_of(self, source: "Store") -> None:
        (source_revision, expected), (revision, found) = source.contents(), self.contents()
        check(revision >= source_revision, f"the revision went back from {source_revision} to {revision}")
        check(any(name.startswith("lease") for name in expected), f"{source.name} has no leases to compare")
        for name in expected | found:
            check(found.get(name) == expected.get(name), f"{name} was {expected.get(name)}, and is {found.get(name)}")
        print(f"{self.name} has all {len(found)} keys and leases of revision {source_revision}, at {revision}.")

    def stop(self) -> None:
        for server in self.servers:
            server.stop()


class Etcd(Store):
    def member_options(self, member: int) -> str:
        """Returns the options that etcd and `etcdutl snapshot restore` share."""
        peers = [f"https://{host}:{self.port + 1}" for host in HOSTS]
        cluster = ",".join(f"etcd{index}={url}" for index, url in enumerate(peers))
        return (
            f"--name etcd{member} --data-dir {self.name}-{member} --initial-cluster {cluster} "
            f"--initial-advertise-peer-urls {peers[member]}"
        )

    def start(self) -> None:
        for member, (host, url) in enumerate(zip(HOSTS, self.urls, strict=True)):
            line = f"""etcd {self.member_options(member)} --listen-peer-urls https://{host}:{self.port + 1}
                --listen-client-urls {url} --advertise-client-urls {url} --client-cert-auth
                --cert-file pki/etcd/server.crt --key-file pki/etcd/server.key --trusted-ca-file pki/etcd/ca.crt
                --peer-cert-file pki/etcd/peer.crt --peer-key-file pki/etcd/peer.key
                --peer-trusted-ca-file pki/etcd/ca.crt"""
            self.servers.append(Server(f"{self.name}-{member}", line))
        wait_until(
            f"{self.name} is healthy", lambda: self.etcdctl("endpoint health --cluster", quiet=True), *self.servers
        )

    def start_from(self, snapshot: str) -> None:
        """Follows "Go back to etcd" in docs/etcd-snapshots.md."""
        for member in range(len(HOSTS)):
            run(f"etcdutl snapshot restore {snapshot} {self.member_options(member)}", quiet=True)
        self.start()
        self.etcdctl("defrag --cluster")


class MareeDb(Store):
    # Runs as root on the first node.
    CLI = "maree-db-cli --config node0/maree-db.toml"

    def start(self) -> None:
        """Follows "Prepare" in docs/move-from-etcd.md, and the pages that it links to."""
        run("maree-db-cli cert init")
        run("maree-db-cli cert issue " + " ".join(f"node{index}={host}" for index, host in enumerate(HOSTS)))
        for index, host in enumerate(HOSTS):
            config = self.configure(f"node{index}", host)
            run(f"maree-db-server --config {config} --check")
            self.servers.append(Server(f"node{index}", f"maree-db-server --config {config}"))
        wait_until("the cluster is healthy", lambda: run(f"{self.CLI} cluster wait --healthy"), *self.servers)
        run(f"{self.CLI} user add kube-apiserver-etcd-client --no-password --etcd-write ''")
        run(f"{self.CLI} user add kube-etcd-healthcheck-client --no-password --power backup")
        run(f"{self.CLI} user add patroni --no-password --etcd-write /service/")
        run(f"{self.CLI} auth close")

    def configure(self, node: str, host: str) -> Path:
        """Enables TLS, and then the etcd API with the certificates of etcd."""
        here = Path.cwd()
        config = here / node / "maree-db.toml"
        config.parent.mkdir()
        config.write_text(f"""
[server]
data_dir = "{here}/{node}/data"
listen_addr = "{host}"

[cluster]
enabled = true
node_id = "{node}"
peers = {json.dumps([f"{peer}:7001" for peer in HOSTS if peer != host])}

[tls]
file = "{here}/{node}/node.pem"
""")
        run(f"maree-db-cli --config {config} cert install {node}.pem --mode required")
        config.write_text(f"""{config.read_text()}
[etcd]
enabled = true
await_data = true
port = {self.port}
cert_file = "{here}/pki/etcd/server.crt"
key_file = "{here}/pki/etcd/server.key"
client_ca_file = "{here}/pki/etcd/ca.crt"
""")
        return config

    def import_command(self, source: Store) -> str:
        return (
            f"{self.CLI} import --etcd {source.urls[0]} --space etcd --etcd-ca pki/etcd/ca.crt "
            f"--etcd-cert {APISERVER_CLIENT}.crt --etcd-key {APISERVER_CLIENT}.key"
        )
