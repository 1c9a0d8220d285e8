//! The sender's side of a [`v1::Bundle`], without I/O. Clients and nodes send bundles to reach many shards of a node
//! with one request.
//!
//! A reply has the responses that are ready, so a slow shard does not hold back the others. The sender requests the
//! rest with the reply's ticket.

use bytes::Bytes;

use crate::frame::{Flags, Frame, FrameKind};
use crate::v1;

/// The most requests in one bundle.
pub const REQUESTS_MAX: usize = 256;

/// The most bytes of requests that [`divide`] puts into one bundle.
const BYTES_MAX: usize = 1 << 20;

/// The requests of one bundle that have no response yet. `T` is whatever waits for a response.
#[derive(Debug)]
pub struct Outstanding<T> {
    /// In the order of the requests; `None` once the response has arrived.
    waiters: Vec<Option<T>>,
}

/// Divides the requests for one node into bundles, in order. A request that is too large to share a bundle is alone in
/// its list, and should be sent in a frame of its own.
pub fn divide<T>(requests: Vec<T>, bytes_of: impl Fn(&T) -> usize) -> Vec<Vec<T>> {
    let (mut bundles, mut bytes) = (Vec::<Vec<T>>::new(), 0);
    for request in requests {
        bytes += bytes_of(&request);
        match bundles.last_mut().filter(|last| last.len() < REQUESTS_MAX && bytes <= BYTES_MAX) {
            Some(last) => last.push(request),
            None => {
                bytes = bytes_of(&request);
                bundles.push(vec![request]);
            }
        }
    }
    bundles
}

impl v1::BundlePart {
    /// The part as a frame. `None` if this release does not know its kind.
    pub fn into_frame(self, flags: Flags, correlation: u64) -> Option<Frame> {
        let kind = FrameKind::from_number(u8::try_from(self.kind).ok()?)?;
        Some(Frame { kind, flags, correlation, body: self.body })
    }
}

impl<T> Outstanding<T> {
    /// Builds a bundle from each request's kind, body and waiter.
    pub fn bundle(requests: impl IntoIterator<Item = (FrameKind, Bytes, T)>) -> (v1::Bundle, Self) {
        let split = |(kind, body, waiter): (FrameKind, Bytes, T)| {
            (v1::BundlePart { kind: kind as u32, body, request: 0 }, Some(waiter))
        };
        let (requests, waiters) = requests.into_iter().map(split).unzip();
        (v1::Bundle { requests, ..v1::Bundle::default() }, Self { waiters })
    }

    /// The waiters that have no response yet.
    pub fn waiters_mut(&mut self) -> impl Iterator<Item = &mut T> {
        self.waiters.iter_mut().flatten()
    }

    /// Delivers the responses of a reply. Returns the request for the remaining ones, unless the bundle has ended. A
    /// reply that answers no request also ends it, so a faulty node cannot keep the sender busy.
    pub fn receive(
        &mut self,
        reply: v1::BundleReply,
        mut deliver: impl FnMut(T, Frame),
    ) -> Option<v1::Bundle> {
        let mut has_progressed = false;
        for response in reply.responses {
            let waiter = self.waiters.get_mut(response.request as usize);
            if let Some(frame) = response.into_frame(Flags::NONE, 0)
                && let Some(waiter) = waiter.and_then(Option::take)
            {
                has_progressed = true;
                deliver(waiter, frame);
            }
        }
        (has_progressed && reply.ticket != 0)
            .then(|| v1::Bundle { ticket: reply.ticket, ..v1::Bundle::default() })
    }

    /// The waiters that have received no response. Their requests may have been executed.
    pub fn into_waiters(self) -> impl Iterator<Item = T> {
        self.waiters.into_iter().flatten()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reply(requests: &[u32], ticket: u64) -> v1::BundleReply {
        let response = |request: &u32| v1::BundlePart {
            kind: FrameKind::ScanReply as u32,
            request: *request,
            body: Bytes::new(),
        };
        v1::BundleReply { responses: requests.iter().map(response).collect(), ticket }
    }

    #[test]
    fn bundles_are_bounded_in_requests_and_bytes() {
        let sizes =
            |requests: Vec<usize>| divide(requests, |bytes| *bytes).iter().map(Vec::len).collect::<Vec<_>>();
        assert_eq!(sizes(vec![1; REQUESTS_MAX + 1]), [REQUESTS_MAX, 1]);
        assert_eq!(sizes(vec![1, 1, BYTES_MAX + 1, 1, BYTES_MAX - 1, 1]), [2, 1, 2, 1]);
    }

    #[test]
    fn each_waiter_gets_at_most_one_response() {
        let (bundle, mut outstanding) =
            Outstanding::bundle(['a', 'b', 'c'].map(|waiter| (FrameKind::Scan, Bytes::new(), waiter)));
        assert_eq!(bundle.requests.len(), 3);
        let mut delivered = String::new();
        let mut receive = |reply| outstanding.receive(reply, |waiter, _| delivered.push(waiter));
        assert_eq!(receive(reply(&[2, 2, 9], 7)).map(|next| next.ticket), Some(7));
        assert_eq!(receive(reply(&[2], 7)), None, "the reply answers nothing");
        assert_eq!(receive(reply(&[0], 0)), None);
        assert_eq!(
            (delivered, outstanding.into_waiters().collect::<String>()),
            ("ca".to_owned(), "b".to_owned())
        );
    }
}
