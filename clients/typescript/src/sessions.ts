// Request IDs, which make a retried write apply at most once (Ongaro, "Consensus: Bridging Theory and Practice",
// §6.3). docs/internals/wire_protocol.md has the rules.
//
// A shard registers a session separately for each slice, and only until a fixed log time. This client does not know
// the slices of keys, so it cannot tell where a session is registered. It therefore gives a session new writes only
// while that session can still be registered everywhere.

/** How long a session may be registered, in log time. Shards allow 30 s, which leaves a margin for clock skew. */
const REGISTRATION_MS = 25_000;

/** How long a session takes new writes. The rest of REGISTRATION_MS is for their retries. */
const OPEN_MS = 10_000;

/** Shards reject a sequence number that is 1,024 or more above the lowest unacknowledged one. */
const WINDOW = 1000;

class Session {
  readonly id = randomId();
  /** The sequence numbers that may still be sent or settled, in ascending order. */
  readonly outstanding = new Set<number>();
  next = 1;
  isRetired = false;

  constructor(
    readonly openedMs: number,
    readonly clusterId: string | undefined,
  ) {}

  get lowest(): number {
    const [first = this.next] = this.outstanding;
    return first;
  }
}

/** @internal The ID of one request. */
export class RequestId {
  readonly #session: Session;
  readonly #sequence: number;
  #isKept = false;

  constructor(session: Session) {
    this.#session = session;
    this.#sequence = session.next++;
    session.outstanding.add(this.#sequence);
  }

  /** Returns the headers for an attempt, or for settling it. */
  headers(atomic: boolean, isAnchored: boolean): Record<string, string> {
    const { id, lowest, openedMs, clusterId } = this.#session;
    const sequence = this.#sequence;
    const fields = `session=${id}, sequence=${sequence}, lowest_unacknowledged=${Math.min(lowest, sequence)}`;
    const coordinator = (atomic ? ', coordinate_by_key=true' : '') + (isAnchored ? ', anchored=true' : '');
    return {
      'krita-request-id': `${fields}, register_until_ms=${openedMs + REGISTRATION_MS}${coordinator}`,
      ...(clusterId && { 'krita-cluster-id': clusterId }),
    };
  }

  /** Makes the shards remember the outcome for as long as the session, so that it can be settled. */
  keep(): void {
    this.#isKept = true;
  }

  /** Lets the shards forget the outcome, unless it is kept. */
  end(): void {
    if (!this.#isKept) this.#session.outstanding.delete(this.#sequence);
  }

  /** Makes later writes use a new session. */
  retireSession(): void {
    this.#session.isRetired = true;
  }
}

/** @internal */
export class Sessions {
  #current: Session | undefined;

  begin(logTimeMs: number, clusterId: string | undefined): RequestId {
    let session = this.#current;
    if (
      !session ||
      session.isRetired ||
      session.clusterId !== clusterId ||
      Math.abs(logTimeMs - session.openedMs) > OPEN_MS ||
      session.next - session.lowest >= WINDOW
    ) {
      session = this.#current = new Session(logTimeMs, clusterId);
    }
    return new RequestId(session);
  }
}

/** Returns 64 random bits in hexadecimal, but never 0, which means no session. */
function randomId(): string {
  const [random = 0n] = crypto.getRandomValues(new BigUint64Array(1));
  return (random || 1n).toString(16).padStart(16, '0');
}
