// Binds the client to one cluster, and finds that cluster's successor. All clients have these rules; see "Which cluster
// a client uses" in docs/develop/routing.md.

import { clock } from './clock.js';
import type { Reply } from './cluster.js';
import { ConfigurationError } from './errors.js';
import { type Nodes, baseUrl } from './nodes.js';
import type { Wire } from './transport.js';

/** @internal The HTTP status of `WRONG_CLUSTER`. */
export const MISDIRECTED = 421;

const SEARCH_INTERVAL_MS = 1000;

/** A load balancer may lead to both clusters, so a move repeats the survey of the seeds this often. */
const CONFIRMATIONS = 16;

/** @internal What the node at an address has reported about its cluster. */
export type Answer = Wire['Cluster'] & { node: string };

/** Requests the cluster at an address, on the condition that it has this ID, if there is one. */
type Ask = (node: string, id?: string) => Promise<Answer | undefined>;

/** @internal */
export class Binding {
  readonly #seeds: string[];
  readonly #nodes: Nodes;
  readonly #ask: Ask;
  readonly #use: (answer: Answer, isNew: boolean) => void;
  #id: string | undefined;
  /** Infinity during a search. */
  #nextSearchAt = -Infinity;

  /** `use` takes over the members of the client's cluster. */
  constructor(seeds: string[], nodes: Nodes, ask: Ask, use: (answer: Answer, isNew: boolean) => void) {
    this.#seeds = [...new Set(seeds)];
    this.#nodes = nodes;
    this.#ask = ask;
    this.#use = use;
  }

  /** Undefined until a node has reported it. */
  get id(): string | undefined {
    return this.#id;
  }

  /** Uses a cluster, unless the client has moved since it was bound to `previous`. */
  adopt(previous: string | undefined, answer: Answer): void {
    if (this.#id !== previous) return;
    this.#id = answer.cluster_id;
    this.#use(answer, answer.cluster_id !== previous);
  }

  /**
   * Returns the cluster of a new client. The first answer may be from one that has taken over a seed's address, so it
   * decides alone only if most seeds are among its members.
   */
  async firstCluster(first: Answer): Promise<Answer> {
    const members = memberUrls(first);
    if (this.#seeds.length === 1 || isMost(this.#seeds, (seed) => members.includes(seed))) return first;
    const chosen = firstChoice([first, ...(await this.#survey(this.#seeds.filter((seed) => seed !== first.node)))]);
    if (chosen) return chosen;
    throw new ConfigurationError('the configured addresses lead to different clusters: remove those of the other one');
  }

  /** Searches for a successor, because an address leads to another cluster or this one is read-only. */
  suspectReplacement(): void {
    if (this.#id === undefined || clock.now() < this.#nextSearchAt) return;
    this.#nextSearchAt = Infinity;
    const end = () => (this.#nextSearchAt = clock.now() + SEARCH_INTERVAL_MS);
    this.#followSuccessor(this.#id).then(end, end);
  }

  async #followSuccessor(own: string): Promise<void> {
    const { known, used } = this.#nodes;
    const answers = await this.#survey(known);
    const found = successor(own, this.#seeds, used, answers);
    if (!found) return;
    const answering = answers.map(({ node }) => node).filter((node) => this.#seeds.includes(node));
    // These requests have the ID, because a node that rejects it also closes the connection.
    for (let round = 0; round < CONFIRMATIONS; round++) if (hasPrimary(await this.#survey(answering, own), own)) return;
    this.adopt(own, found);
  }

  async #survey(nodes: string[], id?: string): Promise<Answer[]> {
    const answers = await Promise.all(nodes.map((node) => this.#ask(node, id).catch(() => undefined)));
    return answers.filter((answer) => answer !== undefined);
  }
}

/** @internal Returns nothing for the response of another server, and throws if that is not JSON. */
export function answerOf(reply: Reply): Answer | undefined {
  const cluster = reply.json<Partial<Wire['Cluster']>>();
  const isCluster = cluster.cluster_name && cluster.log_time_ms !== undefined && cluster.members;
  return isCluster ? { ...(cluster as Wire['Cluster']), node: reply.node } : undefined;
}

/** @internal Returns the header with which a node of another cluster rejects a request. */
export function idHeader(id: string | undefined): Record<string, string> {
  return id === undefined ? {} : { 'krita-cluster-id': id };
}

/** @internal */
export function memberUrls({ node, members }: Answer): string[] {
  return members.map(({ address }) => baseUrl(address, node.startsWith('http:')));
}

/** @internal Chooses among the clusters at the seeds, unless there is a tie. */
export function firstChoice(answers: Answer[]): Answer | undefined {
  const hasSource = (it: Answer) => answers.some((at) => !at.read_only && names(it.restored_from, at.cluster_id));
  // Being a primary only breaks a tie.
  const score = (it: Answer) => 2 * answers.filter((at) => at.cluster_id === it.cluster_id).length + +!it.read_only;
  const [best, ...others] = answers.filter((it) => !hasSource(it)).sort((a, b) => score(b) - score(a));
  return best && others.some((it) => it.cluster_id !== best.cluster_id && score(it) === score(best)) ? undefined : best;
}

/** @internal Returns a seed's answer if the client may move to its cluster. `used` includes the reached members. */
export function successor(own: string, seeds: string[], used: string[], answers: Answer[]): Answer | undefined {
  if (hasPrimary(answers, own)) return undefined;
  return answers.find((it) => {
    const leadsThere = (node: string) => answers.some((at) => at.node === node && at.cluster_id === it.cluster_id);
    // A restore may be a test, and silent members may return. A promotion is an operator's decision.
    const replaces = names(it.promoted_from, own) || (names(it.restored_from, own) && isMost(used, leadsThere));
    return replaces && seeds.includes(it.node) && isMost(seeds, leadsThere);
  });
}

function hasPrimary(answers: Answer[], id: string): boolean {
  return answers.some((it) => it.cluster_id === id && !it.read_only);
}

/** Whether a predecessor, which may be only the start of an ID, is this cluster. */
function names(predecessor: string | undefined, id: string): boolean {
  return predecessor !== undefined && id.startsWith(predecessor);
}

function isMost(nodes: string[], holds: (node: string) => boolean): boolean {
  return 2 * nodes.filter(holds).length > nodes.length;
}
