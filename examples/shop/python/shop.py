"""A small shop on Krita: users, sessions, orders and e-mails. See ../README.md."""

import contextlib
import json
import logging
import os
import re
import secrets
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urlsplit

from kritaclient import (
    ConditionFailed,
    F,
    Job,
    KritaClient,
    KritaError,
    OutcomeUnknown,
    OutOfBounds,
    Transaction,
    UnavailableError,
    UniqueViolation,
)

Json = dict[str, Any]

PRICES = {"lamp": 2000, "chair": 4500}  # in cents
INITIAL_STOCK = 100
FEE = 30  # cents per order
SESSION_TTL = 3600  # seconds
BODY_BYTES_MAX = 4096

db = KritaClient()  # one client for all threads
emails = db.queue("shop/emails")


class Refusal(Exception):
    """An error response. Raising it in a transaction aborts the transaction."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


# The shop


def set_up() -> None:
    """Creates what is missing. Every instance runs this when it starts."""
    db.create_index("shop_email", prefix="shop/user/", field="email", unique=True)
    db.wait_for_index("shop_email")
    for item in PRICES:
        with contextlib.suppress(ConditionFailed):
            db.put(f"shop/stock/{item}", str(INITIAL_STOCK), if_version=0)


def open_session(t: Transaction, user: Json) -> str:
    session = secrets.token_hex(16)
    t.put_json(f"shop/session/{session}", user, ttl=SESSION_TTL)
    return session


def sign_up(email: str) -> Json:
    user = {"id": secrets.token_hex(8), "email": email}

    def create(t: Transaction) -> str:
        t.put_json(f"shop/user/{user['id']}", user)
        emails.within(t).send({"to": email, "text": "welcome"})
        return open_session(t, user)

    try:
        return {"session": db.transact(create)}
    except UniqueViolation:
        raise Refusal(409, "email is taken") from None


def log_in(email: str) -> None:
    """Mails a new session to the user, if there is one."""

    def mail_session(t: Transaction) -> None:
        for _, user in t.query("shop/user/", where=F("email") == email):
            emails.within(t).send({"to": email, "text": f"your session is {open_session(t, user.json())}"})

    db.transact(mail_session)


def authenticate(authorization: str) -> Json:
    match = re.fullmatch("Bearer ([0-9a-f]{32})", authorization)
    session = db.get(f"shop/session/{match[1]}") if match else None
    if session is None:
        raise Refusal(401, "no such session")
    user: Json = session.json()
    return user


def place_order(user: Json, order_id: str, item: str, quantity: int) -> Json:
    """The caller chooses the ID, so repeating a request never places a second order."""
    key = f"shop/order/{user['id']}/{order_id}"

    def place(t: Transaction) -> Json:
        if (stored := t.get(key)) is not None:
            order: Json = stored.json()
            if (order["item"], order["quantity"]) != (item, quantity):
                raise Refusal(409, "another order has this ID")
            return order
        order = {"id": order_id, "item": item, "quantity": quantity, "cents": PRICES[item] * quantity}
        # An add does not read the stock, so concurrent orders do not conflict. The commit checks the bound.
        t.add(f"shop/stock/{item}", -quantity, at_least=0)
        t.put_json(key, order)
        t.add_spread("shop/fees", FEE)  # goes to a shard that commits anyway
        emails.within(t).send({"to": user["email"], "text": f"order {order_id} is confirmed"})
        return order

    try:
        return db.transact(place)
    except OutOfBounds:
        raise Refusal(409, "sold out") from None


def send_email(job: Job) -> None:
    email = job.json()
    # A real shop passes `job.id` to its mail provider as an idempotency key, because this line can run twice.
    print(f"mail to {email['to']}: {email['text']}\n", end="", flush=True)

    def complete(t: Transaction) -> None:
        t.add("shop/emails-sent", 1)  # exactly once, because it commits with the acknowledgement
        job.within(t).ack()

    db.transact(complete)


# HTTP


def email_of(body: Json) -> str:
    email = body.get("email")
    if not isinstance(email, str) or not re.fullmatch("[!-~]{1,64}@[!-~]{1,190}", email):
        raise Refusal(400, "email must be an e-mail address")
    return email.lower()  # The unique index compares exact values.


def item_of(item: object) -> str:
    if not isinstance(item, str) or item not in PRICES:
        raise Refusal(404, "no such item")
    return item


def quantity_of(body: Json) -> int:
    quantity = body.get("quantity")
    if type(quantity) is not int or not 1 <= quantity <= 1000:
        raise Refusal(400, "quantity must be an integer from 1 to 1000")
    return quantity


class Handler(BaseHTTPRequestHandler):
    def route(self) -> tuple[int, Json]:
        authorization = self.headers.get("Authorization", "")
        match self.command, *urlsplit(self.path).path.split("/")[1:]:
            case "POST", "users":
                return 201, sign_up(email_of(self.body()))
            case "POST", "sessions":
                log_in(email_of(self.body()))
                return 202, {}
            case "GET", "stock", item:
                return 200, {"stock": int(db.get(f"shop/stock/{item_of(item)}") or 0)}
            case "GET", "fees":
                return 200, {"cents": db.get_total("shop/fees")}
            case "PUT", "orders", order_id if re.fullmatch("[A-Za-z0-9_-]{1,64}", order_id):
                body, user = self.body(), authenticate(authorization)
                return 200, place_order(user, order_id, item_of(body.get("item")), quantity_of(body))
            case "GET", "orders":
                orders = db.scan(f"shop/order/{authenticate(authorization)['id']}/")
                return 200, {"orders": [order.json() for _, order in orders]}
        raise Refusal(404, "no such route")

    def body(self) -> Json:
        with contextlib.suppress(ValueError, RecursionError):
            length = int(self.headers.get("Content-Length", ""))
            if 0 <= length <= BODY_BYTES_MAX and isinstance(body := json.loads(self.rfile.read(length)), dict):
                return body
        raise Refusal(400, f"the body must be a JSON object of at most {BODY_BYTES_MAX} bytes")

    def respond(self) -> None:
        try:
            status, response = self.route()
        except Refusal as refusal:
            status, response = refusal.status, {"error": str(refusal)}
        except (UnavailableError, OutcomeUnknown):
            # The client has already retried and failed over, until its timeout.
            status, response = 503, {"error": "try again"}
        except KritaError:
            logging.exception("cannot serve %s %s", self.command, self.path)
            status, response = 500, {"error": "internal error"}
        data = json.dumps(response).encode()
        self.send_response_only(status)
        self.send_header("Content-Type", "application/json")
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_GET = do_POST = do_PUT = do_DELETE = respond  # noqa: N815


if __name__ == "__main__":
    set_up()
    server = ThreadingHTTPServer(("127.0.0.1", int(os.environ.get("PORT", "3000"))), Handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    print(f"listening on http://127.0.0.1:{server.server_port}", flush=True)
    db.work({emails: send_email}, visibility=5)  # until Ctrl-C or SIGTERM
