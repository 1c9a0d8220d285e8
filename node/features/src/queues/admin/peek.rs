//! Lists the jobs of a queue in one state, page by page, across its partitions.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_request::queue::layout::{Area, Layout, NAME_DIGITS, parse_name};
use krita_proto::keys::successor;
use krita_proto::ordering::SortCold as _;
use krita_proto::queue::PARTITIONS;
use krita_proto::ring::HashRange;
use krita_proto::routing::KEY_BYTES_MAX;
use krita_proto::v1;
use krita_proto::v1::queue_partition::Action;
use krita_runtime::{Instant, join_all};

use crate::queues::Requests;
use crate::queues::admin::{Administrator, invalid_cursor, request_for};
use crate::queues::store::decode_job;

impl<Q: Requests> Administrator<Q> {
    /// Merges one page of an area from each partition. A job's order is its key within the area, then its partition.
    pub(super) async fn peek(
        &self,
        queue: &str,
        state: v1::QueueJobState,
        jobs_max: usize,
        cursor: &str,
        deadline: Instant,
    ) -> Result<v1::PeekJobsReply, Failure> {
        let after =
            &(!cursor.is_empty()).then(|| decode_cursor(cursor).ok_or_else(invalid_cursor)).transpose()?;
        let area = match state {
            v1::QueueJobState::Ready => Area::Ready,
            v1::QueueJobState::Delayed => Area::Delayed,
            v1::QueueJobState::Blocked => Area::Blocked,
            v1::QueueJobState::InFlight => Area::Claimed,
            v1::QueueJobState::Dead => Area::Dead,
        };
        let reports = self
            .ask_all(request_for(queue, 0, Action::Report(v1::QueueReport::Exact as i32)), deadline)
            .await;
        let pages = reports.into_iter().map(|(partition, report)| async move {
            let counts = report?.counts.unwrap_or_default();
            let in_flight = state == v1::QueueJobState::InFlight;
            let has_plain = (in_flight && counts.in_flight > 0)
                || (state == v1::QueueJobState::Ready && counts.ready > 0);
            let plain = match has_plain {
                true => {
                    self.peek_plain(queue, partition, in_flight, jobs_max, after.as_ref(), deadline).await?
                }
                false => Page::default(),
            };
            let layout = Layout::new(queue, partition);
            let range = layout.range(area, "");
            let start = after.as_ref().map_or_else(
                || range.start.clone(),
                |(tail, last)| {
                    let key = [&range.start[..], &tail[..]].concat();
                    if partition <= *last { successor(&key) } else { key.into() }
                },
            );
            let scan = |timeout_ms| {
                let ring = self.requests.ring()?;
                Ok(v1::Scan {
                    shard: ring.slice_of(&range.start).0,
                    hash_range: Some(HashRange::at(ring.position(&range.start)).to_wire()),
                    start: start.clone(),
                    end: range.end.clone(),
                    items_max: jobs_max as u32,
                    timeout_ms,
                    ..Default::default()
                })
            };
            let page = self.retry(deadline, scan).await?;
            let items = page.items.into_iter().map(|item| {
                let tail = item.key.slice(range.start.len().min(item.key.len())..);
                (
                    (tail, partition),
                    layout.item(&item.key).and_then(|_| decode_job(item.value.clone())).map(Into::into),
                )
            });
            Ok::<_, Failure>([plain, (items.collect(), page.more)])
        });
        let pages: Vec<_> = join_all(pages).await.into_iter().collect::<Result<_, _>>()?;
        Ok(merge_pages(pages.into_iter().flatten().collect(), jobs_max))
    }

    /// Reads a page of a partition's plain jobs. Only its leader knows which of them are in flight.
    async fn peek_plain(
        &self,
        queue: &str,
        partition: u32,
        in_flight: bool,
        jobs_max: usize,
        after: Option<&Order>,
        deadline: Instant,
    ) -> Result<Page, Failure> {
        // The cursor may name the first of these jobs, or a place that starts with its name.
        let from = after
            .and_then(|(tail, _)| parse_name(str::from_utf8(tail.get(..NAME_DIGITS)?).ok()?))
            .unwrap_or(0);
        let peek = v1::QueuePeek { in_flight, from, jobs_max: jobs_max as u32 + 1 };
        let reply = self.request(queue, partition, Action::Peek(peek), deadline).await?;
        let items = reply
            .jobs
            .into_iter()
            .map(|mut job| ((Bytes::from(std::mem::take(&mut job.receipt)), partition), Some(job)));
        Ok((items.filter(|(order, _)| after.is_none_or(|after| order > after)).collect(), reply.more))
    }
}

/// The position of a key in a peek: the part after its area's prefix, and its partition.
type Order = (Bytes, u32);

/// One partition's keys, each with its job unless it is malformed, and whether more keys follow.
type Page = (Vec<(Order, Option<v1::QueueJob>)>, bool);

fn merge_pages(pages: Vec<Page>, jobs_max: usize) -> v1::PeekJobsReply {
    // A later key of another partition could skip the keys that follow an unfinished page.
    let unfinished = pages.iter().filter(|(_, has_more)| *has_more);
    let bound = unfinished.filter_map(|(items, _)| items.last()).map(|(order, _)| order.clone()).min();
    let mut items: Vec<_> = pages.into_iter().flat_map(|(items, _)| items).collect();
    items.sort_cold_by(|(one, _), (other, _)| one.cmp(other));
    let known = items.partition_point(|(order, _)| bound.as_ref().is_none_or(|bound| order <= bound));
    let has_more = bound.is_some() || known > jobs_max;
    items.truncate(known.min(jobs_max));
    let last = items.last().filter(|_| has_more);
    let cursor = last.map(|((tail, partition), _)| {
        format!(
            "{partition}{}{}",
            if *partition < PARTITIONS { "" } else { "." },
            URL_SAFE_NO_PAD.encode(tail)
        )
    });
    let jobs = items.into_iter().filter_map(|(_, job)| job).collect();
    v1::PeekJobsReply { jobs, cursor: cursor.unwrap_or_default() }
}

fn decode_cursor(cursor: &str) -> Option<Order> {
    let fixed =
        || cursor.split_at_checked(1).filter(|(digit, _)| digit.parse().is_ok_and(|it: u32| it < PARTITIONS));
    let (partition, tail) = cursor.split_once('.').or_else(fixed)?;
    // No job has a longer tail, and this one still fits in a key after the prefix of any queue.
    let tail = URL_SAFE_NO_PAD.decode(tail).ok().filter(|tail| tail.len() <= KEY_BYTES_MAX / 2)?;
    Some((tail.into(), partition.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursor_that_no_peek_returns_is_rejected() {
        for cursor in ["8YQ", "0!", &"0".repeat(4_097)] {
            assert_eq!(decode_cursor(cursor), None);
        }
    }

    #[test]
    fn peek_ends_where_an_unfinished_page_ends() {
        let page = |partition, tails: &[&'static str], has_more| -> Page {
            let job = |tail: &str| Some(v1::QueueJob { id: tail.to_owned(), ..Default::default() });
            (tails.iter().map(|tail| ((Bytes::from(*tail), partition), job(tail))).collect(), has_more)
        };
        let merged = |has_more, jobs_max| {
            let reply =
                merge_pages(vec![page(0, &["a", "d"], false), page(1, &["b", "c"], has_more)], jobs_max);
            (reply.jobs.into_iter().map(|job| job.id).collect::<String>(), decode_cursor(&reply.cursor))
        };
        assert_eq!(merged(false, 4), ("abcd".to_owned(), None));
        assert_eq!(merged(true, 4), ("abc".to_owned(), Some(("c".into(), 1))));
        assert_eq!(merged(false, 1), ("a".to_owned(), Some(("a".into(), 0))));
    }
}
