"""A primary and a replica of PostgreSQL under Patroni, and a client that keeps writing to the primary."""

import json
import shutil
from functools import partial
from pathlib import Path

from programs import HOSTS, Server, check, run, wait_until
from stores import Store

MEMBERS = {"primary": HOSTS[0], "replica": HOSTS[1]}
PYTHON = "setpriv --reuid postgres --regid postgres --clear-groups patroni/venv/bin/python"
PATRONICTL = f"{PYTHON} -c 'from patroni.ctl import ctl; ctl()' -c patroni/primary.yml"


def psql(member: str) -> str:
    return f"psql --host {MEMBERS[member]} --username postgres --no-psqlrc --no-align --tuples-only"


def query(member: str, sql: str) -> str:
    return run(f'{psql(member)} --command "{sql}"', quiet=True).strip()


def rows(member: str) -> int:
    return int(query(member, "select count(*) from load"))


def roles() -> dict[str, tuple[str, int | None]]:
    """Returns each member's role and timeline. Every promotion starts a new timeline."""
    members = json.loads(run(f"{PATRONICTL} list --format json", quiet=True))
    return {member["Member"]: (member["Role"], member.get("TL")) for member in members}


class Patroni:
    def __init__(self, installation: Path, store: Store, scale: int) -> None:
        # The user postgres may have no access to the checkout.
        shutil.copytree(installation, "patroni/venv", symlinks=True)
        run(
            """openssl req -x509 -newkey rsa:2048 -nodes -CA pki/etcd/ca.crt -CAkey pki/etcd/ca.key -subj /CN=patroni
            -addext basicConstraints=CA:FALSE -addext extendedKeyUsage=clientAuth
            -keyout patroni/client.key -out patroni/client.crt""",
            quiet=True,
        )
        shutil.copy("pki/etcd/ca.crt", "patroni")
        run("chown -R postgres: patroni", quiet=True)
        self.servers: dict[str, Server] = {}
        self.start(store)
        query("primary", "create table load (at timestamptz)")
        # This one session must last for the whole test. It ends if PostgreSQL restarts or stops accepting writes.
        self.writer = Server("psql", f"{psql('primary')} --set ON_ERROR_STOP=1")
        self.writer.type(rf"insert into load values (now()) \watch {0.5 / scale:f}")

    def start(self, store: Store) -> None:
        """Starts Patroni, first on the primary."""
        for member, host in MEMBERS.items():
            server = Server(f"patroni-{member}", f"{PYTHON} -m patroni {self.configure(member, store)}")
            self.servers[member] = server
            probe = f"curl --fail --silent --show-error --max-time 30 http://{host}:8008/{member}"
            wait_until(f"Patroni runs the {member}", partial(run, probe, quiet=True), server)

    def configure(self, member: str, store: Store) -> Path:
        """Writes a member's configuration. Only `etcd3.hosts` depends on the store."""
        home, host = Path("patroni").absolute(), MEMBERS[member]
        settings = {
            "scope": "shop",
            "name": member,
            "restapi": {"listen": f"{host}:8008", "connect_address": f"{host}:8008"},
            "etcd3": {
                "hosts": store.addresses,
                "protocol": "https",
                "cacert": f"{home}/ca.crt",
                "cert": f"{home}/client.crt",
                "key": f"{home}/client.key",
            },
            # With this TTL, no key expires while two stores are being compared.
            "bootstrap": {"dcs": {"ttl": 900, "loop_wait": 2, "retry_timeout": 30}, "initdb": ["no-sync"]},
            "postgresql": {
                "listen": f"{host}:5432",
                "connect_address": f"{host}:5432",
                "data_dir": f"{home}/{member}",
                "pgpass": f"{home}/{member}.pgpass",
                "parameters": {"unix_socket_directories": ""},
                "basebackup": {"checkpoint": "fast"},
                "pg_hba": ["host all,replication all 127.0.0.0/8 trust"],
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            },
        }
        config = home / f"{member}.yml"
        config.write_text(json.dumps(settings))
        return config

    def pause_and_stop(self) -> None:
        """Stops Patroni, but not PostgreSQL."""
        check("Success" in run(f"{PATRONICTL} pause --wait"), "Patroni did not enter maintenance mode")
        for server in self.servers.values():
            server.stop()

    def start_and_resume(self, store: Store) -> None:
        self.start(store)
        self.verify()
        check("Success" in run(f"{PATRONICTL} resume --wait"), "Patroni did not leave maintenance mode")

    def verify(self) -> None:
        """Checks that the primary has never changed or stopped, and that the replica has all its rows."""
        # A member reports its timeline only some time after it has started.
        wait_until("both members report a timeline", lambda: all(timeline for _, timeline in roles().values()))
        found = roles()
        check(found == {"primary": ("Leader", 1), "replica": ("Replica", 1)}, f"roles or timelines changed: {found}")
        acknowledged = self.writer.log.read_text().count("INSERT 0 1")
        check(rows("primary") >= acknowledged, f"the primary has lost some of {acknowledged} rows")
        goal = rows("primary") + 1
        wait_until("a new row reaches the replica", lambda: rows("replica") >= goal, self.writer)
        print(f"Patroni has kept its primary, which has written {goal} rows in one session.")
