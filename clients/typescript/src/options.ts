// Checks options objects, so that no filter, bound or condition is silently dropped. The compiler checks only object
// literals.

/** In these options, `undefined` drops no restriction. */
const MAY_BE_UNSET =
  'timeout signal cursor limit pageItems consistency select orderBy reverse keysOnly index useIndex decimals ' +
  'groupBy sum min max avg countOf value body concurrency visibility wait prefetch onError';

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

/** The names of each method's options. */
const METHODS = {
  'this call': CALL,
  Krita: `${CONNECTION} timeout discover coalesce strict traceparent tracestate`,
  Increment: 'atLeast atMost',
  get: `decimals ${READ}`,
  put: `${CONDITION} ${EXPIRY} idempotencyKey ${CALL}`,
  putMany: `${EXPIRY} ${CALL}`,
  patch: `${CONDITION} create ifExists ttl idempotencyKey ${CALL}`,
  delete: `${CONDITION} idempotencyKey ${CALL}`,
  add: `atLeast atMost ttl idempotencyKey ${CALL}`,
  addSpread: `ttl idempotencyKey ${CALL}`,
  getTotal: CALL,
  moveTotal: CALL,
  touch: CALL,
  persist: CALL,
  deleteRange: `deleteQueues keepQueues ${CALL}`,
  batch: `atomic idempotencyKey ${CALL}`,
  transact: `fence idempotencyKey request ${CALL}`,
  wasApplied: CALL,
  'an idempotency key': 'key prefix ttl',
  scan: `keysOnly reverse ${PAGING}`,
  keys: `reverse ${PAGING}`,
  query: `${MATCH} ${ITEMS} ${PAGING}`,
  count: `${MATCH} ${READ}`,
  aggregate: `${MATCH} ${MEASURES} ${READ}`,
  snapshot: `complete ${CALL}`,
  watch: `where previous initial after afterVersion since ${CALL}`,
  wait: `afterVersion ${CALL}`,
  lock: `ttl value ${CALL}`,
  typed: 'parse decimals',
  'batch get': 'op key',
  'batch put': `op key value ${CONDITION} ${EXPIRY}`,
  'batch putJson': `op key value ${CONDITION} ${EXPIRY}`,
  'batch patch': `op key patch ${CONDITION} create ifExists ttl`,
  'batch delete': `op key ${CONDITION}`,
  'batch check': `op key ${CONDITION}`,
  'batch add': 'op key delta atLeast atMost ttl',
  'batch addSpread': 'op key delta ttl',
  'batch touch': 'op key ttl',
  'batch persist': 'op key',
  't.get': 'forUpdate decimals',
  't.getUnvalidated': '',
  't.scan': 'keysOnly reverse limit',
  't.query': `${MATCH} ${ITEMS} limit`,
  't.count': MATCH,
  't.aggregate': `${MATCH} ${MEASURES}`,
  't.put': `${CONDITION} ${EXPIRY}`,
  't.patch': 'create ifExists ttl',
  't.delete': CONDITION,
  't.touch': '',
  't.persist': '',
  't.add': 'atLeast atMost ttl',
  't.addSpread': 'ttl',
  't.getTotal': '',
  'a job': `body ${SEND}`,
  send: `${SEND} idempotencyKey ${CALL}`,
  sendMany: `idempotencyKey ${CALL}`,
  receive: `visibility wait prefetch ${CALL}`,
  receiveBatch: `visibility wait ${CALL}`,
  work: 'concurrency visibility wait signal onError',
  ack: CALL,
  ackMany: CALL,
  deadLetter: CALL,
  extend: CALL,
  info: CALL,
  configure: CALL,
  listQueues: CALL,
  'queue.get': CALL,
  cancel: CALL,
  reschedule: `at delay ${CALL}`,
  nack: `delay ${CALL}`,
  release: `delay ${CALL}`,
  peek: `limit ${CALL}`,
  redrive: `ids ${CALL}`,
  purge: `dead ${CALL}`,
  'queue.delete': CALL,
  'an index': 'prefix field fields unique perTag',
  'indexes.create': CALL,
  createToken: `roles read write create admin monitor backup lifetime jwt ${CALL}`,
  rotateToken: `keep lifetime ${CALL}`,
  listLocks: `limit ${CALL}`,
  splitShard: `position ${CALL}`,
  mergeShard: `into ${CALL}`,
};

const KNOWN = new Map(Object.entries(METHODS).map(([method, names]) => [method, names.split(' ').filter(Boolean)]));
const OPTIONAL = new Set(MAY_BE_UNSET.split(' '));

/** @internal Throws if an option is unknown or unset. */
export function checkOptions(method: keyof typeof METHODS, options: unknown): void {
  if (options === undefined) return;
  const known = KNOWN.get(method) ?? [];
  if (typeof options !== 'object' || options === null || Array.isArray(options)) {
    throw new TypeError(`the options of ${method} must be an object with any of ${known.join(', ')}`);
  }
  for (const [name, value] of Object.entries(options)) {
    if (!known.includes(name)) {
      throw new TypeError(`${method} has no option ${name}: it takes ${known.join(', ') || 'none'}`);
    }
    if ((value === undefined || value === null) && method !== 'Krita' && !OPTIONAL.has(name)) {
      throw new TypeError(`${name} of ${method} must not be ${value}: pass a value or omit it`);
    }
  }
}

/** @internal Throws if the caller has passed `undefined`, which the parameter's default would hide. */
export function checkArgument(passed: IArguments, position: number, what: string): void {
  if (position < passed.length && passed[position] === undefined) {
    throw new TypeError(`${what} must not be undefined: pass a value or omit it`);
  }
}

/** @internal Reports something that has already happened, so that it is too late to throw. */
export function warn(message: string): void {
  // eslint-disable-next-line no-console -- It is the only channel that Node.js and browsers share.
  console.warn(`kritaclient: warning: ${message}`);
}
