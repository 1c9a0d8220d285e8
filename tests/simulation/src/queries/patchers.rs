//! Clients that patch one document concurrently. Each patch adds its own JSON member.
//!
//! Each read must show exactly the patches up to its version. If a patch is lost, a later version lacks its member. If
//! a retry applies a patch again, its member is already present before the version in its response.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use bytes::Bytes;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Wire;

use crate::scenario::Phase;
use crate::scenario::client::{Client, Failure};

pub(super) const CLIENTS: usize = 3;

/// The clients send at multiples of this time, so that their patches reach the leader together.
const PERIOD_MS: u64 = 500;

static KEY: Bytes = Bytes::from_static(b"patched");

#[derive(Default)]
pub(super) struct Patchers {
    last_number: Cell<u64>,
    in_flight: Cell<usize>,
    /// The version of each patch, or why it failed.
    outcomes: RefCell<BTreeMap<u64, Result<u64, Failure>>>,
    /// The version and the members of each read.
    reads: RefCell<Vec<(u64, BTreeSet<u64>)>>,
}

impl Patchers {
    pub(super) async fn work(self: Rc<Self>, mut client: Client) {
        while client.phase() < Phase::Quiet {
            let rest_ms = PERIOD_MS - client.now().as_millis() as u64 % PERIOD_MS;
            client.pause(rest_ms, rest_ms + 2).await;
            self.patch(&mut client).await;
            // A read that fails has nothing to check.
            let _ = self.read(&mut client).await;
        }
    }

    pub(super) async fn read_final_state(self: Rc<Self>, mut client: Client) {
        let version = loop {
            match self.read(&mut client).await {
                Ok(version) => break version,
                Err(_) => client.pause(100, 200).await,
            }
        };
        if let Some(later) = self.outcomes.borrow().values().flatten().find(|patched| **patched > version) {
            client
                .violation(format!("the document has version {version}, after a patch with version {later}"));
        }
    }

    pub(super) fn check(&self) -> Result<(), String> {
        for (version, members) in self.reads.borrow().iter() {
            for (number, outcome) in self.outcomes.borrow().iter() {
                let is_expected = match outcome {
                    Ok(patched) => patched <= version,
                    Err(Failure::Unknown) => continue,
                    Err(Failure::NotApplied) => false,
                    Err(Failure::Condition(_) | Failure::Add(_)) => {
                        return Err(format!("patch {number} has no condition, but ended with {outcome:?}"));
                    }
                };
                if members.contains(number) != is_expected {
                    return Err(format!(
                        "patch {number} ended with {outcome:?}, but version {version} has {members:?}"
                    ));
                }
            }
        }
        Ok(())
    }

    async fn patch(&self, client: &mut Client) {
        self.last_number.update(|number| number + 1);
        let (number, others) = (self.last_number.get(), self.in_flight.replace(self.in_flight.get() + 1));
        let patch = format!("{{\"{number}\":true}}").into();
        let operation = Wire::Patch(v1::OperationPatch { key: KEY.clone(), patch, condition: None });
        let outcome = client.apply(&KEY, operation).await.map(|result| result.version);
        self.in_flight.update(|count| count - 1);
        client.add("concurrent patches", u64::from(others > 0 && outcome.is_ok()));
        self.outcomes.borrow_mut().insert(number, outcome);
    }

    /// Reads the document, and returns its version.
    async fn read(&self, client: &mut Client) -> Result<u64, Failure> {
        let reply = client.get(&KEY).await?;
        let members: BTreeSet<u64> =
            String::from_utf8_lossy(&reply.value).split('"').filter_map(|name| name.parse().ok()).collect();
        self.reads.borrow_mut().push((reply.version, members));
        Ok(reply.version)
    }
}
