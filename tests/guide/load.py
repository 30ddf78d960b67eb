"""Clients that work all through the guide."""
import http.client
import itertools
import threading
import time


class Load:
    """Writes and reads through REST, some 50 a second, as a client does that knows all nodes: one that does not answer is left for the next."""

    PATIENCE_S = 10

    def __init__(self, hosts, tls, credentials):
        self.hosts = hosts
        self.done = self.longest = 0
        self.failed = []
        # How it connects, and what its requests carry.
        self.tls, self.credentials = tls, credentials
        self.ends = threading.Event()
        self.threads = [threading.Thread(target=self.client, args=(number,), daemon=True) for number in range(5)]
        for thread in self.threads:
            thread.start()

    def client(self, number):
        values = {}
        for turn in itertools.count():
            if self.ends.wait(0.1):
                return
            key, value = f"guide-{number}-{turn // 2 % 100}", f"{number} {turn}"
            if turn % 2 == 0:
                self.request(number + turn, "PUT", key, value, lambda answer: True)
                values[key] = value
            else:
                self.request(number + turn, "GET", key, None, lambda answer, key=key: answer == values[key])

    def request(self, first, method, key, value, is_right):
        began = time.monotonic()
        # A write that is sent again takes effect once.
        headers = {"Idempotency-Key": f"{key}-{began}"} if method == "PUT" else {}
        last = None
        for turn in itertools.count(first):
            host = self.hosts[turn % len(self.hosts)]
            try:
                tls = self.tls
                connection = http.client.HTTPSConnection(host, 8080, timeout=3, context=tls) if tls else http.client.HTTPConnection(host, 8080, timeout=3)
                connection.request(method, f"/v1/kv/{key}", value, {**headers, **self.credentials})
                answer = connection.getresponse()
                body = answer.read().decode()
                connection.close()
                if answer.status == 200 and is_right(body):
                    break
                last = f"{host}: {answer.status} {body}"
                # What the client did wrong, or a wrong value.
                if answer.status < 500 and answer.status != 429:
                    self.failed.append(f"{method} {key}: {last}")
                    break
            except (OSError, http.client.HTTPException) as error:
                last = f"{host}: {error!r}"
            if time.monotonic() - began > self.PATIENCE_S:
                self.failed.append(f"{method} {key}: {last}")
                break
            time.sleep(0.02)
        self.done += 1
        self.longest = max(self.longest, time.monotonic() - began)

    def finish(self):
        self.ends.set()
        for thread in self.threads:
            thread.join()
        print(f"\n{self.done} requests meanwhile, {len(self.failed)} failed, the longest took {self.longest * 1000:.0f} ms", flush=True)
        return self.failed
