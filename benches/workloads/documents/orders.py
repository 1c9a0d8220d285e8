"""Seeded JSON orders. An order depends only on its number and revision, so any process can generate or verify it."""

import hashlib
import json
import random
import time
from typing import Any

Order = dict[str, Any]

PREFIX = "order/"
ORDER_BYTES = 600
INDEXES = {"by_customer": ["customer"], "by_status": ["status", "created"]}
STATUSES = ["placed", "paid", "picked", "shipped", "delivered", "refunded"]

# Names and products repeat, and references do not, so that orders compress like real ones.
_SYLLABLES = [consonant + vowel for consonant in "bdfghjklmnprstvz" for vowel in "aeiou"]
_WORDS = ["".join(random.Random(seed).choices(_SYLLABLES, k=2 + seed % 3)).title() for seed in range(5000)]
_PRODUCTS: list[Order] = [
    {"sku": f"P-{n * 7919 % 10**6:06}", "title": f"{_WORDS[n // 2]} {_WORDS[n % 997]}", "price": 99 + n * 613 % 20_000}
    for n in range(10_000)
]


def key(number: int) -> str:
    """Returns a random key, so that key order is unrelated to insertion order."""
    return PREFIX + hashlib.sha256(b"%d" % number).hexdigest()[:16]


def order(number: int, revision: int) -> Order:
    """Returns an order. Each revision changes the status, which is indexed."""
    entropy = hashlib.shake_128(b"%d" % number).digest(96)
    draw = iter(memoryview(entropy).cast("I")).__next__
    first, last, street, city = (_WORDS[draw() % len(_WORDS)] for _ in range(4))
    lines = [{**_PRODUCTS[draw() % len(_PRODUCTS)], "quantity": 1 + draw() % 4} for _ in range(2 + draw() % 3)]
    created = 1_750_000_000 + draw() % 30_000_000
    return {
        "number": number,
        "customer": f"C-{draw() % 100_000:06}",
        "status": STATUSES[(draw() + revision) % len(STATUSES)],
        "created": time.strftime("%FT%TZ", time.gmtime(created)),
        "updated": time.strftime("%FT%TZ", time.gmtime(created + 3600 * revision)),
        "email": f"{first}.{last}@example.org".lower(),
        "shipping": {
            "name": f"{first} {last}",
            "street": f"{1 + draw() % 300} {street} Street",
            "city": city,
            "postcode": f"{draw() % 100_000:05}",
            "service": ("standard parcel", "express courier", "collection point")[draw() % 3],
        },
        "lines": lines,
        "payment": {"method": ("card", "invoice", "wallet")[draw() % 3], "reference": entropy[-12:].hex()},
        "currency": "EUR",
        "total": sum(line["price"] * line["quantity"] for line in lines),
    }


def status_and_total(number: int, revision: int) -> tuple[str, int]:
    """Returns two fields of `order`, several times faster."""
    draws = memoryview(hashlib.shake_128(b"%d" % number).digest(96)).cast("I")
    end = 5 + 2 * (2 + draws[4] % 3)
    total = sum(_PRODUCTS[draws[at] % len(_PRODUCTS)]["price"] * (1 + draws[at + 1] % 4) for at in range(5, end, 2))
    return STATUSES[(draws[end + 2] + revision) % len(STATUSES)], total


def encode(document: Order) -> str:
    """Returns compact JSON."""
    return json.dumps(document, separators=(",", ":"))
