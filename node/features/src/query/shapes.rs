//! Predicts whether a page will be long, so that the governor can queue reports apart from short queries.
//!
//! The request does not tell: a filter may use an index or scan everything. But applications repeat their queries with
//! other values, so a core remembers the last result of each *shape*, which is a query without its values. A wrong
//! prediction only puts a page into the other queue. Likewise, [`Forecasts`] predicts which queries need a snapshot.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use krita_json::Filter;
use krita_node_request::range::position::Position;
use krita_node_request::range::query::{ClientQuery, IndexUse};
use krita_runtime::Instant;

/// A page is long if it examines more keys and index entries than this, apart from as many that it returns.
pub(super) const SHORT_EXAMINED_MAX: u64 = 2_048;

/// A page is also long if it takes this long. The time must not depend on its timeout, which a wait for admission
/// shortens: a burst would move short queries to the other queue, where their later pages are rejected.
pub(super) const SHORT_TIME_MAX: Duration = Duration::from_secs(1);

/// Shapes whose hashes are equal modulo this number replace each other.
const SHAPES_MAX: u64 = 4_096;

/// So many pages of a new shape count as short before the first has ended.
const TRIALS_MAX: u8 = 4;

/// A forecast lasts this long. The next query then makes its attempts again.
const FORECAST_TIME: Duration = Duration::from_secs(1);

/// A shape gets a forecast after so many records in a row; a loop makes two. One unlucky or long query must not send
/// the many concurrent ones of its shape to a cut.
const LOSSES_MIN: u8 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Length {
    Short,
    Long,
}

#[derive(Clone, Copy)]
enum Record {
    Trials(u8),
    Known(Length),
}

#[derive(Default)]
pub(super) struct Shapes(RefCell<BTreeMap<u64, (u64, Record)>>);

/// Why attempts to prove a page would be in vain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Forecast {
    Contended,
    /// The caller will need further pages.
    Long,
}

/// The shapes whose last query needed a snapshot.
#[derive(Default)]
pub(super) struct Forecasts(RefCell<BTreeMap<u64, Losses>>);

#[derive(Clone, Copy)]
struct Losses {
    shape: u64,
    /// How often in a row a query has turned out to need a snapshot.
    count: u8,
    last: Forecast,
    last_at: Instant,
}

impl Forecasts {
    /// Returns `None` if the page should make its attempts.
    pub(super) fn get(&self, page: &ClientQuery, now: Instant) -> Option<Forecast> {
        let Losses { count, last, last_at, .. } = self.losses(page)?;
        (count >= LOSSES_MIN && now.since(last_at) < FORECAST_TIME).then_some(last)
    }

    pub(super) fn record(&self, page: &ClientQuery, last: Forecast, now: Instant) {
        let (shape, count) = (shape_of(page), self.losses(page).map_or(1, |it| it.count.saturating_add(1)));
        self.0.borrow_mut().insert(shape % SHAPES_MAX, Losses { shape, count, last, last_at: now });
    }

    pub(super) fn forget(&self, page: &ClientQuery) {
        if let Some(Losses { shape, .. }) = self.losses(page) {
            self.0.borrow_mut().remove(&(shape % SHAPES_MAX));
        }
    }

    fn losses(&self, page: &ClientQuery) -> Option<Losses> {
        let known = self.0.borrow();
        let shape = (!known.is_empty()).then(|| shape_of(page))?;
        known.get(&(shape % SHAPES_MAX)).copied().filter(|losses| losses.shape == shape)
    }
}

impl Shapes {
    /// Predicts the length of a page that is about to be admitted.
    pub(super) fn predict(&self, page: &ClientQuery) -> Length {
        let shape = shape_of(page);
        let mut shapes = self.0.borrow_mut();
        let known = shapes.get(&(shape % SHAPES_MAX)).filter(|(known, _)| *known == shape);
        match known.map_or(Record::Trials(0), |(_, record)| *record) {
            Record::Known(length) => length,
            Record::Trials(TRIALS_MAX) => Length::Long,
            Record::Trials(trials) => {
                shapes.insert(shape % SHAPES_MAX, (shape, Record::Trials(trials + 1)));
                Length::Short
            }
        }
    }

    pub(super) fn record(&self, page: &ClientQuery, length: Length, end: &Position) {
        // The remainder of a long query can be short.
        if length == Length::Long || page.start == Position::Start || *end != Position::End {
            let shape = shape_of(page);
            self.0.borrow_mut().insert(shape % SHAPES_MAX, (shape, Record::Known(length)));
        }
    }
}

fn shape_of(ClientQuery { query, tenant, items_max, index_use, auto_snapshot, .. }: &ClientQuery) -> u64 {
    // A digit or a hash tag usually starts an id.
    let start = &query.range.start[..];
    let id_at = start.iter().position(|byte| byte.is_ascii_digit() || *byte == b'{');
    let mut hasher = DefaultHasher::new();
    (tenant.to_wire(), &start[..id_at.unwrap_or(start.len())], id_at).hash(&mut hasher);
    (query.filter.as_ref().map(Filter::paths), &query.order_by, *index_use == IndexUse::Forbidden)
        .hash(&mut hasher);
    (query.output, query.aggregation.is_some(), items_max.ilog2(), auto_snapshot).hash(&mut hasher);
    hasher.finish()
}
