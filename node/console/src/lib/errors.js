// The errors that the console shows to the user. Any other exception is a bug.

/** The user must correct a field. */
export class InputError extends Error {}

/** The node did not respond. A change may or may not have been applied. */
export class ConnectionError extends Error {
  constructor() {
    super('The node did not respond.');
  }
}

/** The node returned an error. */
export class ApiError extends Error {
  /** @param {import('./wire.js').ErrorDetail} detail */
  constructor(detail) {
    super(detail.message);
    /** The stable name, such as `CONDITION_FAILED`. */
    this.code = detail.name;
    /** The error is the result of a read that no quorum confirmed. */
    this.isStale = detail.stale ?? false;
    /** The index of a `UNIQUE_VIOLATION`. It is empty if the index has just been dropped. */
    this.index = detail.index ?? '';
  }
}

/** @param {unknown} error @param {...string} codes */
export const hasCode = (error, ...codes) => error instanceof ApiError && codes.includes(error.code);

/** Whether the same request may succeed later. @param {unknown} error */
export const isTransient = (error) =>
  error instanceof ConnectionError ||
  hasCode(error, 'NOT_LEADER', 'UNAVAILABLE', 'OVERLOADED', 'RATE_LIMITED', 'DEADLINE_EXCEEDED', 'NOT_READY');

/** Returns an error that the user can act on, and throws a bug again. @param {unknown} error @returns {Error} */
export function expected(error) {
  if (error instanceof InputError || error instanceof ConnectionError || error instanceof ApiError) return error;
  throw error;
}
