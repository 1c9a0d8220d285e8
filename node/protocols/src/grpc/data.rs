//! The methods of `krita.v1.Krita`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use bytes::Bytes;
use krita_net::http::{BodySender, HeaderValue, OutgoingBody};
use krita_node_failure::Failure;
use krita_node_request::message::Message;
use krita_node_service::scanning::cursor::RangeChecksum;
use krita_node_service::scanning::{Page, Scanner};
use krita_node_service::snapshots::Snapshot;
use krita_node_service::{aggregating, batches, settling};
use krita_proto::frame::BODY_BYTES_MAX;
use krita_proto::queue_keys::without_queues;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;
use krita_runtime::TaskClass;
use prost::DecodeError;

use super::cursor::remaining;
use super::framing::{decode_with, frame, framed, unary};
use super::snapshots::unbound;
use super::status::Status;
use super::{Call, GrpcResult, RequestBody, with_body};
use crate::headers::mark_done;
use crate::unfinished::Reporting;

/// The default number of items in a message of a scan.
const PAGE_ITEMS_DEFAULT: usize = 500;

/// Decodes the request of a method for [`native`].
pub(super) fn decode<M: prost::Message + Default + Into<Message>>(
    body: Bytes,
) -> Result<Message, DecodeError> {
    M::decode(body).map(Into::into)
}

/// Serves a method whose messages are those of the native protocol. It is not generic, so that all such methods share
/// its code.
pub(super) async fn native(
    call: &Call,
    decode: fn(Bytes) -> Result<Message, DecodeError>,
    body: &mut RequestBody,
) -> GrpcResult {
    let caller = call.admit().await?;
    let message = decode_with(call, body, BODY_BYTES_MAX, decode).await?;
    let reply = call.gateway.execute_encoded(&caller, message, call.left()).await?;
    Ok(unary(framed(&reply)))
}

/// Returns the members and the shard map.
pub(super) async fn status(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive::<v1::ClusterStatus>(body).await?;
    let mut reply = call.gateway.execute_within(&caller, &request, call.left()).await?;
    // The rows are slices, by which only native clients route.
    reply.shards = reply.places().cloned().collect();
    Ok(unary(frame(&reply)))
}

/// Adds to a counter and returns the sum.
pub(super) async fn add(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, v1::KeyAdd { key, delta, at_least, at_most, request_id, timeout_ms, ttl_ms }) =
        call.receive(body).await?;
    let add = v1::OperationAdd { key, delta, at_least, at_most, return_value: true, ttl_ms, condition: None };
    let (sum, version) =
        batches::add(&call.gateway, &caller, add, request_id, timeout_ms, call.left()).await?;
    let value = sum.expect("the sum was requested");
    Ok(mark_done(unary(frame(&v1::KeyAddReply { value, version }))))
}

/// Writes a key that expires.
pub(super) async fn put_expiring(call: &Call, body: &mut RequestBody) -> GrpcResult {
    write(call, body, |v1::KeyPutExpiring { key, value, condition, expiry, request_id, timeout_ms }| {
        (
            Kind::PutExpiring(v1::OperationPutExpiring { key, value, condition, expiry }),
            request_id,
            timeout_ms,
        )
    })
    .await
}

/// Changes the deadline of a key.
pub(super) async fn touch(call: &Call, body: &mut RequestBody) -> GrpcResult {
    write(call, body, |v1::KeyTouch { key, ttl_ms, persist, condition, request_id, timeout_ms }| {
        (Kind::Touch(v1::OperationTouch { key, ttl_ms, persist, condition }), request_id, timeout_ms)
    })
    .await
}

/// Applies a JSON merge patch.
pub(super) async fn patch(call: &Call, body: &mut RequestBody) -> GrpcResult {
    write(call, body, |v1::KeyPatch { key, patch, condition, request_id, timeout_ms }| {
        (Kind::Patch(v1::OperationPatch { key, patch, condition }), request_id, timeout_ms)
    })
    .await
}

/// Applies a patch with a TTL or increments.
pub(super) async fn patch_extended(call: &Call, body: &mut RequestBody) -> GrpcResult {
    write(call, body, |request: v1::KeyPatchExtended| {
        let v1::KeyPatchExtended { key, patch, condition, if_exists, create, ttl_ms, increments, .. } =
            request;
        let patch =
            v1::OperationPatchExtended { key, patch, condition, if_exists, ttl_ms, increments, create };
        (Kind::PatchExtended(patch), request.request_id, request.timeout_ms)
    })
    .await
}

/// Extends a lease.
pub(super) async fn renew(call: &Call, body: &mut RequestBody) -> GrpcResult {
    write(call, body, |v1::KeyRenew { key, version, ttl_ms, timeout_ms }| {
        (Kind::Renew(v1::OperationRenew { key, version, ttl_ms }), None, timeout_ms)
    })
    .await
}

/// Serves a method whose request is a single write. `into_parts` splits the request into its operation, request id and
/// timeout.
async fn write<M: prost::Message + Default>(
    call: &Call,
    body: &mut RequestBody,
    into_parts: impl FnOnce(M) -> (Kind, Option<v1::RequestId>, u32),
) -> GrpcResult {
    let (caller, request) = call.receive(body).await?;
    let (operation, request_id, timeout_ms) = into_parts(request);
    let reply =
        batches::write(&call.gateway, &caller, operation, request_id, timeout_ms, call.left()).await?;
    Ok(unary(frame(&reply)))
}

/// Resolves the unknown outcome of a write.
pub(super) async fn settle(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive::<v1::Settle>(body).await?;
    let reply = settling::settle(&call.gateway, &caller, request, None, call.left()).await?;
    Ok(unary(frame(&reply)))
}

/// Executes a batch of operations on any keys.
pub(super) async fn batch(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive::<v1::KeyBatch>(body).await?;
    let only_reads = request.operations.iter().all(|it| matches!(it.operation, Some(Kind::Get(_))));
    call.gateway.chain().begin_batch(&caller);
    let reads_outcomes = request.lock.is_some() || call.headers.contains_key(crate::headers::DEADLINE_HEADER);
    let reply = batches::batch(&call.gateway, &caller, request, call.left()).await?;
    let failed = if reads_outcomes { None } else { Status::response_to_failed_batch(&reply) };
    let response = failed.unwrap_or_else(|| unary(frame(&reply)));
    Ok(if only_reads { response } else { mark_done(response) })
}

/// Reads one page of a query.
pub(super) async fn query(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, query) = call.receive::<v1::Query>(body).await?;
    // Without a filter, this is also gRPC's reverse scan, from which an export must get the jobs.
    let query = if query.output() == v1::QueryOutput::Count { without_queues(query) } else { query };
    Ok(unary(framed(&call.gateway.execute_encoded(&caller, query.into(), call.left()).await?)))
}

/// Deletes one page of a range. The response's metadata also names the deleted queues.
pub(super) async fn delete_range(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, mut request) = call.receive::<v1::DeleteRange>(body).await?;
    // Protobuf cannot tell an omitted bound from an empty variable.
    if request.prefix.is_empty() && request.start.is_empty() != request.end.is_empty() && !request.all {
        return Err(
            Failure::invalid("start and end must not be empty: to leave a side open, set `all`").into()
        );
    }
    let reporting = Reporting::of_request(&mut request.cursor);
    let reply = call.gateway.execute_within(&caller, &request, call.left()).await?;
    if !request.cursor_first {
        Status::check_finished(reporting, reply.cursor.clone())?;
    }
    let mut response = unary(frame(&reply));
    for queue in reply.queues {
        let name = HeaderValue::try_from(STANDARD_NO_PAD.encode(queue)).expect("base64 is ASCII");
        response.headers_mut().append("krita-deleted-queue-bin", name);
    }
    Ok(response)
}

/// Changes a queue.
pub(super) async fn change_queue(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, mut request) = call.receive::<v1::ChangeQueue>(body).await?;
    let reporting = Reporting::of_request(&mut request.cursor);
    let follows_cursors = request.cursor_first;
    request.cursor_first |= !matches!(request.change, Some(v1::change_queue::Change::Configure(_)));
    let reply = call.gateway.execute_within(&caller, &request, call.left()).await?;
    if !follows_cursors {
        Status::check_finished(reporting, reply.cursor.clone())?;
    }
    Ok(unary(frame(&reply)))
}

/// Aggregates a whole range.
pub(super) async fn aggregate(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive::<v1::AggregateQuery>(body).await?;
    let mut query = unbound(request.query)?;
    if !request.snapshot.is_empty() {
        query = Snapshot::from_token(&call.gateway, &request.snapshot)?.bind(query);
    }
    Ok(unary(frame(&aggregating::aggregate(&call.gateway, &caller, query, call.left()).await?)))
}

/// The state of a scan whose pages are being streamed.
struct ScanStream {
    call: Call,
    scanner: Scanner,
    checksum: RangeChecksum,
    /// The most items in a message. The scanner reads larger pages, which need fewer queries.
    items_max: usize,
    /// The start of the next page, and the end of the range.
    bounds: (Bytes, Bytes),
}

/// Streams the keys of a range from all shards, in order.
pub(super) async fn scan(call: Call, body: &mut RequestBody) -> GrpcResult {
    let (caller, request) = call.receive::<v1::KeyScan>(body).await?;
    let (scan, checksum) = remaining(&request)?;
    let items_max = if request.page_items == 0 { PAGE_ITEMS_DEFAULT } else { request.page_items as usize };
    let bounds = (scan.query.start.clone(), scan.query.end.clone());
    let scanner = Scanner::new(&call.gateway, caller, scan)?;
    let mut stream = Box::new(ScanStream { call, scanner, checksum, items_max, bounds });
    // The first page is read before the response starts, so that a rejected scan gets a trailers-only response.
    let first = stream.next().await?;
    let (sender, body) = OutgoingBody::channel();
    let runtime = stream.call.gateway.runtime().clone();
    runtime.spawn(TaskClass::Foreground, "grpc-scan", stream.send_all(first, sender));
    Ok(with_body(body))
}

impl ScanStream {
    async fn next(&mut self) -> Result<Page, Status> {
        // Dropping this future is safe: it does no file I/O, because the shards' own tasks read the pages.
        Ok(self.call.until_deadline(self.scanner.next_page()).await??)
    }

    /// Sends all pages, and then the status. Stops early if the client has disconnected, which closes the snapshot.
    async fn send_all(mut self: Box<Self>, mut page: Page, mut sender: BodySender) {
        let trailers = 'pages: loop {
            let is_last = !page.more || self.scanner.is_at_limit();
            for part in page.divide(self.items_max) {
                let message = frame(&self.reply(part));
                match self.call.until_deadline(sender.send(message)).await {
                    Ok(Ok(())) => {}
                    Ok(Err(_)) => return,
                    Err(failure) => break 'pages Status::from(failure).trailers(),
                }
            }
            if is_last {
                break Status::ok_trailers();
            }
            page = match self.next().await {
                Ok(page) => page,
                Err(status) => break status.trailers(),
            };
        };
        sender.finish(Some(trailers));
    }

    fn reply(&mut self, page: Page) -> v1::KeyScanReply {
        let check_range = page.check_range(&self.bounds.0, &self.bounds.1);
        self.bounds.0 = check_range.end.clone();
        let cursor = page.resumes_after().map(|last| self.checksum.cursor_after(last)).unwrap_or_default();
        let versions = vec![self.scanner.version().clone()];
        v1::KeyScanReply {
            items: page.items,
            cursor: cursor.into(),
            versions,
            check_range: Some(check_range),
        }
    }
}
