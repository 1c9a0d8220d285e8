// Tracks whether the application has ended a job's claim. The cluster reports such a claim as lost, like any other.

import { AlreadyApplied, type JobLost, NotApplied } from './errors.js';

/** @internal */
export class Claim {
  #end: (() => void) | undefined;
  /** Resolves once an ack or a nack was applied, or its outcome is unknown. */
  readonly ended = new Promise<void>((resolve) => (this.#end = resolve));
  /** The acks and nacks that were sent, except those that were definitely not applied. */
  #requests = 0;
  #loss: JobLost | undefined;
  #controller: AbortController | undefined;

  get signal(): AbortSignal {
    return (this.#controller ??= new AbortController()).signal;
  }

  /** Records a request that contains an ack or a nack. */
  follow(response: Promise<unknown>): void {
    this.#requests++;
    response.then(this.#end, (error) => {
      if (!(error instanceof NotApplied || error instanceof AlreadyApplied)) return this.#end?.();
      this.#requests--;
      if (this.#loss) this.lose(this.#loss);
    });
  }

  /** Aborts `signal`, as soon as it is certain that the application has not ended the claim itself. */
  lose(reason: JobLost): void {
    this.#loss = reason;
    if (this.#requests === 0) (this.#controller ??= new AbortController()).abort(reason);
  }
}
