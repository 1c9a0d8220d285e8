//! Collects into a B-tree without compiling a sort. The storage engine cannot use the same trait in `krita-proto`.

/// An alternative to [`Iterator::collect`] for `BTreeMap` and `BTreeSet`.
///
/// Their `collect` sorts, and compiles a sort and a bulk loader of about 8 KiB for each call site.
pub trait CollectTree: Iterator + Sized {
    /// Inserts the items one by one. Of equal keys, the last value remains.
    fn collect_tree<C: Default + Extend<Self::Item>>(self) -> C {
        let mut tree = C::default();
        tree.extend(self);
        tree
    }
}

impl<I: Iterator> CollectTree for I {}
