"""Background client load that runs throughout the guide."""
import http.client
import itertools
import threading
import time


class Load:
    """Sends about 50 REST reads and writes per second, and fails over to the next node if one does not respond."""

    TIMEOUT_S = 10

    def __init__(self, hosts, tls, credentials):
        self.hosts = hosts
        self.done = self.longest = 0
        self.failed = []
        # The TLS context and the authentication headers.
        self.tls, self.credentials = tls, credentials
        self.stopped = threading.Event()
        self.threads = [threading.Thread(target=self.client, args=(number,), daemon=True) for number in range(5)]
        for thread in self.threads:
            thread.start()

    def client(self, number):
        values = {}
        for turn in itertools.count():
            if self.stopped.wait(0.1):
                return
            key, value = f"guide-{number}-{turn // 2 % 100}", f"{number} {turn}"
            if turn % 2 == 0:
                self.request(number + turn, "PUT", key, value, lambda response: True)
                values[key] = value
            else:
                self.request(number + turn, "GET", key, None, lambda response, key=key: response == values[key])

    def request(self, first, method, key, value, is_expected):
        started = time.monotonic()
        # The idempotency key ensures that a retried write takes effect once.
        headers = {"Idempotency-Key": f"{key}-{started}"} if method == "PUT" else {}
        last = None
        for turn in itertools.count(first):
            host = self.hosts[turn % len(self.hosts)]
            try:
                tls = self.tls
                connection = http.client.HTTPSConnection(host, 8080, timeout=3, context=tls) if tls else http.client.HTTPConnection(host, 8080, timeout=3)
                connection.request(method, f"/v1/kv/{key}", value, {**headers, **self.credentials})
                response = connection.getresponse()
                body = response.read().decode()
                connection.close()
                if response.status == 200 and is_expected(body):
                    break
                last = f"{host}: {response.status} {body}"
                # Client errors and incorrect values are not retried.
                if response.status < 500 and response.status != 429:
                    self.failed.append(f"{method} {key}: {last}")
                    break
            except (OSError, http.client.HTTPException) as error:
                last = f"{host}: {error!r}"
                if isinstance(error, TimeoutError):
                    # The position of this line shows which step caused the delay.
                    print(f"    ({host} did not respond to {method} {key} in time)", flush=True)
            if time.monotonic() - started > self.TIMEOUT_S:
                self.failed.append(f"{method} {key}: {last}")
                break
            time.sleep(0.02)
        self.done += 1
        self.longest = max(self.longest, time.monotonic() - started)

    def finish(self):
        self.stopped.set()
        for thread in self.threads:
            thread.join()
        print(f"\n{self.done} background requests, {len(self.failed)} failed, the longest took {self.longest * 1000:.0f} ms", flush=True)
        return self.failed
