//! A copy of the state machine's [`Ownership`], for reads that continue in tasks of the replica's core. A read checks
//! the copy at the instant at which it looks up keys or pins a view, so a key that has moved to another shard never
//! looks absent.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use krita_node_failure::Failure;
use krita_node_machine::ownership::Ownership;
use krita_proto::placement::KeyPlacement;
use krita_proto::ring::HashRange;
use krita_proto::sharding::ShardNumber;

/// Which keys of a replica's store may be read.
pub struct Owned {
    /// The current ownership. It always has an explicit range, even while the state machine is plain.
    current: RefCell<Rc<Ownership>>,
    /// The machine is plain: it has never taken part in a transfer. A confirmed read then needs no check, because no
    /// shard map names a new range before the leader has applied it.
    is_plain: Cell<bool>,
    /// What the shard owns until its first transfer.
    slice: Rc<Ownership>,
    nothing: Rc<Ownership>,
}

impl Owned {
    /// `ownership` is `None` for the meta group.
    pub fn new(shard: ShardNumber, slice_count: u32, ownership: Option<&Ownership>) -> Self {
        let slice = shard.plain_slice().checked_range(slice_count);
        let nothing = Rc::new(Ownership::new(slice_count, None));
        let placement = ownership.map_or(KeyPlacement::WholeKey, Ownership::placement);
        let slice = Rc::new(Ownership::new(slice_count, slice).with_placement(placement));
        let owned =
            Self { current: RefCell::new(nothing.clone()), is_plain: Cell::new(false), slice, nothing };
        owned.update(ownership);
        owned
    }

    /// Copies the machine's ownership; `None` while the store has no valid keys. Returns whether the owned range or
    /// the placement has changed.
    pub fn update(&self, ownership: Option<&Ownership>) -> bool {
        let current = self.current();
        self.is_plain.set(ownership.is_some_and(Ownership::is_plain));
        let next = match ownership {
            None => self.nothing.clone(),
            Some(ownership) if self.is_plain.get() && ownership.placement() == self.slice.placement() => {
                self.slice.clone()
            }
            Some(ownership) if self.is_plain.get() => {
                Rc::new(Ownership::clone(&self.slice).with_placement(ownership.placement()))
            }
            Some(ownership) if *ownership == *current => return false,
            Some(ownership) => Rc::new(ownership.clone()),
        };
        let has_changed = next.range() != current.range() || next.placement() != current.placement();
        self.current.replace(next);
        has_changed
    }

    /// The current ownership, in which a plain shard owns exactly its slice. Views and stale reads use it, because a
    /// follower may not know yet that its shard's range has grown.
    pub fn current(&self) -> Rc<Ownership> {
        self.current.borrow().clone()
    }

    /// How the shard derives positions from keys.
    pub fn placement(&self) -> KeyPlacement {
        self.current.borrow().placement()
    }

    /// Whether a confirmed read may read this part of the ring.
    pub fn owns(&self, part: HashRange) -> bool {
        self.is_plain.get() || self.current.borrow().owns(part)
    }

    /// Fails unless a confirmed read may read this key.
    #[inline]
    pub fn check_key(&self, key: &[u8]) -> Result<(), Failure> {
        (self.is_plain.get() || self.current.borrow().owns_key(key)).ok_or_else(Failure::not_owner)
    }
}
