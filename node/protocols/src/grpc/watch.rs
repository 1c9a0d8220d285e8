//! The method `Watch` of `krita.v1.Krita`: a stream of the native protocol's replies.

use krita_net::http::{BodySender, OutgoingBody};
use krita_node_service::watching::{End, WatchStream};
use krita_proto::v1;
use krita_runtime::TaskClass;

use super::framing::{decode_request, framed};
use super::status::Status;
use super::{Call, GrpcResult, RequestBody, with_body};

/// The maximum size of a request. It is enough for the longest bounds, cursor and filter.
const REQUEST_BYTES_MAX: usize = 160 << 10;

pub(super) async fn watch(call: Call, body: &mut RequestBody) -> GrpcResult {
    let caller = call.admit().await?;
    let request = decode_request::<v1::Watch>(&call, body, REQUEST_BYTES_MAX).await?;
    // Only the native protocol delivers idempotency records.
    let request = v1::Watch { idempotency_records: false, ..request };
    let open = WatchStream::open(call.gateway.clone(), caller, request, |reply, _| framed(&reply));
    let stream = call.until_deadline(open).await??;
    let (sender, body) = OutgoingBody::channel();
    call.gateway.runtime().clone().spawn(
        TaskClass::Foreground,
        "grpc-watch-keys",
        forward(call, stream, sender),
    );
    Ok(with_body(body))
}

async fn forward(call: Call, stream: WatchStream, mut sender: BodySender) {
    match call.until_deadline(stream.forward(&mut sender)).await {
        Ok(End::ClientGone) => {}
        Ok(End::CaughtUp(_)) => sender.finish(Some(Status::ok_trailers())),
        Ok(End::Failed(failure)) | Err(failure) => sender.finish(Some(Status::from(failure).trailers())),
    }
}
