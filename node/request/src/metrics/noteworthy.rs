//! One core's recent slow requests and hot keys, for `kritactl slow` and `kritactl top`.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use krita_node_limits::tenant::Tenant;
use krita_proto::v1;
use krita_runtime::Instant;

use super::hot_keys::HotKeys;
use super::operation_label;
use crate::message::Message;
use crate::operation::OperationKind;

/// Requests that take at least this long are slow. The last `SLOW_KEPT` of them are retained.
pub(crate) const SLOW: Duration = Duration::from_millis(100);
const SLOW_KEPT: usize = 32;

/// The largest message whose key is kept without a copy. Such a key may keep the whole message in memory.
const MESSAGE_BYTES_KEPT: usize = 1024;

/// Only batches of at most this many keys are sampled. In a larger batch, each key is a negligible part of the cost.
const BATCH_KEYS_MAX: usize = 32;

/// Recorded keys are truncated to this length.
pub const KEY_BYTES_KEPT: usize = 128;

/// The measurements of a completed request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Slow {
    pub(super) operation: OperationKind,
    pub(super) took: Duration,
    pub(super) at: Instant,
    /// The error code, or 0 on success.
    pub(super) error: u32,
    pub(super) stages: v1::Stages,
    pub(super) tenant: Tenant,
}

/// The part of a request that is kept so that its keys can be reported when it ends.
pub(super) enum RequestKeys {
    /// The first key. It is truncated when it is reported, so that a fast request copies nothing.
    Key(Option<Bytes>),
    /// The keys of a batch; at most [`BATCH_KEYS_MAX`].
    Keys(Vec<Bytes>),
}

impl RequestKeys {
    /// Retains the first key of a request, or all keys of a batch that is sampled.
    #[inline]
    pub(super) fn new(message: &Message, is_sampled: bool) -> Self {
        let operations = message.operations();
        let mut keys = message.key().into_iter().chain(operations.iter().filter_map(v1::Operation::key));
        if is_sampled && !operations.is_empty() {
            Self::of_keys(keys)
        } else if operations.len() > BATCH_KEYS_MAX {
            Self::Key(None)
        } else if message.encoded_len() <= MESSAGE_BYTES_KEPT {
            Self::Key(keys.next().cloned())
        } else {
            Self::Key(keys.next().map(|key| truncated(key)))
        }
    }

    pub(super) fn of_keys<'a>(keys: impl Iterator<Item = &'a Bytes>) -> Self {
        let keys: Vec<&Bytes> = keys.take(BATCH_KEYS_MAX + 1).collect();
        if keys.len() > BATCH_KEYS_MAX {
            Self::Key(None)
        } else {
            Self::Keys(keys.into_iter().map(|key| truncated(key)).collect())
        }
    }

    fn into_keys(self) -> Vec<Bytes> {
        match self {
            Self::Key(key) => key.iter().map(|key| truncated(key)).collect(),
            Self::Keys(keys) => keys,
        }
    }
}

/// One core's recent slow requests and hot keys.
#[derive(Default)]
pub(super) struct Noteworthy {
    slow: VecDeque<(Slow, Bytes, v1::Explanation)>,
    hot_keys: HotKeys,
}

impl Noteworthy {
    /// Records a completed request. If `is_sampled` is set, its keys count towards the hot keys.
    pub(super) fn ended(
        &mut self,
        request: Slow,
        request_keys: RequestKeys,
        is_sampled: bool,
        explain: impl FnOnce() -> v1::Explanation,
    ) {
        let is_slow = request.took >= SLOW;
        if !is_slow && !is_sampled {
            return;
        }
        let keys = request_keys.into_keys();
        if is_slow {
            if self.slow.len() == SLOW_KEPT {
                self.slow.pop_front();
            }
            // Only the request's `key` may name a key, because that is what permissions are checked on.
            let mut explanation = explain();
            let waited_for = explanation.waited_for.as_mut().map(std::mem::take);
            let key = waited_for.or_else(|| keys.first().cloned()).unwrap_or_default();
            self.slow.push_back((request, key, explanation));
        }
        if is_sampled {
            keys.iter().for_each(|key| self.hot_keys.record(request.at, key));
        }
    }

    /// The slow requests, oldest first, and the hot keys.
    pub(super) fn to_wire(&self, now: Instant) -> (Vec<v1::SlowRequest>, Vec<v1::HotKey>) {
        let microseconds = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        let slow = self.slow.iter().map(|(slow, key, _)| v1::SlowRequest {
            operation: operation_label(slow.operation).to_owned(),
            key: key.clone(),
            took_us: microseconds(slow.took),
            ago_ms: microseconds(now.since(slow.at)) / 1000,
            error: slow.error,
            stages: Some(slow.stages),
        });
        (slow.collect(), self.hot_keys.report(now))
    }

    /// The explanation of each slow request.
    pub(super) fn explanations(&self, token_name: impl Fn(Tenant) -> String) -> Vec<v1::Explanation> {
        self.slow
            .iter()
            .map(|(slow, _, it)| v1::Explanation { token: token_name(slow.tenant), ..it.clone() })
            .collect()
    }
}

/// Returns a truncated copy of a key. It copies because the key may be part of a large frame.
pub(crate) fn truncated(key: &[u8]) -> Bytes {
    Bytes::copy_from_slice(&key[..key.len().min(KEY_BYTES_KEPT)])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn get(key: &str) -> RequestKeys {
        let get = v1::Get { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() };
        RequestKeys::new(&get.into(), false)
    }

    fn at(milliseconds: u64, took_ms: u64) -> Slow {
        let at = Instant::from_nanoseconds(milliseconds * 1_000_000);
        Slow {
            operation: OperationKind::Get,
            took: Duration::from_millis(took_ms),
            at,
            error: 0,
            stages: v1::Stages::default(),
            tenant: Tenant::ADMIN,
        }
    }

    #[test]
    fn the_last_slow_requests_are_kept() {
        let mut noteworthy = Noteworthy::default();
        for number in 0..100 {
            noteworthy.ended(
                at(number, 99 + number % 2),
                get(&format!("key-{number}")),
                false,
                Default::default,
            );
        }
        let (slow, _) = noteworthy.to_wire(Instant::from_nanoseconds(1_099_000_000));
        assert_eq!(slow.len(), SLOW_KEPT);
        let last = slow.last().expect("there are some");
        assert_eq!((&last.key[..], last.took_us, last.ago_ms), (&b"key-99"[..], 100_000, 1_000));
    }

    #[test]
    fn key_of_a_wait_replaces_the_first_key_and_leaves_the_explanation() {
        let mut noteworthy = Noteworthy::default();
        let waiting =
            |key: &'static str| v1::Explanation { waited_for: Some(key.into()), ..Default::default() };
        noteworthy.ended(at(0, 100), get("first"), false, || waiting("locked"));
        assert_eq!(noteworthy.to_wire(Instant::default()).0[0].key, "locked");
        assert_eq!(
            noteworthy.explanations(|_| "pay".into()),
            [v1::Explanation { token: "pay".into(), ..waiting("") }]
        );
    }

    #[test]
    fn the_keys_of_batches_and_transactions_are_sampled() {
        for value_bytes in [1, 2 * MESSAGE_BYTES_KEPT] {
            let put =
                v1::OperationPut { key: "a".into(), value: vec![0; value_bytes].into(), condition: None };
            let operations = vec![v1::Operation { operation: Some(v1::operation::Operation::Put(put)) }];
            let batch = v1::Batch { operations: operations.clone(), ..Default::default() };
            let transaction = v1::Transact { operations, ..Default::default() };
            for message in [Message::from(batch), transaction.into()] {
                assert_eq!(RequestKeys::new(&message, true).into_keys(), ["a"]);
            }
        }
    }

    #[test]
    fn key_is_copied_only_out_of_a_large_message() {
        for (bytes, is_released) in [(100, false), (2 * MESSAGE_BYTES_KEPT, true)] {
            let frame = Bytes::from(vec![b'a'; bytes]);
            let put = v1::Put { key: frame.slice(..1), value: frame.slice(1..), ..Default::default() };
            let keys = RequestKeys::new(&put.into(), false);
            assert_eq!(frame.is_unique(), is_released);
            assert_eq!(keys.into_keys(), ["a"]);
        }
    }
}
