//! The standard gRPC health service, for load balancers. It needs no token and reports only whether the node is ready,
//! by the same check as `/readyz`.

use std::time::Duration;

use krita_net::http::{BodySender, OutgoingBody};
use krita_node_failure::Failure;
use krita_node_request::readiness::Readiness;
use krita_proto::grpc_health::health_check_response::ServingStatus;
use krita_proto::grpc_health::{HealthCheckRequest, HealthCheckResponse};
use krita_runtime::{TaskClass, timeout};

use super::framing::{decode_request, frame, unary};
use super::status::Status;
use super::{Call, GrpcResult, KRITA_SERVICE, RequestBody, with_body};

/// How often a watch checks whether the node is shutting down.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// A health watch checks readiness once per this many `WATCH_INTERVAL`s.
const INTERVALS_PER_READINESS_CHECK: u32 = 4;

/// The maximum size of a request, which holds only a service name.
const REQUEST_BYTES_MAX: usize = 4 * 1024;

/// The services whose health can be checked. The empty name means the whole server.
const SERVICES: [&str; 2] = ["", KRITA_SERVICE];

/// `Check`: returns the current status.
pub(super) async fn check(call: &Call, body: &mut RequestBody) -> GrpcResult {
    let request = decode_request::<HealthCheckRequest>(call, body, REQUEST_BYTES_MAX).await?;
    if !SERVICES.contains(&request.service.as_str()) {
        return Err(Status::not_found(format!("unknown service: use \"\" or {KRITA_SERVICE}")));
    }
    let status = state(call).await as i32;
    Ok(unary(frame(&HealthCheckResponse { status })))
}

/// `Watch`: sends the current status and each change, until the client cancels or the node shuts down.
pub(super) async fn watch(call: Call, body: &mut RequestBody) -> GrpcResult {
    let request = decode_request::<HealthCheckRequest>(&call, body, REQUEST_BYTES_MAX).await?;
    let is_known = SERVICES.contains(&request.service.as_str());
    let (sender, body) = OutgoingBody::channel();
    let runtime = call.gateway.runtime().clone();
    runtime.spawn(TaskClass::Foreground, "grpc-watch", send_changes(call, is_known, sender));
    Ok(with_body(body))
}

async fn send_changes(call: Call, is_known: bool, mut sender: BodySender) {
    let gateway = &call.gateway;
    let mut last_sent = None;
    for round in 0u32.. {
        let is_stopping = gateway.is_stopping();
        let state = match last_sent {
            Some(last_sent) if !is_stopping && round % INTERVALS_PER_READINESS_CHECK != 0 => last_sent,
            _ if is_known => state(&call).await,
            _ => ServingStatus::ServiceUnknown,
        };
        if last_sent.replace(state) != Some(state)
            && sender.send(frame(&HealthCheckResponse { status: state as i32 })).await.is_err()
        {
            return;
        }
        if is_stopping {
            return sender
                .finish(Some(Status::from(Failure::not_ready("the node is shutting down")).trailers()));
        }
        if call.left().is_some_and(|left| left.is_zero()) {
            return sender.finish(Some(Status::from(Failure::deadline()).trailers()));
        }
        let wait = call.left().map_or(WATCH_INTERVAL, |left| left.min(WATCH_INTERVAL));
        if timeout(gateway.runtime(), wait, sender.reader_gone()).await.is_ok() {
            return;
        }
    }
}

async fn state(call: &Call) -> ServingStatus {
    match call.gateway.management().readiness().await == Readiness::Ready {
        true => ServingStatus::Serving,
        false => ServingStatus::NotServing,
    }
}
