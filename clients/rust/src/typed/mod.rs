//! Typed access to the keys of one prefix: a [`Codec`] encodes the values, and keys are relative to the prefix.
//!
//! This file contains the code that the async and blocking APIs share. Each API adds its own methods to [`Typed`].

mod asynchronous;

use std::any::type_name;
use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError, RwLock};

use bytes::Bytes;
use krita_proto::keys::prefix_end;
use krita_proto::queue_keys::is_queue_key;

use crate::codec::Codec;
use crate::error::{Error, Result};
use crate::expiry::{Deadline, Record};
use crate::query::{Query, QueryPage};
use crate::types::{Condition, ScanOptions};
use crate::watch::{Change, WatchOptions};

/// The names of the codecs that have ignored a part of a stored value. Their puts read the stored value first.
static OUTDATED: RwLock<BTreeSet<&str>> = RwLock::new(BTreeSet::new());

/// The keys of one prefix, with values of one type. `S` is a client, a snapshot or a transaction, async or blocking.
///
/// Every key that its methods take or return is relative to the prefix, and so are the bounds of scans, queries and
/// watches. A value that cannot be encoded or decoded gives [`Error::Codec`]. A put decodes its value first, so it
/// never stores one that a read would fail on. A put that follows a read fails if the stored value has a field that the
/// type lacks. The keys of queues are skipped.
///
/// ```no_run
/// # use kritaclient::{Json, ScanOptions};
/// #[derive(serde::Serialize, serde::Deserialize)]
/// struct Account { balance: i64 }
///
/// # async fn open(client: &kritaclient::Client) -> kritaclient::Result<()> {
/// let accounts = client.typed("acct/", Json::<Account>::new());
/// accounts.put("ann", &Account { balance: 100 }).await?;
/// let mut all = accounts.scan(ScanOptions::default());
/// while let Some(account) = all.next().await {
///     println!("{}", account?.value.balance);
/// }
/// # Ok(()) }
/// ```
#[derive(Debug)]
pub struct Typed<S, C> {
    pub(crate) store: S,
    pub(crate) keys: Keyspace<C>,
}

impl<S, C> Typed<S, C> {
    pub(crate) fn new(store: S, prefix: Bytes, codec: C) -> Self {
        Self { store, keys: Keyspace { prefix, codec: Arc::new(codec) } }
    }

    /// Returns typed access through a transaction, with the same prefix and codec.
    pub fn in_transaction<'t, T>(&self, transaction: &'t mut T) -> Typed<&'t mut T, C> {
        Typed { store: transaction, keys: self.keys.clone() }
    }

    /// Returns typed access through a snapshot, with the same prefix and codec.
    pub fn in_snapshot<T: Clone>(&self, snapshot: &T) -> Typed<T, C> {
        Typed { store: snapshot.clone(), keys: self.keys.clone() }
    }

    /// Returns the full key, for the methods that `Typed` lacks, such as `touch`.
    pub fn key(&self, key: impl AsRef<[u8]>) -> Bytes {
        self.keys.full(key.as_ref())
    }
}

impl<S: Clone, C> Clone for Typed<S, C> {
    fn clone(&self) -> Self {
        Self { store: self.store.clone(), keys: self.keys.clone() }
    }
}

/// A key with its decoded value.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TypedItem<V> {
    /// The key, without the prefix.
    pub key: Bytes,
    /// The value.
    pub value: V,
    /// The key's version. A transaction's own writes have version 0.
    pub version: u64,
    /// `None` if the key does not expire.
    pub deadline: Option<Deadline>,
}

/// A change with its decoded value.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct TypedChange<V> {
    /// The key, without the prefix.
    pub key: Bytes,
    /// The new value, or `None` if the key was deleted or has expired. A key that left the filter has a value.
    pub value: Option<V>,
    /// The change itself, with its version and cursor. [`Change::left`] tells whether the key left the filter.
    pub change: Change,
}

/// Decodes the items of a scan, a query or a watch. An item that cannot be decoded yields an error, but the iteration
/// continues.
#[derive(Debug)]
pub struct Decoded<I, C> {
    pub(crate) items: I,
    pub(crate) keys: Keyspace<C>,
}

impl<I, C> Decoded<I, C> {
    /// Returns the underlying scan, query or watch, which provides its cursor and other state.
    pub fn get_ref(&self) -> &I {
        &self.items
    }
}

/// Whether a typed watch skips this change.
pub(crate) fn is_of_queue(change: &Result<Change>) -> bool {
    change.as_ref().is_ok_and(|change| is_queue_key(&change.key))
}

/// A prefix and a codec.
#[derive(Debug)]
pub(crate) struct Keyspace<C> {
    prefix: Bytes,
    codec: Arc<C>,
}

impl<C> Clone for Keyspace<C> {
    fn clone(&self) -> Self {
        Self { prefix: self.prefix.clone(), codec: self.codec.clone() }
    }
}

impl<C> Keyspace<C> {
    pub(crate) fn full(&self, key: &[u8]) -> Bytes {
        [&self.prefix, key].concat().into()
    }

    pub(crate) fn decoding<I>(&self, items: I) -> Decoded<I, C> {
        Decoded { items, keys: self.clone() }
    }

    /// Converts relative scan options to full keys. Values are always fetched, because a missing value cannot be
    /// decoded.
    pub(crate) fn scan(&self, options: ScanOptions) -> ScanOptions {
        let (start, end) = self.bounds(&options.start, &options.end);
        ScanOptions { start, end, keys_only: false, ..options }
    }

    pub(crate) fn query(&self, query: Query) -> Query {
        let (start, end) = self.bounds(&query.start, &query.end);
        Query {
            prefix: self.full(&query.prefix),
            start,
            end,
            keys_only: false,
            includes_queues: false,
            ..query
        }
    }

    pub(crate) fn watch(&self, options: WatchOptions) -> WatchOptions {
        let (start, end) = self.bounds(&options.start, &options.end);
        WatchOptions { start, end, ..options }
    }

    fn bounds(&self, start: &[u8], end: &[u8]) -> (Bytes, Bytes) {
        (self.full(start), if end.is_empty() { prefix_end(&self.prefix) } else { self.full(end) })
    }

    fn relative(&self, key: &Bytes) -> Bytes {
        key.slice(self.prefix.len().min(key.len())..)
    }
}

impl<C: Codec> Keyspace<C> {
    /// Returns the full key and the encoded value. Fails if the codec cannot decode that value, because later reads
    /// would fail too.
    pub(crate) fn encode(&self, key: &[u8], value: &C::Value) -> Result<(Bytes, Bytes)> {
        let key = self.full(key);
        let failed = |reason: String| {
            Error::codec(format!("cannot encode the value of \"{}\": {reason}", key.escape_ascii()))
        };
        let value = self.codec.encode(value).map_err(|error| failed(error.to_string()))?;
        let read = self
            .codec
            .decode(&value)
            .map_err(|error| failed(format!("it could not be read back: {error}")))?;
        match C::ignored(&value, Some(&read)) {
            Some(part) => Err(failed(format!("it could not be read back: a read ignores {part}"))),
            None => Ok((key, value)),
        }
    }

    /// Whether a put must read the stored value for [`Self::check_replaceable`].
    pub(crate) fn must_check(&self, condition: &Condition) -> bool {
        *condition != Condition::IfVersion(0) && (*condition != Condition::None || self.is_outdated())
    }

    fn is_outdated(&self) -> bool {
        OUTDATED.read().unwrap_or_else(PoisonError::into_inner).contains(type_name::<C>())
    }

    /// Fails if a put that replaces `current` would lose a part that the codec ignores.
    pub(crate) fn check_replaceable(key: &[u8], current: Option<Record>) -> Result<()> {
        let Some(part) = current.and_then(|record| C::ignored(&record.value, None)) else { return Ok(()) };
        let key = key.escape_ascii();
        Err(Error::codec(format!(
            "cannot write \"{key}\": its type lacks {part}; declare that field, or use a patch"
        )))
    }

    /// Decodes the record of a full key.
    pub(crate) fn item(&self, (key, record): (Bytes, Record)) -> Result<TypedItem<C::Value>> {
        let value = self.decode(&key, &record.value)?;
        Ok(TypedItem { key: self.relative(&key), value, version: record.version, deadline: record.deadline })
    }

    pub(crate) fn found(&self, key: Bytes, record: Option<Record>) -> Result<Option<TypedItem<C::Value>>> {
        record.map(|record| self.item((key, record))).transpose()
    }

    pub(crate) fn items(&self, items: Vec<(Bytes, Record)>) -> Result<Vec<TypedItem<C::Value>>> {
        items.into_iter().map(|item| self.item(item)).collect()
    }

    pub(crate) fn page(&self, page: QueryPage) -> Result<QueryPage<TypedItem<C::Value>>> {
        let QueryPage { items, cursor, explanation } = page;
        Ok(QueryPage { items: self.items(items)?, cursor, explanation })
    }

    pub(crate) fn change(&self, change: Change) -> Result<TypedChange<C::Value>> {
        let value = change.value()?.map(|value| self.decode(&change.key, value)).transpose()?;
        Ok(TypedChange { key: self.relative(&change.key), value, change })
    }

    fn decode(&self, key: &[u8], value: &[u8]) -> Result<C::Value> {
        let decoded = self.codec.decode(value).map_err(|error| Error::undecodable(key, &error))?;
        if !self.is_outdated() && C::ignored(value, Some(&decoded)).is_some() {
            OUTDATED.write().unwrap_or_else(PoisonError::into_inner).insert(type_name::<C>());
        }
        Ok(decoded)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codec::Json;

    fn keyspace(prefix: &'static [u8]) -> Keyspace<Json<u32>> {
        Typed::new((), prefix.into(), Json::new()).keys
    }

    #[test]
    fn bounds_stay_within_the_prefix() {
        for (prefix, options, start, end) in [
            (&b"a/"[..], ScanOptions::default(), &b"a/"[..], &b"a0"[..]),
            (b"a/", ScanOptions::prefix("x"), b"a/x", b"a/y"),
            (b"a/", ScanOptions::prefix(&b"\xff"[..]), b"a/\xff", b"a0"),
            (b"", ScanOptions::default(), b"", b""),
        ] {
            let options = keyspace(prefix).scan(options);
            assert_eq!((&options.start[..], &options.end[..]), (start, end));
        }
    }

    #[test]
    fn single_key_watch_stays_single_key_under_a_prefix() {
        assert_eq!(keyspace(b"a/").watch(WatchOptions::key("k")), WatchOptions::key("a/k"));
    }

    #[test]
    fn value_that_cannot_be_read_back_is_rejected() {
        let keys = Typed::new((), Bytes::new(), Json::<serde_json::Value>::new()).keys;
        let nested = |depth| (0..depth).fold(serde_json::Value::Null, |inner, _| vec![inner].into());
        assert!(keys.encode(b"k", &nested(100)).is_ok());
        let Err(Error::Codec(detail)) = keys.encode(b"k", &nested(200)) else {
            panic!("serde_json reads 128 levels")
        };
        assert!(detail.message.contains("could not be read back"), "{detail}");
    }

    #[test]
    fn put_that_would_lose_a_member_is_rejected() {
        #[derive(serde::Serialize, serde::Deserialize)]
        #[serde(untagged)]
        enum Event {
            Void {
                #[serde(alias = "number")]
                id: u32,
            },
            Capture {
                id: u32,
                amount: u32,
            },
        }
        let keys = Typed::new((), Bytes::new(), Json::<Event>::new()).keys;
        assert!(keys.encode(b"k", &Event::Void { id: 1 }).is_ok());
        assert!(keys.encode(b"k", &Event::Capture { id: 1, amount: 5 }).is_err());
        for (stored, is_replaceable) in
            [(r#"{"number":1}"#, true), ("text", true), (r#"{"id":1,"a/b":2}"#, false)]
        {
            let checked =
                Keyspace::<Json<Event>>::check_replaceable(b"k", Some(Record::new(stored.into(), 1)));
            assert_eq!(checked.is_ok(), is_replaceable, "{stored}");
        }
        assert!(!keys.must_check(&Condition::None));
        assert!(keys.item(("k".into(), Record::new(r#"{"id":1,"added":2}"#.into(), 1))).is_ok());
        assert!(keys.must_check(&Condition::None) && !keys.must_check(&Condition::IfVersion(0)));
    }

    #[test]
    fn keys_of_typed_items_are_relative_to_the_prefix() {
        let item = keyspace(b"a/").item(("a/k".into(), Record::new("7".into(), 3))).unwrap();
        assert_eq!((&item.key[..], item.value, item.version), (&b"k"[..], 7, 3));
    }
}
