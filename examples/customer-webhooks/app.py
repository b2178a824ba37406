"""A shop whose customers register webhooks and see their deliveries. See README.md to run it."""

import json
import os
import sqlite3
from contextlib import closing, contextmanager
from typing import Annotated
from urllib.parse import urlencode
from urllib.request import Request, urlopen
from uuid import uuid4

from fastapi import Depends, FastAPI, Header, HTTPException
from pydantic import BaseModel, PositiveInt
from toa_outbox.sql import Endpoint, Endpoints, emit, new_secret

CONSOLE_URL = os.environ.get("CONSOLE_URL", "http://127.0.0.1:9464")
CONSOLE_TOKEN = os.environ["CONSOLE_TOKEN"]

# Stands in for your authentication.
CUSTOMERS = {"acme-key": "acme", "globex-key": "globex"}

app = FastAPI()
endpoints = Endpoints()


@contextmanager
def transaction():
    with closing(sqlite3.connect("shop.db")) as db, db:
        db.execute("BEGIN IMMEDIATE")
        yield db


with transaction() as db:
    db.execute("CREATE TABLE IF NOT EXISTS orders (id text PRIMARY KEY, customer text, total_cents integer)")


def authenticate(x_api_key: Annotated[str, Header()] = "") -> str:
    if x_api_key not in CUSTOMERS:
        raise HTTPException(401, "Unknown API key.")
    return CUSTOMERS[x_api_key]


Customer = Annotated[str, Depends(authenticate)]


def find_webhook(webhook_id: str, customer: Customer) -> Endpoint:
    """The console's token can see every endpoint, so this check is what separates customers."""
    with closing(sqlite3.connect("shop.db")) as db:
        owned = endpoints.list(db, tenant=customer)

    for endpoint in owned:
        if endpoint.id == webhook_id:
            return endpoint
    raise HTTPException(404, "No such webhook.")


OwnWebhook = Annotated[Endpoint, Depends(find_webhook)]


def call_console(method: str, path: str, webhook: Endpoint, **parameters: str):
    """Calls the sidecar's JSON API, always for the rows of one endpoint."""
    form = urlencode({**parameters, "endpoint": webhook.id})
    url = f"{CONSOLE_URL}{path}?{form}" if method == "GET" else CONSOLE_URL + path
    body = None if method == "GET" else form.encode()

    request = Request(url, body, {"Authorization": f"Bearer {CONSOLE_TOKEN}"}, method=method)
    try:
        with urlopen(request, timeout=10) as response:
            return json.load(response)
    except OSError as error:
        if getattr(error, "code", None) == 400:
            raise HTTPException(400, "Invalid delivery id or cursor.") from error
        raise HTTPException(503, "Deliveries are unavailable. Try again later.") from error


def to_delivery(row: dict) -> dict:
    """Keeps what a customer may see. The other fields, including errors, describe your deployment."""
    failures = row["dead"] + (row["backlog"] or [])  # null before the first attempt
    return {
        "id": row["id"],
        "event": row["name"],
        "state": row["state"],
        "delivered_at": row["publishedAt"],
        "failed_attempts": sum(failure["attempts"] for failure in failures),
    }


class NewWebhook(BaseModel):
    url: str
    events: list[str] = ["shop.orders.*"]


class NewOrder(BaseModel):
    total_cents: PositiveInt


@app.post("/webhooks", status_code=201)
def register(new: NewWebhook, customer: Customer):
    webhook_id = f"ep_{uuid4().hex}"
    secret = new_secret()

    try:
        with transaction() as db:
            endpoints.save(db, Endpoint(webhook_id, customer, new.url, [secret], new.events))
    except ValueError as error:
        raise HTTPException(422, str(error)) from error
    return {"id": webhook_id, "secret": secret}


@app.delete("/webhooks/{webhook_id}", status_code=204)
def unregister(webhook: OwnWebhook):
    with transaction() as db:
        endpoints.delete(db, webhook.id, tenant=webhook.tenant)


@app.post("/orders", status_code=201)
def place(new: NewOrder, customer: Customer):
    order = {"id": str(uuid4()), "total_cents": new.total_cents}
    with transaction() as db:
        db.execute("INSERT INTO orders VALUES (?, ?, ?)", (order["id"], customer, order["total_cents"]))
        emit(db, "placed", order, key=order["id"], tenant=customer)
    return order


@app.get("/webhooks/{webhook_id}/deliveries")
def list_deliveries(webhook: OwnWebhook, after: str = ""):
    cursor = {"after": after} if after else {}
    page = call_console("GET", "/api/rows", webhook, **cursor)
    return {"deliveries": [to_delivery(row) for row in page["rows"]], "next": page["next"]}


@app.post("/webhooks/{webhook_id}/deliveries/{delivery_id}/redeliver", status_code=202)
def redeliver(webhook: OwnWebhook, delivery_id: str):
    rows = call_console("GET", "/api/rows", webhook, id=delivery_id)["rows"]
    if not rows:
        raise HTTPException(404, "No such delivery.")

    state = rows[0]["state"]
    if state in ("delivered", "dead", "skipped"):
        call_console("POST", "/api/actions", webhook, action="replay", id=delivery_id, state=state)
    else:
        call_console("POST", "/api/actions", webhook, action="retry", id=delivery_id)
    return {"id": delivery_id}
