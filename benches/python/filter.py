"""Times a filter that matches 1 % of a million documents of 300 bytes: in Python, and on the server.

    python benches/python/filter.py [DOCUMENTS]

The cluster is reached as by any client (KRITA_HOST, KRITA_PORT and so on, or a profile). The two methods take turns,
and must find the same keys.
"""

import json
import statistics
import sys
import time

from kritaclient import F, KritaClient

PREFIX = "bench/filter/"
BATCH = 5_000
ROUNDS = 3


def document(number: int) -> str:
    """The same fields as in `krita-bench queries`."""
    fields = {
        "id": number,
        "name": f"Customer {number}",
        "email": f"{number:08x}.0@example.org",
        "status": "open",
        "amount": number % 9_973 + 0.5,
        "address": {"street": f"{number % 9_973} Main Street", "city": "Springfield"},
        "tags": ["retail", "web"],
        "region": number % 100,
        "note": "",
    }
    return json.dumps(fields, separators=(",", ":"))[:-2].ljust(298, ".") + '"}'


def main() -> None:
    """Loads the documents, prints the median times, and deletes the documents."""
    count = int(sys.argv[1]) if len(sys.argv) > 1 else 1_000_000
    with KritaClient() as client:
        for first in range(0, count, BATCH):
            numbers = range(first, min(first + BATCH, count))
            client.put_many({f"{PREFIX}{number:08}": document(number) for number in numbers})
        in_python, on_server = [], []
        for _ in range(ROUNDS):
            began = time.perf_counter()
            expected = [item.key for item in client.scan(PREFIX) if json.loads(item.value)["region"] == 0]
            between = time.perf_counter()
            found = [item.key for item in client.query(PREFIX, where=F("region") == 0)]
            in_python.append(between - began)
            on_server.append(time.perf_counter() - between)
            if found != expected:
                sys.exit("the two methods found different keys")
        client.delete_prefix(PREFIX)
    print(f"in Python: {statistics.median(in_python):.2f} s; on the server: {statistics.median(on_server):.2f} s")


if __name__ == "__main__":
    main()
