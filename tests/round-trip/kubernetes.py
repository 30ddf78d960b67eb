"""A kube-apiserver, and clients that keep writing to it and remember what was acknowledged."""

import contextlib
import http.client
import itertools
import json
import ssl
import threading
import time
from dataclasses import dataclass, field
from typing import Any

from programs import HOSTS, Failure, Server, check, wait_until
from stores import APISERVER_CLIENT, Store

NAMESPACE = "/api/v1/namespaces/default"
WRITE_INTERVAL_S = 0.2
# The number of writes that show that the API works on a store.
WRITES_PER_STAGE = 20
# The objects that each client creates at the start, and the size of their data.
INITIAL_OBJECTS = 200
INITIAL_OBJECT_BYTES = 2000


class ApiServer:
    def __init__(self, store: Store) -> None:
        self.tls = ssl.create_default_context(cafile="pki/ca.crt")
        self.tls.load_cert_chain("pki/apiserver-kubelet-client.crt", "pki/apiserver-kubelet-client.key")
        self.start(store)

    def start(self, store: Store) -> None:
        """Starts the server. Only its endpoints depend on the store."""
        line = f"""kube-apiserver --etcd-servers={",".join(store.urls)} --etcd-cafile=pki/etcd/ca.crt
            --etcd-certfile={APISERVER_CLIENT}.crt --etcd-keyfile={APISERVER_CLIENT}.key
            --bind-address={HOSTS[0]} --advertise-address={HOSTS[0]} --endpoint-reconciler-type=none
            --tls-cert-file=pki/apiserver.crt --tls-private-key-file=pki/apiserver.key --client-ca-file=pki/ca.crt
            --service-account-issuer=https://{HOSTS[0]} --service-account-key-file=pki/sa.pub
            --service-account-signing-key-file=pki/sa.key --service-cluster-ip-range=127.0.92.0/24"""
        self.server = Server(f"kube-apiserver-on-{store.name}", line)

    def wait_until_ready(self) -> None:
        wait_until("kube-apiserver is ready", lambda: self.send("GET", "/readyz"), self.server)
        wait_until("the default namespace exists", lambda: self.send("GET", NAMESPACE), self.server)

    def send(self, method: str, path: str, body: object = None) -> str:
        connection = http.client.HTTPSConnection(HOSTS[0], 6443, context=self.tls, timeout=60)
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        try:
            connection.request(method, path, None if body is None else json.dumps(body), {"Content-Type": content_type})
            response = connection.getresponse()
            text = response.read().decode()
        except (OSError, http.client.HTTPException) as error:
            raise Failure(f"{method} {path}: {error!r}") from error
        finally:
            connection.close()
        check(response.status < 300, f"{method} {path}: {response.status} {text}")
        return text

    def call(self, method: str, resource: str, body: object = None) -> Any:
        return json.loads(self.send(method, f"{NAMESPACE}/{resource}", body))

    def create_events(self, prefix: str, count: int) -> None:
        """Creates objects that kube-apiserver attaches to a lease."""
        for number in range(count):
            metadata = {"name": f"{prefix}-{number}"}
            self.call("POST", "events", {"metadata": metadata, "involvedObject": {"namespace": "default"}})


@dataclass
class Client:
    """A thread that sends one write at a time, to objects of its own."""

    name: str
    # The resource versions of its acknowledged writes, in their order.
    versions: list[int] = field(default_factory=list)
    lock: threading.Lock = field(default_factory=threading.Lock)


class ObjectWriter:
    """Creates, changes and deletes ConfigMaps with several clients, also while the API is unavailable."""

    def __init__(self, api: ApiServer, clients: int) -> None:
        self.api = api
        # Each object as it was last acknowledged, or None after its deletion.
        self.acknowledged: dict[str, object] = {}
        # For an object whose last write failed, the data that it has if that write took effect nevertheless.
        self.in_doubt: dict[str, object] = {}
        self.clients = [Client(f"load-{number}") for number in range(clients)]
        for client in self.clients:
            threading.Thread(target=self.keep_writing, args=[client], daemon=True).start()

    def keep_writing(self, client: Client) -> None:
        for number in range(INITIAL_OBJECTS):
            name = f"{client.name}-initial-{number}"
            body = {"metadata": {"name": name}, "data": {"state": "x" * INITIAL_OBJECT_BYTES}}
            self.write(client, name, "POST", "configmaps", body)
        for number in itertools.count():
            name = f"{client.name}-{number}"
            path = f"configmaps/{name}"
            writes: list[tuple[str, str, dict[str, Any] | None]] = [
                ("POST", "configmaps", {"metadata": {"name": name}, "data": {"state": "created"}}),
                ("PATCH", path, {"data": {"state": "changed"}}),
                ("DELETE", path, None),
            ]
            for write in writes[: 1 + number % len(writes)]:
                time.sleep(WRITE_INTERVAL_S)
                if not self.write(client, name, *write):
                    break

    def write(self, client: Client, name: str, method: str, path: str, body: dict[str, Any] | None) -> bool:
        with client.lock:
            try:
                stored = self.api.call(method, path, body)
            except Failure:
                self.in_doubt[name] = body and body["data"]
                return False
            self.acknowledged[name] = stored if body else None
            if body:
                client.versions.append(int(stored["metadata"]["resourceVersion"]))
            return True

    def wait_for_writes(self) -> None:
        goals = [(client, max(len(client.versions), INITIAL_OBJECTS) + WRITES_PER_STAGE) for client in self.clients]
        wait_until(
            "kube-apiserver accepts writes",
            lambda: all(len(client.versions) >= goal for client, goal in goals),
            self.api.server,
        )

    def verify(self) -> None:
        """Checks that the objects are exactly as they were acknowledged, and that resource versions only grew."""
        self.wait_for_writes()
        with contextlib.ExitStack() as locks:
            for client in self.clients:
                locks.enter_context(client.lock)
            listed = self.api.call("GET", "configmaps")
            kind = {"kind": "ConfigMap", "apiVersion": "v1"}
            found = {item["metadata"]["name"]: item | kind for item in listed["items"]}
            for name in self.acknowledged | found:
                expected, actual = self.acknowledged.get(name), found.get(name)
                has_failed_write = name in self.in_doubt and self.in_doubt[name] == (actual and actual["data"])
                check(actual == expected or has_failed_write, f"{name} was acknowledged as {expected}, but is {actual}")
            version = int(listed["metadata"]["resourceVersion"])
            for client in self.clients:
                for earlier, later in itertools.pairwise(client.versions):
                    check(earlier < later, f"the resource version went from {earlier} to {later}")
                check(version >= client.versions[-1], f"a list at {version} follows a write at {client.versions[-1]}")
            print(f"All {len(found)} objects are intact at resource version {version}.")
