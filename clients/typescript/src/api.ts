// The exports that are the same on every platform.

/// <reference lib="esnext.disposable" preserve="true" />

export type { Admin, LockList, Member, Shard, TokenOptions } from './admin.js';
export type { FieldList, Group, Measures } from './aggregate.js';
export type { TransactionScanOptions } from './attempt.js';
export type { CallOptions } from './call.js';
export type { ClientOptions, PutOptions } from './client.js';
export { ALL_KEYS, END_OF_KEYS, FIRST_KEY, type Data, type KeyRange } from './data.js';
export type { Entry } from './entry.js';
export {
  AccessError,
  AddFailed,
  AlreadyApplied,
  ClientClosed,
  ConditionFailed,
  ConfigurationError,
  Contention,
  DeadlineExceeded,
  FailedError,
  HistoryGone,
  IndexBuildFailed,
  IntegerOverflow,
  JobLost,
  KeyReused,
  KritaError,
  LockLost,
  LockTimeout,
  ManyFailed,
  NotANumber,
  NotAnInteger,
  NotApplied,
  NotJson,
  OutOfBounds,
  OutcomeUnknown,
  QueueFull,
  QuotaExceeded,
  RateLimited,
  RequestError,
  SnapshotEnded,
  UnavailableError,
  UniqueViolation,
  ValueOmitted,
  WriteConditionFailed,
} from './errors.js';
export { type Field, type Fields, type Filter, type Scalar, type Where, field } from './filter.js';
export type { IdempotencyKey, Idempotent } from './idempotency.js';
export type { Index, IndexDefinition, Indexes } from './indexes.js';
export type { Job, JobInfo, JobTransaction, NewJob, RetryOptions, SendOptions } from './job.js';
export { Decimal, type JsonOptions, parseJson, stringifyJson } from './json.js';
export type { Lock, LockOptions } from './lock.js';
export type { Numeric } from './numbers.js';
export type { AddOptions, AddSpreadOptions, Condition, Expiry, Operation, Success } from './operations.js';
export type { Explanation, Page, PagingOptions, Query, QueryPage, Results, Scan, ScanPage } from './paging.js';
export { Increment, type PatchOptions } from './patch.js';
export type { FieldName, Path } from './paths.js';
export type { JobState, JobsTransaction, Queue, QueueInfo, QueueSettings, QueueTransaction, SentJob } from './queue.js';
export type { AggregateOptions, QueryOptions, ReadOptions, Reader, ScanOptions } from './reader.js';
export type { ReceiveOptions, Receiver } from './receiver.js';
export type { JobStatus, Schedule } from './scheduling.js';
export type { WorkOptions } from './worker.js';
export type { ItemOptions, MatchOptions } from './selection.js';
export type { Snapshot, SnapshotOptions } from './snapshot.js';
export type { Consistency, Read } from './source.js';
export type { GetForUpdate, Transaction, TransactionQueryOptions } from './transaction.js';
export type { TransactOptions } from './transactor.js';
export type { Fetch } from './transport.js';
export type { Patch, Typed, TypedEntry, TypedOptions, TypedTransaction } from './typed.js';
export type { Change, Watch, WatchOptions, WatchPage } from './watch.js';
