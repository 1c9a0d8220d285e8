//! A B-tree that orders the keys of an arena.
//!
//! A node stores a prefix that its keys share, and the next eight bytes of each key as an integer, the key's *head*.
//! A search compares heads, and reads a key from the arena only to break a tie.

use std::cmp::Ordering;
use std::ops::Bound;

use super::{Arena, KeyId};
use crate::range::Direction;

/// The average memory per key. Nodes are half full after sorted inserts, and 70% full after random ones.
pub(super) const KEY_COST: usize = size_of::<Node>() / (NODE_KEYS * 3 / 5);

/// A node splits when it has this many keys. The number is odd, so that the halves are equal.
const NODE_KEYS: usize = 31;
const PREFIX_BYTES_MAX: usize = 96;

#[derive(Default)]
pub(super) struct Tree {
    root: Option<Box<Node>>,
}

/// The fields are in the order in which a search reads them.
#[repr(C)]
struct Node {
    /// None in a leaf, and otherwise one more than there are keys.
    #[allow(clippy::vec_box)] // A split moves pointers instead of whole nodes.
    children: Vec<Box<Node>>,
    /// The number of keys, which is never zero.
    len: usize,
    prefix_len: usize,
    prefix: [u8; PREFIX_BYTES_MAX],
    heads: [u64; NODE_KEYS],
    ids: [KeyId; NODE_KEYS],
}

impl Tree {
    /// Adds a key that is absent.
    pub(super) fn insert<V>(&mut self, id: KeyId, arena: &Arena<V>) {
        let Some(root) = &mut self.root else {
            self.root = Some(Node::new(id, arena));
            return;
        };
        if let Some((middle, right)) = root.insert(id, arena) {
            let left = std::mem::replace(root, Node::new(middle, arena));
            root.children = vec![left, right];
        }
    }

    pub(super) fn walk<V>(
        &self,
        mut from: Bound<&[u8]>,
        direction: Direction,
        arena: &Arena<V>,
    ) -> impl Iterator<Item = KeyId> {
        let is_forward = direction == Direction::Forward;
        // The nodes from the root down, each with the number of its keys that sort before the walk's position.
        let mut path = Vec::new();
        let mut subtree = self.root.as_ref();
        std::iter::from_fn(move || {
            while let Some(node) = subtree {
                let rank = |key, is_after| {
                    node.search(key, arena).map_or_else(|at| at, |at| at + usize::from(is_after))
                };
                let position = match from {
                    Bound::Included(key) => rank(key, !is_forward),
                    Bound::Excluded(key) => rank(key, is_forward),
                    Bound::Unbounded if is_forward => 0,
                    Bound::Unbounded => node.len,
                };
                path.push((node, position));
                subtree = node.children.get(position);
            }
            from = Bound::Unbounded;
            loop {
                let (node, position) = path.pop()?;
                if position != if is_forward { node.len } else { 0 } {
                    let next = if is_forward { position + 1 } else { position - 1 };
                    path.push((node, next));
                    subtree = node.children.get(next);
                    return Some(node.ids[position.min(next)]);
                }
            }
        })
    }
}

impl Node {
    fn new<V>(id: KeyId, arena: &Arena<V>) -> Box<Self> {
        let mut node = Box::new(Self {
            children: Vec::new(),
            len: 1,
            prefix_len: 0,
            prefix: [0; PREFIX_BYTES_MAX],
            heads: [0; NODE_KEYS],
            ids: [id; NODE_KEYS],
        });
        node.compute_heads(arena);
        node
    }

    /// Like [`slice::binary_search`].
    fn search<V>(&self, key: &[u8], arena: &Arena<V>) -> Result<usize, usize> {
        let (prefix, rest) = key.split_at(self.prefix_len.min(key.len()));
        let head = match prefix.cmp(&self.prefix[..self.prefix_len]) {
            Ordering::Less => return Err(0),
            Ordering::Greater => return Err(self.len),
            Ordering::Equal => head_of(rest),
        };
        // The cache misses of a linear search overlap, unlike those of a binary search.
        let heads = &self.heads[..self.len];
        let start = heads.iter().take_while(|other| **other < head).count();
        let ties = heads[start..].partition_point(|other| *other == head);
        let found = self.ids[start..start + ties].binary_search_by(|id| arena.key(*id).cmp(key));
        found.map(|at| start + at).map_err(|at| start + at)
    }

    /// Adds a key to this subtree. If the node splits, returns its middle key and its upper half.
    fn insert<V>(&mut self, mut id: KeyId, arena: &Arena<V>) -> Option<(KeyId, Box<Self>)> {
        let position = self.search(arena.key(id), arena).expect_err("the key is new");
        if let Some(child) = self.children.get_mut(position) {
            let (middle, right) = child.insert(id, arena)?;
            self.children.insert(position + 1, right);
            id = middle;
        }
        self.heads.copy_within(position..self.len, position + 1);
        self.ids.copy_within(position..self.len, position + 1);
        self.ids[position] = id;
        self.len += 1;
        match arena.key(id).strip_prefix(&self.prefix[..self.prefix_len]) {
            Some(rest) => self.heads[position] = head_of(rest),
            None => self.compute_heads(arena),
        }
        (self.len == NODE_KEYS).then(|| self.split(arena))
    }

    fn split<V>(&mut self, arena: &Arena<V>) -> (KeyId, Box<Self>) {
        self.len /= 2;
        let children = self.children.split_off(self.children.len() / 2);
        let mut right = Box::new(Self { children, ..*self });
        right.heads.copy_within(self.len + 1.., 0);
        right.ids.copy_within(self.len + 1.., 0);
        for half in [&mut *self, &mut *right] {
            // A longer prefix costs a read of every key, which pays only if it may break ties.
            if half.heads[..half.len].windows(2).any(|pair| pair[0] == pair[1]) {
                half.compute_heads(arena);
            }
        }
        (self.ids[self.len], right)
    }

    /// Derives the prefix and the heads from the keys.
    fn compute_heads<V>(&mut self, arena: &Arena<V>) {
        let first = arena.key(self.ids[0]);
        let pairs = first.iter().zip(arena.key(self.ids[self.len - 1])).take(PREFIX_BYTES_MAX);
        self.prefix_len = pairs.take_while(|(one, other)| one == other).count();
        self.prefix[..self.prefix_len].copy_from_slice(&first[..self.prefix_len]);
        // Two short loops let more cache misses overlap than one long loop.
        let keys: Vec<_> = self.ids[..self.len].iter().map(|id| arena.key(*id)).collect();
        for (head, key) in self.heads.iter_mut().zip(keys) {
            *head = head_of(&key[self.prefix_len..]);
        }
    }
}

/// The first eight bytes, padded with zeros. A greater string never has a lower head.
fn head_of(bytes: &[u8]) -> u64 {
    let padded = || std::array::from_fn(|at| bytes.get(at).copied().unwrap_or(0));
    u64::from_be_bytes(bytes.first_chunk().copied().unwrap_or_else(padded))
}
