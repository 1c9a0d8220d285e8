// Package krita is the Go client of Krita, a distributed key-value database with ACID transactions.
//
// [Connect] returns a [Client], which reads and writes keys, and is the entry to transactions ([Client.Transact]),
// snapshots ([Client.Snapshot]), watches ([Client.Watch]), locks ([Client.Lock]) and queues ([Client.Queue],
// [Client.Work]). [Client.Do] reaches every other route of the REST API. A key is a string of 1 to 4,096 arbitrary
// bytes, and a value has at most 16 MiB.
//
// # Outcomes
//
// The client fails over and retries by itself, and never applies a write twice. A write or a transaction returns:
//
//   - nil, if it is applied and durable on a majority of replicas;
//   - [ErrOutcomeUnknown], if it may have been applied;
//   - [ErrAlreadyApplied], if an earlier call has committed with its [IdempotencyKey];
//   - any other error, if it was not applied and never will be.
//
// # Time limits
//
// A call retries until its context ends, or for [Config.Timeout] if the context has no deadline. That default does not
// apply to calls that wait for a key, a change, a lock, a job or an index, which outlast any outage.
package krita
