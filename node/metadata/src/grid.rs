//! The division of the hash ring into cells of equal width. A cluster that balances its cores starts with one shard in
//! each cell, and the planner later moves the shards' boundaries to the grid that fits the cluster's size.
//!
//! The grid lies on slice boundaries if that leaves no cell too wide, because old clients can then route by slice.

use krita_proto::ring::HashRange;

/// A range is too wide if it exceeds an equal share of the ring by more than one part in this many.
const TOLERANCE_DIVISOR: u128 = 8;

/// The cells, numbered from 0 in the order of the ring. Point n is the start of cell n, and the last point is the end
/// of the ring.
pub(crate) struct Grid {
    /// The first position of each cell. The list is strictly ascending, and starts with 0.
    starts: Vec<u64>,
    is_on_slices: bool,
}

impl Grid {
    /// A grid of `cells` cells, on a ring of `slice_count` slices. Neither may be zero.
    pub(crate) fn new(cells: u32, slice_count: u32) -> Self {
        let widest = u128::from(slice_count.div_ceil(cells)) * u128::from(cells);
        let is_on_slices = cells <= slice_count && !exceeds(widest, u128::from(slice_count));
        let start = |cell: u32| match is_on_slices {
            true => {
                // The cast is safe: the quotient is below `slice_count`.
                let slices_before = (u64::from(cell) * u64::from(slice_count) / u64::from(cells)) as u32;
                HashRange::of_slice(slices_before + 1, slice_count).first()
            }
            false => HashRange::of_slice(cell + 1, cells).first(),
        };
        Self { starts: (0..cells).map(start).collect(), is_on_slices }
    }

    pub(crate) fn cells(&self) -> usize {
        self.starts.len()
    }

    /// The first position of a cell.
    pub(crate) fn start(&self, cell: usize) -> u64 {
        self.starts[cell]
    }

    /// Whether every cell consists of whole slices.
    pub(crate) fn is_on_slices(&self) -> bool {
        self.is_on_slices
    }

    /// The point that is nearest to a position, from 0 to the number of cells. A tie goes to the lower point.
    pub(crate) fn nearest(&self, position: u64) -> usize {
        let cell = self.starts.partition_point(|start| *start <= position) - 1;
        let end = self.starts.get(cell + 1).map_or(HashRange::ALL.width(), |end| u128::from(*end));
        let is_in_upper_half = end - u128::from(position) < u128::from(position - self.starts[cell]);
        cell + usize::from(is_in_upper_half)
    }

    /// Whether a shard with this range has too large a share of the ring.
    pub(crate) fn is_too_wide(&self, range: HashRange) -> bool {
        exceeds(range.width() * self.starts.len() as u128, HashRange::ALL.width())
    }
}

fn exceeds(amount: u128, fair: u128) -> bool {
    amount * TOLERANCE_DIVISOR > fair * (TOLERANCE_DIVISOR + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grid_lies_on_slices_exactly_if_they_meet_the_tolerance() {
        for cells in 1..=200u32 {
            let grid = Grid::new(cells, 64);
            let is_possible = cells <= 64 && 100 * 64u32.div_ceil(cells) * cells <= 115 * 64;
            assert_eq!(grid.is_on_slices(), is_possible, "{cells} cells");
            let ends = grid.starts[1..].iter().map(|start| start - 1).chain([u64::MAX]);
            for (first, last) in grid.starts.iter().zip(ends) {
                let cell = HashRange::new(*first, last).unwrap();
                assert!(!grid.is_too_wide(cell), "{cell} of {cells} cells");
                assert!(!is_possible || cell.is_whole_slices(64), "{cell} of {cells} cells");
            }
        }
    }

    #[test]
    fn nearest_point_may_be_either_end_of_the_ring() {
        let positions = [0, 1 << 61, (1 << 61) + 1, 3 << 62, u64::MAX];
        assert_eq!(positions.map(|position| Grid::new(4, 64).nearest(position)), [0, 0, 1, 3, 4]);
    }
}
