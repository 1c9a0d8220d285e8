// A small shop on Krita: users, sessions, orders and e-mails. See ../README.md.

import { randomBytes } from 'node:crypto';
import { once } from 'node:events';
import { type IncomingMessage, createServer } from 'node:http';
import type { AddressInfo } from 'node:net';
import { json } from 'node:stream/consumers';

import {
  ConditionFailed,
  type Job,
  Krita,
  OutOfBounds,
  OutcomeUnknown,
  type Transaction,
  UnavailableError,
  UniqueViolation,
} from 'kritaclient';

interface User {
  id: string;
  email: string;
}

interface Order {
  id: string;
  item: Item;
  quantity: number;
  cents: number;
}

interface Email {
  to: string;
  text: string;
}

type Item = keyof typeof PRICES;
type Json = Record<string, unknown>;

const PRICES = { lamp: 2000, chair: 4500 }; // in cents
const INITIAL_STOCK = 100;
const FEE = 30; // cents per order
const SESSION_TTL = 3600; // seconds
const BODY_BYTES_MAX = 4096;

const db = new Krita(); // one client for the whole program
const users = db.typed<User>('shop/user/');
const sessions = db.typed<User>('shop/session/');
const orders = db.typed<Order>('shop/order/');
const emails = db.queue<Email>('shop/emails');

/** An error response. Throwing it in a transaction aborts the transaction. */
class Refusal extends Error {
  readonly status: number;

  constructor(status: number, message: string) {
    super(message);
    this.status = status;
  }
}

// The shop

/** Creates what is missing. Every instance runs this when it starts. */
async function setUp(): Promise<void> {
  await db.indexes.create<User>('shop_email', { prefix: users.prefix, field: 'email', unique: true });
  await db.indexes.wait('shop_email');
  for (const item of Object.keys(PRICES)) {
    try {
      await db.put(`shop/stock/${item}`, String(INITIAL_STOCK), { ifVersion: 0 });
    } catch (error) {
      if (!(error instanceof ConditionFailed)) throw error;
    }
  }
}

function openSession(t: Transaction, user: User): string {
  const session = randomBytes(16).toString('hex');
  sessions.within(t).put(session, user, { ttl: SESSION_TTL });
  return session;
}

async function signUp(email: string): Promise<{ session: string }> {
  const user = { id: randomBytes(8).toString('hex'), email };
  try {
    return await db.transact((t) => {
      users.within(t).put(user.id, user);
      emails.within(t).send({ to: email, text: 'welcome' });
      return { session: openSession(t, user) };
    });
  } catch (error) {
    throw error instanceof UniqueViolation ? new Refusal(409, 'email is taken') : error;
  }
}

/** Mails a new session to the user, if there is one. */
async function logIn(email: string): Promise<void> {
  for await (const user of db.query<User>(users.prefix, { where: (f) => f('email').eq(email) })) {
    await db.transact((t) => {
      emails.within(t).send({ to: email, text: `your session is ${openSession(t, user.json())}` });
    });
  }
}

async function authenticate(request: IncomingMessage): Promise<User> {
  const session = /^Bearer ([0-9a-f]{32})$/.exec(request.headers.authorization ?? '')?.[1];
  const user = session && (await sessions.get(session));
  if (!user) throw new Refusal(401, 'no such session');
  return user;
}

/** The caller chooses the ID, so repeating a request never places a second order. */
async function placeOrder(user: User, id: string, item: Item, quantity: number): Promise<Order> {
  try {
    return await db.transact(async (t) => {
      const stored = await orders.within(t).get(`${user.id}/${id}`);
      if (stored) {
        if (stored.item !== item || stored.quantity !== quantity) throw new Refusal(409, 'another order has this ID');
        return stored;
      }
      const order = { id, item, quantity, cents: PRICES[item] * quantity };
      // An add does not read the stock, so concurrent orders do not conflict. The commit checks the bound.
      t.add(`shop/stock/${item}`, -quantity, { atLeast: 0 });
      orders.within(t).put(`${user.id}/${id}`, order);
      t.addSpread('shop/fees', FEE); // goes to a shard that commits anyway
      emails.within(t).send({ to: user.email, text: `order ${id} is confirmed` });
      return order;
    });
  } catch (error) {
    throw error instanceof OutOfBounds ? new Refusal(409, 'sold out') : error;
  }
}

async function sendEmail(job: Job<Email>): Promise<void> {
  const email = job.json();
  // A real shop passes `job.id` to its mail provider as an idempotency key, because this line can run twice.
  console.log(`mail to ${email.to}: ${email.text}`);
  await db.transact((t) => {
    t.add('shop/emails-sent', 1); // exactly once, because it commits with the acknowledgement
    job.within(t).ack();
  });
}

// HTTP

function emailOf({ email }: Json): string {
  if (typeof email !== 'string' || !/^[!-~]{1,64}@[!-~]{1,190}$/.test(email)) {
    throw new Refusal(400, 'email must be an e-mail address');
  }
  return email.toLowerCase(); // The unique index compares exact values.
}

function itemOf(item: unknown): Item {
  if (typeof item !== 'string' || !Object.hasOwn(PRICES, item)) throw new Refusal(404, 'no such item');
  return item as Item;
}

function quantityOf({ quantity }: Json): number {
  if (typeof quantity !== 'number' || !Number.isInteger(quantity) || quantity < 1 || quantity > 1000) {
    throw new Refusal(400, 'quantity must be an integer from 1 to 1000');
  }
  return quantity;
}

async function bodyOf(request: IncomingMessage): Promise<Json> {
  if (Number(request.headers['content-length']) <= BODY_BYTES_MAX) {
    const body = await json(request).catch(() => null);
    if (typeof body === 'object' && body !== null && !Array.isArray(body)) return body as Json;
  }
  throw new Refusal(400, `the body must be a JSON object of at most ${BODY_BYTES_MAX} bytes`);
}

async function route(request: IncomingMessage): Promise<[number, object]> {
  const [, resource, id] = /^\/(\w+)(?:\/([\w-]{1,64}))?(?:\?|$)/.exec(request.url ?? '') ?? [];
  switch (`${request.method} /${resource}${id ? '/ID' : ''}`) {
    case 'POST /users':
      return [201, await signUp(emailOf(await bodyOf(request)))];
    case 'POST /sessions':
      await logIn(emailOf(await bodyOf(request)));
      return [202, {}];
    case 'GET /stock/ID':
      return [200, { stock: (await db.get(`shop/stock/${itemOf(id)}`))?.number() ?? 0 }];
    case 'GET /fees':
      return [200, { cents: Number(await db.getTotal('shop/fees')) }];
    case 'PUT /orders/ID': {
      const body = await bodyOf(request);
      return [200, await placeOrder(await authenticate(request), id!, itemOf(body.item), quantityOf(body))];
    }
    case 'GET /orders': {
      const user = await authenticate(request);
      const entries = await db.scan<Order>(`${orders.prefix}${user.id}/`).toArray();
      return [200, { orders: entries.map((entry) => entry.json()) }];
    }
    default:
      throw new Refusal(404, 'no such route');
  }
}

function failure(error: unknown): [number, object] {
  if (error instanceof Refusal) return [error.status, { error: error.message }];
  // The client has already retried and failed over, until its timeout.
  if (error instanceof UnavailableError || error instanceof OutcomeUnknown) return [503, { error: 'try again' }];
  console.error(error);
  return [500, { error: 'internal error' }];
}

await setUp();
const server = createServer((request, response) => {
  void route(request)
    .catch(failure)
    .then(([status, body]) =>
      response.writeHead(status, { 'Content-Type': 'application/json' }).end(JSON.stringify(body)),
    );
});
await once(server.listen(Number(process.env.PORT ?? 3000), '127.0.0.1'), 'listening');
console.log(`listening on http://127.0.0.1:${(server.address() as AddressInfo).port}`);
const stop = new AbortController();
for (const name of ['SIGINT', 'SIGTERM']) process.once(name, () => stop.abort());
await db.work({ [emails.name]: sendEmail }, { visibility: 5, signal: stop.signal });
process.exit();
