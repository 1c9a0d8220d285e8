//! Payments on MongoDB: transactions with snapshot reads and journaled majority commits. One command carries all
//! updates of a payment.

use std::ops::Range;

use anyhow::{Result, ensure};
use mongodb::bson::{Document, doc};
use mongodb::error::{Error, TRANSIENT_TRANSACTION_ERROR};
use mongodb::options::ReadConcern;
use mongodb::{ClientSession, Collection};

use super::ReplicaSet;
use crate::accounts::{Method, Posting};
use crate::payments::{Attempt, Bank, key, key_of, new_balance};

impl Bank for ReplicaSet {
    type Session = ClientSession;

    async fn create_accounts(&self, accounts: Range<u64>) -> Result<()> {
        let documents = accounts.map(|account| doc! { "_id": key(account), "balance": 0_i64 });
        self.accounts().insert_many(documents).await?;
        Ok(())
    }

    async fn balances(&self) -> Result<Vec<i64>> {
        super::balances(&self.shop).await
    }

    async fn session(&self) -> Result<ClientSession> {
        Ok(self.shop.client().start_session().await?)
    }

    async fn pay(
        &self,
        session: &mut ClientSession,
        method: Method,
        postings: &[Posting],
    ) -> Result<Attempt> {
        // The commit has the client's write concern.
        session.start_transaction().read_concern(ReadConcern::snapshot()).await?;
        let result = match self.update(session, method, postings).await {
            Ok(()) => session.commit_transaction().await.map_err(anyhow::Error::from),
            Err(error) => session.abort_transaction().await.map_err(anyhow::Error::from).and(Err(error)),
        };
        let is_transient = |error: &Error| error.contains_label(TRANSIENT_TRANSACTION_ERROR);
        match result {
            Ok(()) => Ok(Attempt::Committed),
            Err(error) if error.downcast_ref().is_some_and(is_transient) => Ok(Attempt::Conflict),
            Err(error) => Err(error),
        }
    }
}

impl ReplicaSet {
    fn accounts(&self) -> Collection<Document> {
        self.shop.collection("accounts")
    }

    async fn update(&self, session: &mut ClientSession, method: Method, postings: &[Posting]) -> Result<()> {
        let updates: Vec<Document> = match method {
            Method::Add => postings.iter().map(increment).collect(),
            Method::ReadModifyWrite => {
                let read = self.read(session, postings).await?;
                let set = |posting| {
                    let balance = new_balance(posting, &read)?;
                    Ok(doc! { "q": { "_id": key_of(posting) }, "u": { "$set": { "balance": balance } } })
                };
                postings.iter().map(set).collect::<Result<_>>()?
            }
        };
        let command = doc! { "update": "accounts", "updates": updates };
        let reply = self.shop.run_command(command).session(session).await?;
        ensure!(usize::try_from(reply.get_i32("nModified")?) == Ok(postings.len()), "cannot pay: {reply}");
        Ok(())
    }

    async fn read(&self, session: &mut ClientSession, postings: &[Posting]) -> Result<Vec<(String, i64)>> {
        let keys: Vec<&str> = postings.iter().map(key_of).collect();
        let mut cursor = self.accounts().find(doc! { "_id": { "$in": keys } }).session(&mut *session).await?;
        let mut read = Vec::new();
        while let Some(account) = cursor.next(session).await.transpose()? {
            read.push((account.get_str("_id")?.to_owned(), account.get_i64("balance")?));
        }
        Ok(read)
    }
}

/// Returns an update that matches no account if it would violate the posting's bound.
fn increment(posting: &Posting) -> Document {
    let mut filter = doc! { "_id": key_of(posting) };
    if let Some(bound) = posting.at_least {
        filter.insert("balance", doc! { "$gte": bound - posting.delta });
    }
    doc! { "q": filter, "u": { "$inc": { "balance": posting.delta } } }
}
