// The conformance suite's driver. tests/tests/processes/conformance/driver.rs describes the commands.

import { createInterface } from 'node:readline';

import * as krita from 'kritaclient';

/** A command or a step. Each `op` has only some of the fields. */
interface Command {
  id: number;
  session: string;
  op: string;
  key: string;
  value: string;
  delta: number;
  ttl: number;
  prefix: string;
  queue: string;
  body: string;
  visibility: number;
  steps: Command[];
  timeout?: number;
  token?: string;
  if_version?: number;
  at_least?: number;
  after?: string;
  fenced?: boolean;
  cancelable?: boolean;
}

/** The error classes that all clients have, with subclasses first. */
const CLASSES = [
  'AccessError',
  'WriteConditionFailed',
  'ConditionFailed',
  'IntegerOverflow',
  'JobLost',
  'LockLost',
  'NotAnInteger',
  'OutOfBounds',
  'OutcomeUnknown',
  'RequestError',
  'UnavailableError',
  'UniqueViolation',
] as const;

const CANCELED = new Error('canceled');

function describe(error: unknown): object {
  if (error === CANCELED) return { class: 'Canceled' };
  if (!(error instanceof krita.NotApplied || error instanceof krita.OutcomeUnknown)) {
    return { class: 'unexpected', message: String(error) };
  }
  return {
    class: CLASSES.find((name) => error instanceof krita[name]) ?? 'unexpected',
    message: String(error),
    key: error.key,
    index: error instanceof krita.UniqueViolation ? error.index : undefined,
    current_version: error.currentVersion,
  };
}

async function aborted(signal: AbortSignal): Promise<void> {
  if (!signal.aborted) await new Promise((resolve) => signal.addEventListener('abort', resolve));
}

/** A client and its latest resources. */
class Session {
  #db!: krita.Krita;
  #lock!: krita.Lock;
  #changes!: AsyncIterator<krita.Change, unknown>;
  #job!: krita.Job;
  #unknown!: krita.OutcomeUnknown;
  #cancel!: AbortController;
  readonly #paused = new AbortController();
  readonly #resumed = new AbortController();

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
    const { key, timeout } = command;
    switch (command.op) {
      case 'connect':
        this.#db = await new krita.Krita({ timeout, token: command.token }).connect();
        return null;
      case 'close':
        return this.#db.close();
      case 'get':
        return (await this.#db.get(key, { timeout, signal }))?.text();
      case 'wait':
        return (await this.#db.wait(key, { timeout, signal }))?.text();
      case 'put':
        await this.#db.put(key, command.value, { ifVersion: command.if_version, timeout, signal });
        return null;
      case 'add':
        await this.#db.add(key, command.delta, { atLeast: command.at_least, signal });
        return null;
      case 'resolve':
        return this.#db.resolve(this.#unknown);
      case 'transact': {
        const fence = command.fenced ? this.#lock : undefined;
        return this.#db.transact((t) => this.#runSteps(t, command.steps), { fence, timeout, signal });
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
        return this.#lock.release();
      case 'watch':
        this.#changes = (await this.#db.watch(command.prefix, { after: command.after }).start())[
          Symbol.asyncIterator
        ]();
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
      case 'cancel':
        return this.#cancel.abort(CANCELED);
      default:
        throw new TypeError(`unknown command: ${command.op}`);
    }
  }

  async #runSteps(t: krita.Transaction, steps: Command[]): Promise<void> {
    for (const step of steps) {
      switch (step.op) {
        case 'put':
          t.put(step.key, step.value, { ifVersion: step.if_version });
          break;
        case 'add':
          t.add(step.key, step.delta, { atLeast: step.at_least });
          break;
        case 'increment':
          t.put(step.key, String(((await t.get(step.key))?.number() ?? 0) + step.delta));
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
  }
}

const sessions = new Map<string, Session>();
for await (const line of createInterface({ input: process.stdin })) {
  const command = JSON.parse(line) as Command;
  const session = sessions.get(command.session) ?? new Session();
  sessions.set(command.session, session);
  void session.reply(command).then((reply) => console.log(JSON.stringify(reply)));
}
process.exit();
