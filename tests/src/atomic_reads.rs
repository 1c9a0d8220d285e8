//! A workload that checks atomic reads, validations and range checks for strict serializability. It runs on simulated
//! and on real clusters.
//!
//! One writer takes a group of keys through a sequence of states, so the order of the writes is known. Each read must
//! show one state, which is not older than any that was acknowledged or read before the read began.
//!
//! The writer passes a token between two keys: by a put and a delete, by a put and expiry, or by a transaction that
//! also adds to two counters. Each key is often absent, but never both. A further client checks ranges in transactions
//! that add to a **stamp**. The writer reads the stamp after each step, which bounds when those took effect.

use std::sync::{Arc, Mutex, MutexGuard};

use bytes::Bytes;
use krita_proto::counter::{self, Addition};
use krita_proto::keys::successor;
use krita_proto::routing::RangeDigest;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::Filter;
use kritaclient::protocol::message::{Request, Response};

/// The keys of a group by number: 0 and 1 can have the token, 2 and 3 are the counters, and then comes the stamp.
const STAMP: usize = 4;

/// The writer then starts a new group, whose keys are on other shards.
const STEPS_MAX: usize = 24;

/// The values of a group's keys, without the stamp.
type State = [Option<Bytes>; STAMP];

/// One client's access to a cluster.
#[allow(async_fn_in_trait, reason = "each client stays on its thread")]
pub trait Database {
    /// Sends a read to the leader of a slice. `None` after any error.
    async fn read(&mut self, slice: u32, request: Request) -> Option<Response>;
    /// Like [`Self::read`], for a write, which is applied at most once.
    async fn write(&mut self, slice: u32, request: Request) -> Option<Response>;
    /// Sleeps.
    async fn pause_ms(&mut self, milliseconds: u64);
    /// The slice of a key.
    fn slice_of(&self, key: &[u8]) -> u32;
    /// A random number below `bound`.
    fn below(&mut self, bound: usize) -> usize;
    /// Counts a success.
    fn count(&mut self, event: &'static str);
    /// False once the client must stop.
    fn is_running(&self) -> bool;
}

/// What the clients share. It needs one [writer](Self::write), one [stamper](Self::stamp) and any number of readers.
#[derive(Default)]
pub struct AtomicReads {
    groups: Mutex<Vec<Arc<Group>>>,
}

struct Group {
    prefix: String,
    history: Mutex<History>,
}

#[derive(Default)]
struct History {
    /// The last one may not have been reached.
    states: Vec<State>,
    /// The latest state that is known to have been reached.
    reached: usize,
    /// The stamps that the writer has read, each with the state that had been reached by then.
    stamps_read: Vec<(i64, usize)>,
    /// The acknowledged transactions that have added to the stamp, in order.
    stamped: Vec<Observation>,
    unexplained: Vec<Observation>,
}

/// What a request has shown about one of the states `from..to`.
#[derive(Clone, Debug)]
struct Observation {
    from: usize,
    to: usize,
    seen: Vec<(usize, Seen)>,
}

#[derive(Clone, Debug)]
enum Seen {
    Value(Option<Bytes>),
    Exists(bool),
}

impl AtomicReads {
    /// Runs the writer. After an error it leaves its group, because the write may still be applied.
    pub async fn write(&self, db: &mut impl Database) {
        while db.is_running() {
            let name = format!("{}-{}", db.below(1 << 20), lock(&self.groups).len());
            let prefix =
                if db.below(3) == 0 { format!("token/{{{name}}}/") } else { format!("token/{name}/") };
            let history = Mutex::new(History { states: vec![State::default()], ..History::default() });
            let group = Arc::new(Group { prefix, history });
            lock(&self.groups).push(group.clone());
            if group.pass_token(db).await.is_none() {
                db.pause_ms(20).await;
            }
        }
    }

    /// Runs a reader.
    pub async fn read(&self, db: &mut impl Database) {
        while let Some(group) = self.next(db).await {
            let event = match db.below(5) {
                0 => group.get_all(db).await.map(|_| "gets"),
                1 | 2 => group.get_together(db).await.map(|()| "atomic reads"),
                // Most validations make a false claim on purpose.
                _ => Some(group.validate(db).await.map_or("unconfirmed claims", |()| "validations")),
            };
            db.count(event.unwrap_or("failed reads"));
        }
    }

    /// Runs the client whose transactions check a range and write.
    pub async fn stamp(&self, db: &mut impl Database) {
        while let Some(group) = self.next(db).await {
            let event = group.stamp(db).await.map_or("failed range checks", |()| "writes with range checks");
            db.count(event);
        }
    }

    /// Checks everything that the clients have observed so far.
    ///
    /// # Errors
    /// An observation that no state explains.
    pub fn check(&self) -> Result<(), String> {
        for group in lock(&self.groups).iter() {
            let history = lock(&group.history);
            let mut stamped = (1_i64..).zip(&history.stamped).map(|(number, observation)| {
                let earlier = history.stamps_read.iter().filter(|(stamp, _)| *stamp < number);
                let from = earlier.map(|(_, state)| *state).fold(observation.from, usize::max);
                Observation { from, ..observation.clone() }
            });
            let late = stamped.find(|observation| history.explain(observation).is_none());
            if let Some(wrong) = history.unexplained.first().or(late.as_ref()) {
                return Err(format!("no state of {} explains {wrong:?}: {:?}", group.prefix, history.states));
            }
        }
        Ok(())
    }

    async fn next(&self, db: &mut impl Database) -> Option<Arc<Group>> {
        while db.is_running() {
            let pause_ms = 1 + db.below(30) as u64;
            db.pause_ms(pause_ms).await;
            if let Some(group) = lock(&self.groups).last() {
                return Some(group.clone());
            }
        }
        None
    }
}

impl History {
    fn explain(&self, Observation { from, to, seen }: &Observation) -> Option<usize> {
        (*from..*to).find(|state| {
            seen.iter().all(|(key, seen)| match seen {
                Seen::Value(value) => self.states[*state][*key] == *value,
                Seen::Exists(exists) => self.states[*state][*key].is_some() == *exists,
            })
        })
    }
}

impl Group {
    async fn pass_token(&self, db: &mut impl Database) -> Option<()> {
        let mut state = State::default();
        let mut sum = 0;
        for step in 0..STEPS_MAX {
            let new = step % 2;
            let old = 1 - new;
            let value = Bytes::from(format!(r#"{{"key":{new},"step":{step}}}"#));
            state[new] = Some(value.clone());
            let put = Wire::Put(v1::OperationPut { key: self.key(new), value, condition: None });
            let delete = Wire::Delete(v1::OperationDelete { key: self.key(old), condition: None });
            let kind = db.below(8);
            if kind < 2 {
                sum += 1;
                state[old] = None;
                state[2..].fill(Some(counter::format(sum)));
                lock(&self.history).states.push(state.clone());
                let (slice, request) = self.transaction(db, vec![put, delete, self.add(2), self.add(3)]);
                db.write(slice, request).await?;
                self.end_step(db, None).await?;
            } else {
                let stamp = self.begin_step(db, &state, new, put).await?;
                self.end_step(db, stamp).await?;
                let stamp = match state[old].take().filter(|_| kind == 2) {
                    Some(value) => self.expire(db, &state, old, value).await.map(|()| None)?,
                    None => self.begin_step(db, &state, old, delete).await?,
                };
                self.end_step(db, stamp).await?;
            }
            let pause_ms = db.below(40) as u64;
            db.pause_ms(pause_ms).await;
            db.is_running().then_some(())?;
        }
        Some(())
    }

    /// Sends the write that leads to `state`. Inside a hash tag, also returns the stamp of that same instant.
    async fn begin_step(
        &self,
        db: &mut impl Database,
        state: &State,
        key: usize,
        write: Wire,
    ) -> Option<Option<Bytes>> {
        lock(&self.history).states.push(state.clone());
        let get = self.prefix.contains('{').then(|| self.get_operation(STAMP));
        let shard = db.slice_of(&self.key(key));
        let batch =
            v1::Batch { shard, operations: wrap([write].into_iter().chain(get)), ..Default::default() };
        let Response::Batch(reply) = db.write(shard, Request::Batch(batch)).await? else {
            panic!("unexpected response to a batch");
        };
        Some(reply.results.get(1).map(|stamp| stamp.value.clone()))
    }

    async fn end_step(&self, db: &mut impl Database, stamp: Option<Bytes>) -> Option<()> {
        let reached = lock(&self.history).states.len() - 1;
        lock(&self.history).reached = reached;
        let stamp = match stamp {
            Some(stamp) => stamp,
            None => self.get(db, STAMP).await?.value,
        };
        lock(&self.history).stamps_read.push((counter::parse(&stamp).unwrap_or(0), reached));
        Some(())
    }

    async fn expire(&self, db: &mut impl Database, state: &State, key: usize, value: Bytes) -> Option<()> {
        let expiry = Some(v1::Expiry { expiry: Some(v1::expiry::Expiry::TtlMs(20)) });
        let put = v1::OperationPutExpiring { key: self.key(key), value, condition: None, expiry };
        self.begin_step(db, state, key, Wire::PutExpiring(put)).await?;
        for _ in 0..10 {
            db.pause_ms(20).await;
            if !self.get(db, key).await?.found {
                db.count("expiries");
                return Some(());
            }
        }
        None
    }

    /// Reads the keys one after another.
    async fn get_all(&self, db: &mut impl Database) -> Option<Vec<v1::GetReply>> {
        let mut replies = Vec::new();
        for key in 0..STAMP {
            let from = self.reached();
            let reply = self.get(db, key).await?;
            self.observe(from, vec![(key, Seen::Value(reply.found.then(|| reply.value.clone())))]);
            replies.push(reply);
        }
        Some(replies)
    }

    async fn get_together(&self, db: &mut impl Database) -> Option<()> {
        let gets = (0..2 + db.below(3)).map(|key| self.get_operation(key)).collect();
        let (slice, request) = self.transaction(db, gets);
        let from = self.reached();
        let Response::Transact(reply) = db.read(slice, request).await? else {
            panic!("unexpected response to a transaction");
        };
        let seen = reply.results.into_iter().map(|it| Seen::Value(it.existed.then_some(it.value)));
        self.observe(from, seen.enumerate().collect());
        Some(())
    }

    /// Validates earlier reads, or the claim that no key has the token.
    async fn validate(&self, db: &mut impl Database) -> Option<()> {
        let mut seen = vec![(0, Seen::Exists(false)), (1, Seen::Exists(false))];
        let checks = match db.below(5) {
            0 => vec![self.check(0, 0), self.check(1, 0)],
            1 => vec![self.scan(0, 1, RangeDigest::default())],
            2 => {
                vec![Wire::CheckRange(v1::OperationCheckRange { keys: 0, ..self.query(db, "key>=0").await? })]
            }
            kind => {
                let mut digest = RangeDigest::default();
                let mut checks = Vec::new();
                seen.clear();
                for (key, reply) in self.get_all(db).await?.into_iter().enumerate() {
                    if reply.found {
                        digest.add(&self.key(key), reply.version);
                    }
                    checks.push(self.check(key, reply.version));
                    seen.push((key, Seen::Value(reply.found.then_some(reply.value))));
                }
                if kind == 3 { checks } else { vec![self.scan(0, STAMP - 1, digest)] }
            }
        };
        let (slice, request) = self.transaction(db, checks);
        let from = self.reached();
        db.read(slice, request).await?;
        self.observe(from, seen);
        Some(())
    }

    /// Adds to the stamp if a range is empty, or if a count is unchanged.
    async fn stamp(&self, db: &mut impl Database) -> Option<()> {
        let key = db.below(2);
        let (exists, check) = match db.below(2) {
            0 => (false, self.scan(key, key, RangeDigest::default())),
            _ => {
                let check = self.query(db, &format!("key={key}")).await?;
                (check.keys != 0, Wire::CheckRange(check))
            }
        };
        let (slice, request) = self.transaction(db, vec![check, self.add(STAMP)]);
        let from = self.reached();
        db.write(slice, request).await?;
        let observation = self.observe(from, vec![(key, Seen::Exists(exists))]);
        lock(&self.history).stamped.push(observation);
        Some(())
    }

    /// Records what a request has shown that began when the state `from` had been reached.
    fn observe(&self, from: usize, seen: Vec<(usize, Seen)>) -> Observation {
        let mut history = lock(&self.history);
        let observation = Observation { from, to: history.states.len(), seen };
        match history.explain(&observation) {
            Some(state) => history.reached = history.reached.max(state),
            None => history.unexplained.push(observation.clone()),
        }
        observation
    }

    async fn get(&self, db: &mut impl Database, key: usize) -> Option<v1::GetReply> {
        let slice = db.slice_of(&self.key(key));
        match db.read(slice, Request::Get(v1::Get { key: self.key(key), ..Default::default() })).await? {
            Response::Get(reply) => Some(reply),
            other => panic!("unexpected response to a get: {other:?}"),
        }
    }

    /// Counts the tokens that match a filter, and returns the check of that count.
    async fn query(&self, db: &mut impl Database, filter: &str) -> Option<v1::OperationCheckRange> {
        let query = v1::Query {
            start: self.key(0),
            end: self.key(2),
            filter: Some(Filter::parse(filter).expect("the filter is valid").to_wire()),
            output: v1::QueryOutput::Count.into(),
            for_check: true,
            ..Default::default()
        };
        let slice = db.slice_of(&self.key(0));
        match db.read(slice, Request::Query(Box::new(query))).await? {
            Response::Query(reply) => reply.check,
            other => panic!("unexpected response to a query: {other:?}"),
        }
    }

    /// Builds a transaction that the slice of any key coordinates.
    fn transaction(&self, db: &mut impl Database, operations: Vec<Wire>) -> (u32, Request) {
        let coordinator = self.key(db.below(STAMP));
        let shard = db.slice_of(&coordinator);
        (shard, Request::Transact(v1::Transact { shard, operations: wrap(operations), ..Default::default() }))
    }

    fn reached(&self) -> usize {
        lock(&self.history).reached
    }

    fn key(&self, key: usize) -> Bytes {
        format!("{}{key}", self.prefix).into()
    }

    fn get_operation(&self, key: usize) -> Wire {
        Wire::Get(v1::OperationGet { key: self.key(key), shared: false })
    }

    fn add(&self, key: usize) -> Wire {
        Wire::Add(Addition::new(1, None, None).to_wire(self.key(key)))
    }

    fn check(&self, key: usize, version: u64) -> Wire {
        let condition = v1::Condition { condition: Some(v1::condition::Condition::IfVersion(version)) };
        Wire::Check(v1::OperationCheck { key: self.key(key), condition: Some(condition) })
    }

    fn scan(&self, first: usize, last: usize, RangeDigest { keys, digest }: RangeDigest) -> Wire {
        let end = successor(&self.key(last));
        Wire::CheckRange(v1::OperationCheckRange {
            start: self.key(first),
            end,
            keys,
            digest,
            query: Bytes::new(),
        })
    }
}

fn wrap(operations: impl IntoIterator<Item = Wire>) -> Vec<v1::Operation> {
    operations.into_iter().map(|operation| v1::Operation { operation: Some(operation) }).collect()
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("no client has panicked")
}
