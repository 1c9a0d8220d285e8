// Checks the names in options objects, so that no filter, bound or condition is silently ignored. The compiler checks
// only object literals. docs/develop/mistakes.md defines what is an error and what is a warning.

import { type Bounds, type KeyRange, checkedRange } from './data.js';
import { RequestError } from './errors.js';

/** The options that restrict a call, with their synonyms in the form that `fold` returns. */
const GUARDS: Record<string, string> = {
  ifVersion: 'version expectedversion expectversion prevversion ifmatch etag cas rev revision ifrevision',
  'ifVersion: 0':
    'nx ifabsent ifnotexists ifnotexist ifmissing ifnonematch onlyifabsent onlyifnew createonly overwrite',
  ifValue: 'expected expect expectedvalue prevvalue previousvalue oldvalue ifequals ifeq',
  ifExists: 'xx exists mustexist ifpresent onlyifexists updateonly upsert',
  atLeast: 'min minimum minvalue floor lowerbound gte gt',
  atMost: 'max maximum maxvalue ceiling cap upperbound lte lt limit',
  fence: 'lock fencingtoken fencingnumber',
  atomic: 'atomically transaction transactional',
  forUpdate: 'lock',
  unique: 'isunique',
  deduplicationId: 'dedupid dedupeid deduplicationkey jobid idempotencykey',
  ids: 'id jobid jobids',
  at: 'atms eta runat sendat deliverat scheduledat scheduledfor startafter notbefore',
  where: 'filter filters match query predicate condition conditions',
  prefix: 'startswith keyprefix',
  start: 'from begin startkey startat startafter gte gt',
  end: 'to until before stop endkey endat endbefore lte lt',
  limit: 'max take top first count maxitems maxresults',
  cursor: 'after',
  after: 'cursor',
  afterVersion: 'version fromversion sinceversion',
};

/** These synonyms restrict a call when they are false. */
const PERMISSIONS = ['overwrite', 'upsert'];

/** An `undefined` in these drops a restriction. In others, such as `cursor`, it is routine. */
const NEED_VALUES = names('ifVersion ifValue ifExists atLeast atMost fence where ids dead keepQueues deleteQueues');

const BOUNDS = names('prefix start end');

/** For each kind of call, the guards that it must not ignore even if it lacks them. */
const RELEVANT = {
  write: names('ifVersion ifValue ifExists atLeast atMost fence atomic unique where'),
  range: ['where', ...BOUNDS],
  bulkDelete: [],
  other: [],
};

const CALL = 'timeout signal';
const READ = `consistency ${CALL}`;
const PAGING = `limit pageItems cursor ${READ}`;
const CONDITION = 'ifVersion ifValue';
const EXPIRY = 'ttl keepTtl expiresAt';
const MATCH = 'where index useIndex';
const ITEMS = 'select orderBy reverse keysOnly';
const MEASURES = 'groupBy sum min max avg countOf decimals';
const SEND = 'delay at group deduplicationId';
const CONNECTION = 'nodes host port token tokenFile tokenCallback clusterName insecure ca profile fetch';

const METHODS = {
  Krita: takes('other', `${CONNECTION} timeout discover coalesce strict traceparent tracestate`),
  Increment: takes('write', 'atLeast atMost'),
  get: takes('other', `decimals ${READ}`),
  getTogether: takes('other', CALL),
  put: takes('write', `${CONDITION} ${EXPIRY} idempotencyKey ${CALL}`),
  putMany: takes('write', `${EXPIRY} ${CALL}`),
  patch: takes('write', `${CONDITION} ifExists ttl idempotencyKey ${CALL}`),
  delete: takes('write', `${CONDITION} idempotencyKey ${CALL}`),
  add: takes('write', `atLeast atMost ttl idempotencyKey ${CALL}`),
  addSpread: takes('write', `ttl idempotencyKey ${CALL}`),
  getTotal: takes('other', CALL),
  moveTotal: takes('write', CALL),
  touch: takes('write', CALL),
  persist: takes('write', CALL),
  deleteRange: takes('bulkDelete', `deleteQueues keepQueues ${CALL}`),
  batch: takes('write', `atomic idempotencyKey ${CALL}`),
  transact: takes('write', `fence idempotencyKey ${CALL}`),
  wasApplied: takes('other', CALL),
  'an idempotency key': takes('other', 'key prefix ttl'),
  scan: takes('range', `keysOnly reverse ${PAGING}`),
  keys: takes('range', `reverse ${PAGING}`),
  query: takes('range', `${MATCH} ${ITEMS} ${PAGING}`),
  count: takes('range', `${MATCH} ${READ}`),
  aggregate: takes('range', `${MATCH} ${MEASURES} ${READ}`),
  snapshot: takes('range', `complete ${CALL}`),
  watch: takes('range', `where previous initial after afterVersion since ${CALL}`),
  wait: takes('other', `afterVersion ${CALL}`),
  lock: takes('other', `ttl value ${CALL}`),
  typed: takes('range', 'parse decimals'),
  'batch get': takes('other', 'op key'),
  'batch put': takes('write', `op key value ${CONDITION} ${EXPIRY}`),
  'batch putJson': takes('write', `op key value ${CONDITION} ${EXPIRY}`),
  'batch patch': takes('write', `op key patch ${CONDITION} ifExists ttl`),
  'batch delete': takes('write', `op key ${CONDITION}`),
  'batch check': takes('write', `op key ${CONDITION}`),
  'batch add': takes('write', 'op key delta atLeast atMost ttl'),
  'batch addSpread': takes('write', 'op key delta ttl'),
  'batch touch': takes('write', 'op key ttl'),
  'batch persist': takes('write', 'op key'),
  't.get': takes('other', 'forUpdate decimals'),
  't.getUnvalidated': takes('other', ''),
  't.scan': takes('range', 'keysOnly reverse limit'),
  't.query': takes('range', `${MATCH} ${ITEMS} limit`),
  't.count': takes('range', MATCH),
  't.aggregate': takes('range', `${MATCH} ${MEASURES}`),
  't.put': takes('write', `${CONDITION} ${EXPIRY}`),
  't.patch': takes('write', 'ifExists ttl'),
  't.delete': takes('write', CONDITION),
  't.touch': takes('write', ''),
  't.persist': takes('write', ''),
  't.add': takes('write', 'atLeast atMost ttl'),
  't.addSpread': takes('write', 'ttl'),
  't.getTotal': takes('other', ''),
  'a job': takes('write', `body ${SEND}`),
  send: takes('write', `${SEND} idempotencyKey ${CALL}`),
  sendMany: takes('other', `idempotencyKey ${CALL}`),
  receive: takes('range', `visibility wait prefetch ${CALL}`),
  receiveBatch: takes('range', `visibility wait ${CALL}`),
  work: takes('other', 'concurrency visibility wait signal onError'),
  ack: takes('other', CALL),
  ackMany: takes('other', CALL),
  deadLetter: takes('other', CALL),
  extend: takes('other', CALL),
  info: takes('other', CALL),
  configure: takes('other', CALL),
  listQueues: takes('range', CALL),
  'queue.get': takes('other', CALL),
  cancel: takes('write', CALL),
  reschedule: takes('write', `at delay ${CALL}`),
  nack: takes('other', `delay ${CALL}`),
  release: takes('other', `delay ${CALL}`),
  peek: takes('range', `limit ${CALL}`),
  redrive: takes('range', `ids ${CALL}`),
  purge: takes('bulkDelete', `dead ${CALL}`),
  'queue.delete': takes('bulkDelete', CALL),
  'an index': takes('range', 'prefix field fields unique perTag'),
  'indexes.create': takes('write', CALL),
  createToken: takes('range', `roles read write create admin monitor backup lifetime jwt ${CALL}`),
  rotateToken: takes('other', `keep lifetime ${CALL}`),
  listLocks: takes('range', `limit ${CALL}`),
  splitShard: takes('other', `position ${CALL}`),
  mergeShard: takes('other', `into ${CALL}`),
};

type Method = keyof typeof METHODS;

const WARNINGS_MAX = 100;
const warned = new Set<string>();

/** @internal */
export class OptionChecker {
  readonly #isStrict: boolean;

  constructor({ strict = false }: { strict?: boolean } = {}) {
    this.#isStrict = strict;
  }

  check(method: Method, options: unknown): void {
    if (options === undefined || options === null) return;
    const { kind, known } = METHODS[method];
    if (typeof options !== 'object' || Array.isArray(options)) {
      const message = `the options of ${method} must be an object with any of ${known.join(', ')}`;
      // Array.map passes an index to its callback.
      if (typeof options === 'number' && kind !== 'bulkDelete') return this.warn(message);
      throw new TypeError(message);
    }
    for (const [name, value] of Object.entries(options)) {
      if (!known.includes(name)) this.#unknown(method, name, value);
      else if (value === undefined && NEED_VALUES.includes(name)) {
        this.warn(`${name} of ${method} is undefined, so it has no effect: pass a value or omit it`);
      }
    }
  }

  /** Validates the range of a read outside a transaction. */
  range(range: KeyRange): Bounds {
    return checkedRange(range, (message) => this.warn(message));
  }

  /** Reports a probable mistake once per process. In strict mode, it throws instead. */
  warn(message: string): void {
    if (this.#isStrict) throw new TypeError(message);
    warnOnce(message);
  }

  #unknown(method: Method, name: string, value: unknown): void {
    const { kind, known } = METHODS[method];
    const folded = fold(name);
    const guards = Object.keys(GUARDS).filter(
      (it) => isTypo(folded, fold(it)) || GUARDS[it]?.split(' ').includes(folded),
    );
    const among = (options: string[]) => guards.find((guard) => options.includes(guard.replace(/:.*/, '')));
    const [supported, relevant] = [among(known), among(RELEVANT[kind])];
    let advice = supported ? `use ${supported}` : `it takes ${known.join(', ') || 'none'}`;
    if (guards.includes('where') && /scan|keys|deleteRange/.test(method)) advice = 'to filter, use query with where';
    else if (!supported && relevant && BOUNDS.includes(relevant)) advice += `; ${relevant} belongs in a range`;
    const message = `${method} has no option ${name}: ${advice}`;
    const isGuard = supported ?? relevant ?? (kind === 'write' && /^(only)?if/.test(folded));
    const restricts = value !== undefined && value !== PERMISSIONS.includes(folded);
    if (kind === 'bulkDelete' || (isGuard && restricts)) throw new TypeError(message);
    this.warn(message);
  }
}

/** @internal Reports something that has already happened, so that even strict mode does not throw. */
export function warn(message: string): void {
  // eslint-disable-next-line no-console -- It is the only channel that Node.js and browsers share.
  console.warn(`kritaclient: warning: ${message}`);
}

/** @internal Like `warn`, once per process. */
export function warnOnce(message: string): void {
  if (warned.has(message) || warned.size === WARNINGS_MAX) return;
  warned.add(message);
  warn(message);
}

/** @internal Validates the range of a delete or of a transaction's read, which an `undefined` must not widen. */
export function exactRange(range: KeyRange): Bounds {
  return checkedRange(range, (message) => {
    throw new RequestError(message);
  });
}

function takes(kind: keyof typeof RELEVANT, options: string) {
  return { kind, known: names(options) };
}

function names(text: string): string[] {
  return text ? text.split(' ') : [];
}

function fold(name: string): string {
  return name.toLowerCase().replace(/[-_$]/g, '');
}

/** Whether the names are equal, or differ by a missing, an extra or two swapped letters. Short ones must be equal. */
function isTypo(typed: string, name: string): boolean {
  if (typed === name || name.length < 5) return typed === name;
  let at = 0;
  while (typed[at] === name[at]) at++;
  const [a, b] = [typed.slice(at), name.slice(at)];
  return a.slice(1) === b || a === b.slice(1) || a === b.charAt(1) + b.charAt(0) + b.slice(2);
}
