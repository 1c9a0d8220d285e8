//! Finds the prefixes that cover a key, in time that depends on the key but not on the number of prefixes.

use bytes::Bytes;

/// A radix tree of prefixes, each with any number of values. Every put searches it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PrefixTree<T> {
    /// The first node is the root, whose label is empty. An insert adds at most two nodes.
    nodes: Vec<Node<T>>,
}

#[derive(Clone, PartialEq, Eq, Debug)]
struct Node<T> {
    /// The bytes between the parent's prefix and this node's.
    label: Bytes,
    /// The first byte of each child's label with the child's position, sorted.
    children: Vec<(u8, usize)>,
    values: Vec<T>,
}

impl<T> PrefixTree<T> {
    /// Adds a value for a prefix.
    pub fn insert(&mut self, prefix: &Bytes, value: T) {
        let (mut at, mut rest) = (0, prefix.clone());
        while let Some(&first) = rest.first() {
            let added = self.nodes.len();
            at = match self.nodes[at].slot_of(first) {
                Ok(slot) => self.nodes[at].children[slot].1,
                Err(slot) => {
                    self.nodes[at].children.insert(slot, (first, added));
                    self.nodes.push(Node::new(rest.clone()));
                    added
                }
            };
            let shared = self.nodes[at].label.iter().zip(rest.iter()).take_while(|(a, b)| a == b).count();
            if shared < self.nodes[at].label.len() {
                self.split(at, shared);
            }
            rest = rest.slice(shared..);
        }
        self.nodes[at].values.push(value);
    }

    /// The values of all prefixes of `key`, those of the shortest prefix first.
    #[inline]
    pub fn covering(&self, key: &[u8]) -> impl Iterator<Item = &T> {
        let path = std::iter::successors(Some((&self.nodes[0], key)), move |&(node, rest)| {
            let child = &self.nodes[node.children[node.slot_of(*rest.first()?).ok()?].1];
            Some((child, rest.strip_prefix(&child.label[..])?))
        });
        path.flat_map(|(node, _)| &node.values)
    }

    /// Shortens a node's label to `length` bytes, and moves its contents to a new child.
    fn split(&mut self, at: usize, length: usize) {
        let (added, label) = (self.nodes.len(), self.nodes[at].label.clone());
        let upper = Node { children: vec![(label[length], added)], ..Node::new(label.slice(..length)) };
        let lower = std::mem::replace(&mut self.nodes[at], upper);
        self.nodes.push(Node { label: label.slice(length..), ..lower });
    }
}

impl<T> Default for PrefixTree<T> {
    fn default() -> Self {
        Self { nodes: vec![Node::new(Bytes::new())] }
    }
}

impl<T> Node<T> {
    fn new(label: Bytes) -> Self {
        Self { label, children: Vec::new(), values: Vec::new() }
    }

    #[inline]
    fn slot_of(&self, byte: u8) -> Result<usize, usize> {
        self.children.binary_search_by_key(&byte, |(first, _)| *first)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn tree_finds_exactly_the_prefixes_of_a_key(
            prefixes in vec(vec(0..3_u8, 0..5), 0..20),
            key in vec(0..3_u8, 0..7),
        ) {
            let mut tree = PrefixTree::default();
            for (position, prefix) in prefixes.iter().enumerate() {
                tree.insert(&Bytes::from(prefix.clone()), position);
            }
            let mut expected: Vec<usize> = (0..prefixes.len()).filter(|at| key.starts_with(&prefixes[*at])).collect();
            expected.sort_by_key(|at| prefixes[*at].len());
            prop_assert_eq!(tree.covering(&key).copied().collect::<Vec<_>>(), expected);
            prop_assert!(tree.nodes.len() <= 1 + 2 * prefixes.len());
        }
    }
}
