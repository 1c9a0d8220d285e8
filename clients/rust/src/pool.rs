//! The connections of one client: one per node and core, opened on first use and shared by all calls.
//!
//! Long polls use separate connections. A node stops reading from a connection that has too many open requests, so on a
//! shared connection long polls could block every other call, including the write that would end their wait.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use krita_proto::error::ErrorCode;
use tokio::time::Instant;

use crate::error::{Error, Result};
use crate::lifetime::joined;
use crate::protocol::retry::RetryPolicy;
use crate::random::unpredictable;
use crate::transport::{Connector, Link, PollSlot};

/// An address, a core and a lane: 0 for ordinary calls, and from 1 for long polls.
type LinkKey = (String, Option<u16>, u8);

/// The maximum number of long-poll connections to one core.
const POLL_LANES_MAX: u8 = 32;

#[derive(Default)]
struct Slot {
    link: Option<Arc<Link>>,
    /// The time and error of the last failed connection attempt. Callers that waited for that attempt share the error.
    failure: Option<(Instant, Error)>,
    /// The consecutive handshakes that the node has dropped, shed or not completed in time.
    failed_handshakes: u32,
}

impl Slot {
    /// When the next handshake may begin, if it must back off. Otherwise every new call would start one, and a
    /// handshake costs the node far more than a request. A refused TCP connection costs it nothing.
    fn reconnect_at(&self) -> Option<Instant> {
        let (failed_at, error) = self.failure.as_ref()?;
        let backoffs = self.failed_handshakes.checked_sub(1)?;
        let pause_ms = RetryPolicy::default().pause_ms(backoffs, unpredictable().unwrap_or_default());
        Some(*failed_at + error.detail().retry_after.unwrap_or_default() + Duration::from_millis(pause_ms))
    }
}

/// All connections of a client.
pub(crate) struct Pool {
    connector: Arc<Connector>,
    /// The connections. Their number is bounded by members times cores times lanes; see `retain`.
    slots: Mutex<BTreeMap<LinkKey, Arc<tokio::sync::Mutex<Slot>>>>,
}

impl Pool {
    pub(crate) fn new(connector: Connector) -> Self {
        Self { connector: Arc::new(connector), slots: Mutex::default() }
    }

    /// Returns the connection to a core of a node, and opens it if needed. Concurrent callers share one attempt.
    pub(crate) async fn link(&self, address: &str, core: Option<u16>) -> Result<Arc<Link>> {
        self.link_in(address, core, 0).await
    }

    /// Opens a connection that is not part of the pool.
    pub(crate) async fn unshared_link(&self, address: &str) -> Result<Link> {
        self.connector.connect(address, None, &mut false).await
    }

    /// Returns the first connection for long polls that has a free slot, and that slot.
    pub(crate) async fn poll_link(&self, address: &str, core: Option<u16>) -> Result<(Arc<Link>, PollSlot)> {
        for lane in 1..=POLL_LANES_MAX {
            let link = self.link_in(address, core, lane).await?;
            if let Some(slot) = link.reserve() {
                return Ok((link, slot));
            }
        }
        Err(Error::new(
            ErrorCode::Overloaded,
            format!("this client has too many requests waiting on {address}"),
        ))
    }

    async fn link_in(&self, address: &str, core: Option<u16>, lane: u8) -> Result<Arc<Link>> {
        let slot = {
            let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
            slots.entry((address.to_owned(), core, lane)).or_default().clone()
        };
        let began = Instant::now();
        let mut slot = slot.lock_owned().await;
        if let Some(link) = slot.link.as_ref().filter(|link| link.is_open()) {
            return Ok(link.clone());
        }
        if let Some((_, error)) = slot.failure.as_ref().filter(|(at, _)| *at >= began) {
            return Err(error.clone());
        }
        let (connector, address) = (self.connector.clone(), address.to_owned());
        // Connect in a separate task, so that the attempt survives this caller's timeout and serves the next caller.
        let connecting = tokio::spawn(async move {
            if let Some(reconnect_at) = slot.reconnect_at() {
                tokio::time::sleep_until(reconnect_at).await;
            }
            let mut is_accepted = false;
            let connected = connector.connect(&address, core, &mut is_accepted).await.map(Arc::new);
            *slot = match &connected {
                Ok(link) => Slot { link: Some(link.clone()), ..Slot::default() },
                Err(error) => {
                    let is_busy =
                        is_accepted && matches!(error.code(), ErrorCode::Unavailable | ErrorCode::Overloaded);
                    let failed_handshakes =
                        if is_busy { slot.failed_handshakes.saturating_add(1) } else { 0 };
                    Slot { link: None, failure: Some((Instant::now(), error.clone())), failed_handshakes }
                }
            };
            connected
        });
        joined(connecting.await)
    }

    /// Whether the node has an open connection that is not bound to a core.
    pub(crate) fn is_open(&self, address: &str) -> bool {
        self.open_link(address, None).is_some()
    }

    /// The open connection to a core of a node, if there is one. Never connects and never waits.
    pub(crate) fn open_link(&self, address: &str, core: Option<u16>) -> Option<Arc<Link>> {
        let slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        // A locked slot is still connecting. `slots` stays locked here, so that two callers of this method cannot make
        // each other's `try_lock` fail.
        let slot = slots.get(&(address.to_owned(), core, 0))?.try_lock().ok()?;
        slot.link.clone().filter(|link| link.is_open())
    }

    /// Drops the connections to addresses that are no longer needed. Calls in flight on them continue.
    pub(crate) fn retain(&self, is_wanted: impl Fn(&str) -> bool) {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        slots.retain(|(address, ..), _| is_wanted(address));
    }
}
