// The exports that are the same on every platform.

/// <reference lib="esnext.disposable" preserve="true" />

export type { Admin, LockList, Member, Shard, TokenOptions } from './admin.js';
export type { TransactionScanOptions } from './attempt.js';
export type { CallOptions } from './call.js';
export type { ClientOptions, PutOptions } from './client.js';
export type { Data, KeyRange } from './data.js';
export type { Entry } from './entry.js';
export {
  AccessError,
  AddFailed,
  ClientClosed,
  ConditionFailed,
  ConfigurationError,
  DeadlineExceeded,
  FailedError,
  HistoryGone,
  IntegerOverflow,
  KritaError,
  LockLost,
  LockTimeout,
  ManyFailed,
  NotAnInteger,
  NotApplied,
  NotJson,
  OutOfBounds,
  OutcomeUnknown,
  RequestError,
  SnapshotEnded,
  UnavailableError,
  ValueOmitted,
  WriteConditionFailed,
} from './errors.js';
export {
  type Field,
  type FieldName,
  type Fields,
  type Filter,
  type Path,
  type Scalar,
  type Where,
  field,
} from './filter.js';
export type { Index, IndexDefinition, Indexes } from './indexes.js';
export { Decimal, type JsonOptions, parseJson, stringifyJson } from './json.js';
export type { Lock, LockOptions } from './lock.js';
export type { AddOptions, Condition, Expiry, Operation, Result, Success } from './operations.js';
export type { Explanation, Page, PagingOptions, Query, QueryPage, Results, Scan, ScanPage } from './paging.js';
export type { QueryOptions, ReadOptions, Reader, ScanOptions } from './reader.js';
export type { Snapshot, SnapshotOptions } from './snapshot.js';
export type { Consistency, Read } from './source.js';
export type { GetForUpdate, Transaction } from './transaction.js';
export type { TransactOptions } from './transactor.js';
export type { Fetch } from './transport.js';
export type { Patch, Typed, TypedEntry, TypedOptions, TypedTransaction } from './typed.js';
export type { Change, Watch, WatchOptions, WatchPage } from './watch.js';
