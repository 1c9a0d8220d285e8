//! Passes requests and replies that are newer than [`Request`] and [`Response`], whose shapes must not change.
//!
//! An *envelope* is a bundle with one part, of a kind that no real bundle has. It exists only in the client: the part
//! is sent as a frame of its own, so it is retried like any request, and an earlier release skips its new fields.

use krita_proto::frame::{Flags, Frame, FrameError, FrameKind, FrameMessage};
use krita_proto::v1;

use super::message::{Request, Response};

/// The kinds of requests that an envelope can hold.
const KINDS: [FrameKind; 6] = [
    FrameKind::BackupStep,
    FrameKind::Transact,
    FrameKind::Watch,
    FrameKind::ReceiveJobs,
    FrameKind::ChangeQueue,
    FrameKind::GetJob,
];

/// Puts a request into an envelope.
pub fn wrap<M: FrameMessage>(request: &M) -> Request {
    assert!(KINDS.contains(&M::KIND), "an envelope cannot hold a {}", M::KIND);
    let part = v1::BundlePart { kind: M::KIND as u32, body: request.encode_to_vec().into(), request: 0 };
    Request::Bundle(v1::Bundle { requests: vec![part], ..Default::default() })
}

/// Returns the reply in an envelope, or `None` for any other response.
pub fn reply<M: FrameMessage>(response: &Response) -> Option<M> {
    let Response::Bundle(bundle) = response else { return None };
    bundle.responses.first()?.clone().into_frame(Flags::NONE, 0)?.decode().ok()
}

/// Returns the kind and the body of the request in an envelope, or `None` for any other request.
#[inline]
pub(super) fn content(request: &Request) -> Option<(FrameKind, &[u8])> {
    let Request::Bundle(bundle) = request else { return None };
    let [part] = &bundle.requests[..] else { return None };
    KINDS.into_iter().find(|kind| *kind as u32 == part.kind).map(|kind| (kind, &part.body[..]))
}

/// Decodes the request in an envelope, if it is an `M`.
pub(super) fn open<M: FrameMessage>(request: &Request) -> Option<M> {
    M::decode(content(request).filter(|(kind, _)| *kind == M::KIND)?.1).ok()
}

/// Changes the request in an envelope, if it is an `M`.
pub(super) fn update<M: FrameMessage>(request: &mut Request, change: impl FnOnce(&mut M)) {
    if let Some(mut message) = open(request) {
        change(&mut message);
        *request = wrap(&message);
    }
}

/// The ring position whose owner serves the request in an envelope, if it names one.
pub(crate) fn position(request: &Request) -> Option<u64> {
    use v1::backup_step::Step;
    let of_record = |key: &[u8]| key.first_chunk().copied().map(u64::from_be_bytes);
    let Some(v1::BackupStep { step, .. }) = open(request) else {
        return open::<v1::TransactExtended>(request)?.position;
    };
    match step? {
        Step::ReadRecords(start) | Step::DeleteRecords(start) => of_record(&start),
        Step::WriteRecords(list) => of_record(&list.records.first()?.key),
        Step::Fence(position) => Some(position),
        Step::ReadState(_) | Step::Restore(_) | Step::Standby(_) | Step::RecordSlices(_) => None,
    }
}

pub(super) fn set_timeout_ms(request: &mut Request, timeout_ms: u32) {
    update(request, |it: &mut v1::ReceiveJobsExtended| it.timeout_ms = timeout_ms);
    update(request, |it: &mut v1::ChangeQueueExtended| it.timeout_ms = timeout_ms);
    update(request, |it: &mut v1::GetJob| it.timeout_ms = timeout_ms);
    update(request, |it: &mut v1::BackupStep| it.timeout_ms = timeout_ms);
    update(request, |it: &mut v1::TransactExtended| it.timeout_ms = timeout_ms);
    update(request, |it: &mut v1::WatchExtended| it.timeout_ms = timeout_ms);
}

/// Decodes the reply to `ChangeQueue`. Only the reply to an envelope can have a cursor, and so need one too.
pub(super) fn decode_change(frame: &Frame) -> Result<Response, FrameError> {
    let reply: v1::ChangeQueueReplyExtended = frame.decode()?;
    if reply.cursor.is_empty() { frame.decode().map(Response::ChangeQueue) } else { Ok(wrap_reply(&reply)) }
}

pub(super) fn wrap_reply<M: FrameMessage>(reply: &M) -> Response {
    let part = v1::BundlePart { kind: M::KIND as u32, body: reply.encode_to_vec().into(), request: 0 };
    Response::Bundle(v1::BundleReply { responses: vec![part], ticket: 0 })
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;

    #[test]
    fn envelope_is_sent_like_the_released_request() {
        let released = Request::ReceiveJobs(v1::ReceiveJobs { queue: "q".into(), ..Default::default() });
        let wrapped = wrap(&v1::ReceiveJobsExtended { queue: "q".into(), ..Default::default() });
        let [released, wrapped] = [released, wrapped].map(|mut request| {
            request.set_wait_ms(7);
            request.set_timeout_ms(9);
            let mut frame = BytesMut::new();
            request.encode(&mut frame, 1).unwrap();
            (request.kind(), request.wait_ms(), frame)
        });
        assert_eq!(released, wrapped);
    }
}
