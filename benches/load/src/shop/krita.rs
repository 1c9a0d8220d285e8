//! The shop on Krita, with the manual's data model. A user's balance and orders share a hash tag, and the fees go to a
//! spread counter.

use std::ops::Range;
use std::time::Duration;

use futures_util::stream::{self, StreamExt as _, TryStreamExt as _};
use kritaclient::{
    Add, Bytes, Client, Condition, Error, Field, IndexDefinition, JobUpdate, NewJob, Options, Path, Query,
    Queue, ReceiveOptions, Receiver, ScanOptions, TokenPermissions, v1,
};

use super::order::{FIRST_USER, MERCHANTS, OPENING_BALANCE, Order, fee_stripe};
use super::{Audit, LISTED_ORDERS, Outcome, Result, Role, Shop};

/// Outlasts any run: the TTL of orders and tokens, and the limit for building an index.
const DAY: Duration = Duration::from_secs(24 * 3_600);

/// A worker receives only if a job is ready, so this is in effect the timeout of the call.
const RECEIVE_WAIT: Duration = Duration::from_secs(30);

/// The account to which the audit moves the fees. It is the first of the stripes that PostgreSQL needs.
const FEE_ACCOUNT: u64 = MERCHANTS;

/// Departures from the plain checkout. They are flags of `benches/peers`.
#[derive(Clone, Copy, Default, Debug, clap::Args)]
pub(crate) struct Variant {
    /// The fee account is striped, and a user shares the hash tag of a stripe.
    #[arg(long = "tag-per-stripe")]
    has_tag_per_stripe: bool,
    /// The unique index spans all hash tags.
    #[arg(long = "global-unique")]
    is_globally_unique: bool,
    /// New orders expire.
    #[arg(long = "ttl")]
    has_ttl: bool,
    /// The transaction first queries the user's last order.
    #[arg(long = "query")]
    has_query: bool,
}

pub(crate) struct KritaShop {
    admin: Client,
    storefront: Client,
    worker: Client,
    /// Starts all keys, and the names of the tokens and indexes.
    prefix: String,
    variant: Variant,
}

pub(crate) struct Session {
    client: Client,
    queue: Queue,
    receiver: Receiver,
}

impl KritaShop {
    /// Connects with an admin's options. Creates a token for each role, unless the cluster requires none.
    pub(crate) async fn open(options: Options, prefix: String, variant: Variant) -> Result<Self> {
        let admin = Client::connect(options.clone()).await?;
        let connect = async |role: Role, scope: &str| {
            let (mut options, keys) = (options.clone(), vec![Bytes::from(format!("{prefix}{scope}"))]);
            // All roles share a JWT, so that the run measures its cost.
            if !options.token.is_empty() && options.token.split('.').count() != 3 {
                let permissions = TokenPermissions {
                    read: keys.clone(),
                    write: keys,
                    lifetime: Some(DAY),
                    ..Default::default()
                };
                options.token = admin.create_token(&format!("{prefix}{}", role.name()), permissions).await?;
            }
            Client::connect(options).await
        };
        let (storefront, worker) =
            (connect(Role::Storefront, "").await?, connect(Role::Worker, "jobs/").await?);
        Ok(Self { admin, storefront, worker, prefix, variant })
    }

    /// Deletes the indexes and the data. The tokens expire.
    pub(crate) async fn remove(&self) -> Result<()> {
        for (name, _) in self.indexes() {
            self.admin.drop_index(&name).await?;
        }
        self.admin.queue(self.key("jobs")).purge(v1::PurgeScope::Queue).await?;
        self.admin.delete_prefix(self.prefix.clone()).await?;
        Ok(())
    }

    fn indexes(&self) -> [(String, IndexDefinition); 2] {
        let by = |field, has_user: bool| {
            IndexDefinition::new(
                self.key("order/"),
                has_user.then(|| path("user")).into_iter().chain([path(field)]),
            )
        };
        // If users share a tag, the indexes must tell them apart.
        let Variant { has_tag_per_stripe, is_globally_unique, .. } = self.variant;
        let unique = match is_globally_unique {
            true => by("reference", true).unique(),
            false => by("reference", has_tag_per_stripe).unique_per_tag(),
        };
        let name = |field| self.key(field).replace('/', "_");
        [(name("reference"), unique), (name("created"), by("created", has_tag_per_stripe).per_tag())]
    }

    fn key(&self, rest: &str) -> String {
        format!("{}{rest}", self.prefix)
    }

    fn tag(&self, account: u64) -> u64 {
        if self.variant.has_tag_per_stripe && account >= FIRST_USER { fee_stripe(account) } else { account }
    }

    fn balance_key(&self, account: u64) -> Bytes {
        format!("{}balance/{account:07}/{{{}}}", self.prefix, self.tag(account)).into()
    }

    fn orders_of(&self, user: u64) -> String {
        match self.variant.has_tag_per_stripe {
            true => format!("{}order/{{{}}}/{user:07}/", self.prefix, self.tag(user)),
            false => format!("{}order/{{{user}}}/", self.prefix),
        }
    }

    fn pair(&self, order: &Order) -> (Bytes, Bytes) {
        (format!("{}{:09}", self.orders_of(order.user), order.id).into(), order.json().into())
    }

    fn newest_first(&self, user: u64) -> Query {
        let newest = Query::prefix(self.orders_of(user)).order_by(path("created")).reverse();
        if self.variant.has_tag_per_stripe { newest.filter(Field::new("user").equals(user)) } else { newest }
    }
}

impl Shop for KritaShop {
    type Session = Session;

    async fn load(&self, accounts: Range<u64>, orders: impl Iterator<Item = Vec<Order>>) -> Result<()> {
        let put = async |pairs| self.admin.put_many(pairs).await.into_iter().try_for_each(|it| it.map(drop));
        put(accounts.map(|it| (self.balance_key(it), OPENING_BALANCE.to_string().into())).collect()).await?;
        let batches = orders.map(|batch| batch.iter().map(|order| self.pair(order)).collect());
        stream::iter(batches).map(Ok).try_for_each_concurrent(4, &put).await?;
        for (name, definition) in self.indexes() {
            self.admin.create_index_with(&name, definition).await?;
        }
        for (name, _) in self.indexes() {
            self.admin.wait_for_index(&name, DAY).await?;
        }
        Ok(())
    }

    async fn connect(&self, role: Role) -> Result<Session> {
        let client = match role {
            Role::Storefront => self.storefront.clone(),
            Role::Worker => self.worker.clone(),
        };
        let queue = client.queue(self.key("jobs"));
        Ok(Session { receiver: queue.receive(ReceiveOptions::default()), queue, client })
    }

    fn postings(&self, order: &Order) -> [(u64, i64); 3] {
        let [payer, (stripe, fee), merchant] = order.postings();
        [payer, (if self.variant.has_tag_per_stripe { stripe } else { FEE_ACCOUNT }, fee), merchant]
    }

    async fn check_out(&self, session: &mut Session, order: &Order) -> Result<Outcome> {
        let committed = session.client.transact(async |transaction| {
            if self.variant.has_query {
                transaction.query(self.newest_first(order.user).limit(1)).await?;
            }
            let (key, value) = self.pair(order);
            match self.variant.has_ttl {
                true => transaction.put_expiring_if(key, value, DAY, Condition::IfVersion(0)),
                false => transaction.put_if(key, value, Condition::IfVersion(0)),
            }
            let [(payer, debit), (stripe, fee), (merchant, credit)] = order.postings();
            transaction.add_with(Add::new(self.balance_key(payer), debit).at_least(0));
            if self.variant.has_tag_per_stripe {
                transaction.add(self.balance_key(stripe), fee);
            } else {
                transaction.add_spread(self.key("fees"), fee);
            }
            transaction.add(self.balance_key(merchant), credit);
            session.queue.within(transaction).send(NewJob::new(order.id.to_string()));
            Ok(())
        });
        match committed.await {
            Ok(()) => Ok(Outcome::Accepted),
            Err(Error::WriteConditionFailed { .. } | Error::UniqueViolation { .. }) => Ok(Outcome::Duplicate),
            Err(Error::AddFailed { .. }) => Ok(Outcome::Declined),
            Err(error) => Err(error.into()),
        }
    }

    async fn list(&self, session: &mut Session, user: u64) -> Result<Vec<u64>> {
        let mut orders = session.client.query(self.newest_first(user).limit(LISTED_ORDERS));
        let (mut ids, id_start) = (Vec::new(), self.orders_of(user).len());
        while let Some(order) = orders.next().await {
            ids.push(str::from_utf8(&order?.key[id_start..])?.parse()?);
        }
        Ok(ids)
    }

    async fn work(&self, session: &mut Session, limit: usize) -> Result<Vec<u64>> {
        let (mut ids, mut receipts) = (Vec::new(), Vec::new());
        for job in session.receiver.next_batch(limit, RECEIVE_WAIT).await? {
            ids.push(str::from_utf8(&job.body)?.parse()?);
            receipts.push(job.receipt);
        }
        for acknowledged in session.queue.update_many(&receipts, &JobUpdate::Ack).await {
            acknowledged?;
        }
        Ok(ids)
    }

    async fn audit(&self) -> Result<Audit> {
        self.admin.move_total(self.key("fees"), self.balance_key(FEE_ACCOUNT)).await?;
        let (mut scan, mut balances) =
            (self.admin.scan(ScanOptions::prefix(self.key("balance/"))), Vec::new());
        while let Some(account) = scan.next().await {
            balances.push(str::from_utf8(&account?.value)?.parse()?);
        }
        let orders = self.admin.count(Query::prefix(self.key("order/"))).await?;
        let v1::QueueCounts { ready, delayed, blocked, in_flight, dead } =
            self.admin.queue(self.key("jobs")).info().await?.counts.unwrap_or_default();
        Ok(Audit { balances, orders, jobs: ready + delayed + blocked + in_flight + dead })
    }
}

pub(crate) fn path(field: &str) -> Path {
    Path::parse(field).expect("the field's name is valid")
}
