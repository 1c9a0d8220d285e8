// The conformance suite's driver. tests/tests/processes/conformance/driver.rs describes the commands.

import { createInterface } from 'node:readline';
import { PassThrough } from 'node:stream';

import * as krita from 'kritaclient';

/** A command or a step. Each `op` has only some of the fields. */
interface Command {
  id: number;
  session: string;
  op: string;
  key: string;
  value: string;
  to: string;
  delta: number | string;
  ttl: number;
  prefix: string;
  queue: string;
  body: string;
  visibility: number;
  concurrency: number;
  where: string;
  name: string;
  field: string;
  steps?: Command[];
  profile?: string;
  cursor?: string;
  limit?: number;
  reverse?: boolean;
  per_key?: boolean;
  stop?: boolean;
  unique?: boolean;
  queues?: boolean;
  timeout?: number;
  token?: string;
  token_file?: string;
  only_token?: string;
  idempotency_key?: string;
  request?: unknown;
  hex?: boolean;
  settle?: boolean;
  fail?: boolean;
  if_version?: number;
  at_least?: number | string;
  after?: string;
  put?: string;
  fenced?: boolean;
  cancelable?: boolean;
}

/** The error classes that all clients have, with subclasses first. */
const CLASSES = [
  'AccessError',
  'WriteConditionFailed',
  'ConditionFailed',
  'ConfigurationError',
  'IndexBuildFailed',
  'IntegerOverflow',
  'JobLost',
  'KeyReused',
  'LockLost',
  'NotAnInteger',
  'OutOfBounds',
  'OutcomeUnknown',
  'QueueFull',
  'RequestError',
  'UnavailableError',
  'UniqueViolation',
] as const;

const CANCELED = new Error('canceled');

function describe(error: unknown): object {
  if (error === CANCELED) return { class: 'Canceled' };
  if (error instanceof krita.AlreadyApplied) return { class: 'AlreadyApplied' };
  if (!(error instanceof krita.NotApplied || error instanceof krita.OutcomeUnknown)) {
    return { class: 'unexpected', message: String(error) };
  }
  return {
    class: CLASSES.find((name) => error instanceof krita[name]) ?? 'unexpected',
    message: String(error),
    key: error.key,
    index: error instanceof krita.UniqueViolation ? error.index : undefined,
    current_version: error.currentVersion,
    lock_held: error instanceof krita.RequestError && error.lockHeld,
  };
}

async function aborted(signal: AbortSignal): Promise<void> {
  if (!signal.aborted) await new Promise((resolve) => signal.addEventListener('abort', resolve));
}

function data(command: Command, name: 'key' | 'value' | 'prefix'): string | Uint8Array {
  return command.hex ? Buffer.from(command[name], 'hex') : command[name];
}

function shown({ hex }: Command, bytes: Uint8Array | undefined): string | undefined {
  return bytes && Buffer.from(bytes).toString(hex ? 'hex' : 'utf8');
}

function pairs(command: Command, entries: krita.Entry[]): unknown {
  return entries.map((entry) => [shown(command, entry.keyBytes), shown(command, entry.bytes())]);
}

function bound({ at_least }: Command): krita.AddOptions {
  return at_least === undefined ? {} : { atLeast: BigInt(at_least) };
}

function condition({ if_version }: Command): krita.Condition {
  return if_version === undefined ? {} : { ifVersion: if_version };
}

async function batch(db: krita.Krita, steps: Command[] = []): Promise<unknown> {
  try {
    const puts = steps.map((step) => ({ op: 'put' as const, key: step.key, value: step.value, ...condition(step) }));
    return (await db.batch(puts)).map(() => null);
  } catch (error) {
    if (!(error instanceof krita.ManyFailed)) throw error;
    return error.results.map((result) => CLASSES.find((name) => result instanceof krita[name]) ?? null);
  }
}

/** Passes values between commands and handlers, in order. */
function mailbox<T>() {
  const stream = new PassThrough({ objectMode: true });
  const values = stream[Symbol.asyncIterator]();
  return { push: (value: T) => void stream.write(value), pop: async () => (await values.next()).value as T };
}

/** A client and its latest resources. */
class Session {
  #db!: krita.Krita;
  #lock!: krita.Lock;
  #snapshot!: krita.Snapshot;
  #watch!: krita.Watch;
  #changes!: AsyncIterator<krita.Change, unknown>;
  #job!: krita.Job;
  #unknown!: krita.OutcomeUnknown;
  #cancel!: AbortController;
  readonly #paused = new AbortController();
  readonly #resumed = new AbortController();
  readonly #stop = new AbortController();
  readonly #startedJobs = mailbox<object>();
  readonly #jobEndings = mailbox<Command>();

  async reply(command: Command): Promise<object> {
    const signal = command.cancelable ? (this.#cancel = new AbortController()).signal : undefined;
    try {
      return { id: command.id, result: await this.#execute(command, signal) };
    } catch (error) {
      if (error instanceof krita.OutcomeUnknown) this.#unknown = error;
      return { id: command.id, error: describe(error) };
    }
  }

  async #execute(command: Command, signal?: AbortSignal): Promise<unknown> {
    const { key, timeout, idempotency_key: idempotencyKey } = command;
    const writing = { timeout, signal, ...(idempotencyKey !== undefined && { idempotencyKey }) };
    switch (command.op) {
      case 'connect': {
        const { token, token_file: tokenFile, only_token: onlyToken, profile } = command;
        const tokens = [onlyToken];
        const tokenCallback = onlyToken ? () => tokens.pop() ?? new Promise<string>(() => undefined) : undefined;
        const given = (token ?? tokenFile ?? tokenCallback) === undefined ? {} : { token, tokenFile, tokenCallback };
        this.#db = await new krita.Krita({ timeout, ...given, profile }).connect();
        return null;
      }
      case 'close':
        return this.#db.close();
      case 'get':
        return shown(command, (await this.#db.get(data(command, 'key'), { timeout, signal }))?.bytes());
      case 'wait':
        return (await this.#db.wait(key, { timeout, signal }))?.text();
      case 'put':
        await this.#db.put(data(command, 'key'), data(command, 'value'), { ...condition(command), ...writing });
        return null;
      case 'add':
        return String(await this.#db.add(key, BigInt(command.delta), { ...bound(command), ...writing }));
      case 'batch':
        return batch(this.#db, command.steps);
      case 'add_spread':
        await this.#db.addSpread(key, BigInt(command.delta), writing);
        return null;
      case 'get_total':
        return String(await this.#db.getTotal(key, { timeout, signal }));
      case 'move_total':
        return String(await this.#db.moveTotal(key, command.to, { timeout, signal }));
      case 'delete':
        await this.#db.delete(data(command, 'key'));
        return null;
      case 'scan':
        return pairs(command, await this.#db.scan(data(command, 'prefix')).toArray());
      case 'query':
        return (await this.#db.query(command.prefix, { where: command.where }).toArray()).map((entry) => entry.key);
      case 'was_applied':
        return this.#db.wasApplied(idempotencyKey ?? '');
      case 'resolve':
        return this.#db.resolve(this.#unknown);
      case 'transact': {
        const fence = command.fenced && { fence: this.#lock };
        const request = 'request' in command && { request: command.request };
        return this.#db.transact((t) => this.#runSteps(t, command.steps), { ...fence, ...request, ...writing });
      }
      case 'await_pause':
        return aborted(this.#paused.signal);
      case 'resume':
        return this.#resumed.abort();
      case 'lock':
        try {
          this.#lock = await this.#db.lock(key, { ttl: command.ttl, timeout, signal });
          return this.#lock.fencingNumber;
        } catch (error) {
          if (error instanceof krita.LockTimeout) return null;
          throw error;
        }
      case 'held':
        return this.#lock.held;
      case 'await_loss':
        return aborted(this.#lock.signal);
      case 'release':
        return this.#lock[Symbol.asyncDispose]().then(() => true);
      case 'watch':
        this.#watch = this.#db.watch(command.prefix, 'after' in command ? { after: command.after } : {});
        await (command.put ? this.#db.put(command.put, '') : this.#watch.start());
        this.#changes = this.#watch[Symbol.asyncIterator]();
        return null;
      case 'next_change': {
        const { done, value: change } = await this.#changes.next();
        return done ? null : { kind: change.kind, key: change.key, value: change.value?.text(), cursor: change.cursor };
      }
      case 'receive':
        for await (const job of this.#db.queue(command.queue).receive({ visibility: command.visibility, signal })) {
          this.#job = job;
          return { body: job.text(), attempts: job.attempts };
        }
        return null;
      case 'ack':
        return this.#job.ack();
      case 'send':
        await this.#db.queue(command.queue).send(command.body);
        return null;
      case 'work': {
        const { queue, visibility, concurrency, settle } = command;
        const handler = (job: krita.Job) => (settle ? this.#settle(job) : this.#handle(job));
        return this.#db.work({ [queue]: handler }, { visibility, concurrency, signal: this.#stop.signal });
      }
      case 'next_job':
        return this.#startedJobs.pop();
      case 'finish_job':
        return this.#jobEndings.push(command);
      case 'stop_work':
        return this.#stop.abort();
      case 'cancel':
        return this.#cancel.abort(CANCELED);
      default:
        return this.#report(command);
    }
  }

  async #report(command: Command): Promise<unknown> {
    const { prefix, where, name, field, reverse, limit, cursor, unique = false } = command;
    switch (command.op) {
      case 'snapshot':
        this.#snapshot = await this.#db.snapshot(prefix);
        return null;
      case 'close_snapshot':
        return this.#snapshot.close();
      case 'loop': {
        let last: string | undefined;
        const consistency = command.per_key ? 'per_key' : undefined;
        for await (const entry of this.#db.scan(prefix, { pageItems: 300, consistency })) {
          if (last === undefined) await this.#db.put(command.key, command.value);
          last = entry.text();
          if (command.stop) break;
        }
        return last;
      }
      case 'snapshot_get':
        return (await this.#snapshot.get(command.key))?.text();
      case 'snapshot_sum':
        return String((await this.#snapshot.scan(prefix).toArray()).reduce((sum, entry) => sum + entry.number(), 0));
      case 'page': {
        const page = await this.#db.query(prefix, { where, orderBy: field, reverse, limit, cursor }).toPage();
        return { keys: page.items.map((entry) => entry.key), cursor: page.cursor ?? '' };
      }
      case 'delete_range':
        return this.#db.deleteRange({ start: command.key, end: command.to });
      case 'delete_prefix':
        return this.#db.deleteRange(prefix, { deleteQueues: command.queues ?? false });
      case 'aggregate': {
        const groups = await this.#db.aggregate(prefix, { where, groupBy: name, sum: field });
        return groups.map((group) => [group.key[name], group.count, String(group.sum[field])]);
      }
      case 'create_index':
        await this.#db.indexes.create(name, { prefix, field, unique });
        if (!unique) await this.#db.indexes.wait(name);
        return null;
      case 'catch_up': {
        const [now, sizes] = [await this.#watch.currentVersion(), [] as number[]];
        for await (const page of this.#watch.pages()) {
          if (page.consistent) sizes.push(page.changes.length);
          if (page.resolvedVersion >= now) break;
        }
        return sizes;
      }
      case 'idle_cursor':
        while (this.#watch.cursor === command.after) await this.#watch.poll({ timeout: 0.1 });
        return this.#watch.cursor;
      default:
        throw new TypeError(`unknown command: ${command.op}`);
    }
  }

  async #settle(job: krita.Job): Promise<void> {
    await this.#db.transact((t) => {
      t.add(job.text(), 1);
      job.within(t).ack();
    });
  }

  async #handle(job: krita.Job): Promise<void> {
    this.#startedJobs.push({ body: job.text(), attempts: job.attempts });
    const { fail, steps } = await this.#jobEndings.pop();
    if (fail) throw new Error('the handler has failed');
    try {
      if (steps) await this.#db.transact((t) => this.#runSteps(t, steps));
    } catch (cause) {
      // The worker must find a limit among the causes of an error too.
      throw new Error('cannot continue', { cause });
    }
  }

  async #runSteps(t: krita.Transaction, steps: Command[] = []): Promise<unknown[]> {
    const reads = [];
    for (const step of steps) {
      switch (step.op) {
        case 'get':
          reads.push(shown(step, (await t.get(data(step, 'key')))?.bytes()));
          break;
        case 'scan':
          reads.push(pairs(step, await t.scan(data(step, 'prefix'))));
          break;
        case 'delete':
          t.delete(data(step, 'key'));
          break;
        case 'put':
          t.put(data(step, 'key'), data(step, 'value'), condition(step));
          break;
        case 'add':
          t.add(step.key, BigInt(step.delta), bound(step));
          break;
        case 'add_spread':
          t.addSpread(step.key, BigInt(step.delta));
          break;
        case 'get_total':
          reads.push(String(await t.getTotal(step.key)));
          break;
        case 'patch':
        case 'patch_or_create':
          await t.patch(step.key, { n: 1 }, step.op === 'patch' ? {} : { create: true });
          break;
        case 'increment':
          t.put(step.key, String(((await t.get(step.key))?.number() ?? 0) + Number(step.delta)));
          break;
        case 'send':
          this.#db.queue(step.queue).within(t).send(step.body);
          break;
        case 'ack':
          this.#job.within(t).ack();
          break;
        case 'pause':
          this.#paused.abort();
          await aborted(this.#resumed.signal);
          break;
        default:
          throw new TypeError(`unknown step: ${step.op}`);
      }
    }
    return reads;
  }
}

/** Prints the replies of one turn of the event loop together, because the overload benchmark causes thousands. */
const unprinted: string[] = [];
function print(reply: unknown): void {
  if (unprinted.push(JSON.stringify(reply)) === 1) setImmediate(() => console.log(unprinted.splice(0).join('\n')));
}

const sessions = new Map<string, Session>();
for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line) as Command;
  const session = sessions.get(command.session) ?? new Session();
  sessions.set(command.session, session);
  void session.reply(command).then(print);
}
process.exit();
