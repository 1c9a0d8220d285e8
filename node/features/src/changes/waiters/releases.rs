//! Briefly delays the release of a lease, so that the next grant is proposed directly after it. Both entries then share
//! one log write, and a hand-over takes one commit instead of two.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use krita_node_request::responder::Responder;
use krita_node_request::validated::ShardRequest;
use krita_runtime::TaskClass;

use crate::changes::waiters::Host;

/// How long a release waits for the grant: enough for a round trip to the waiter's node in one data center.
pub(super) const HOLD_MAX: Duration = Duration::from_millis(1);

/// The held releases of one core, at most one per key.
pub(super) struct Releases<H> {
    host: H,
    by_key: RefCell<BTreeMap<Bytes, (ShardRequest, Responder)>>,
}

impl<H: Host> Releases<H> {
    pub(super) fn new(host: H) -> Rc<Self> {
        Rc::new(Self { host, by_key: RefCell::default() })
    }

    pub(super) fn holds(&self, key: &[u8]) -> bool {
        self.by_key.borrow().contains_key(key)
    }

    /// Holds a release until [`Self::dispatch`], or for [`HOLD_MAX`].
    pub(super) fn hold(self: &Rc<Self>, key: Bytes, request: ShardRequest, responder: Responder) {
        let earlier = self.by_key.borrow_mut().insert(key.clone(), (request, responder));
        assert!(earlier.is_none(), "at most one release of a key is held");
        let releases = self.clone();
        self.host.runtime().spawn(TaskClass::Foreground, "release", async move {
            releases.host.runtime().sleep(HOLD_MAX).await;
            releases.dispatch(&key);
        });
    }

    /// Dispatches the delayed release of a key, if there is one.
    pub(super) fn dispatch(&self, key: &[u8]) {
        let held = self.by_key.borrow_mut().remove(key);
        if let Some((request, responder)) = held {
            self.host.dispatch(request, responder);
        }
    }
}
