//! Rejects the excess of small HTTP/2 requests on arrival. Each core has one [`Shedder`].
//!
//! The usual way to the governor's queue and back costs a third of a replicated put, so at three times its capacity a
//! node would do nothing else. Under overload, a get, put or delete is therefore described to the governor before it
//! has a task, and a rejection is a copy of a stored response. Any doubt, such as a denial, leaves a request to the
//! usual way.

#[cfg(test)]
mod tests;

use std::cell::OnceCell;
use std::rc::Rc;

use bytes::Bytes;
use krita_net::http::{Backlog, OutgoingBody, Request, Response, Screening, header};
use krita_node_api::access::{Caller, Origin};
use krita_node_base::failure::Failure;
use krita_node_base::governor::{Age, Governor, Resource, Work};
use krita_proto::frame::FrameKind;

use crate::gateway::Gateway;
use crate::rest::cors::Page;
use crate::{grpc, rest};

/// Asks the governor about requests that have just arrived.
pub(super) struct Shedder {
    gateway: Rc<Gateway>,
    rejections: [OnceCell<Rejection>; Resource::ALL.len()],
}

/// The error for one limiting resource, and its encodings.
struct Rejection {
    failure: Failure,
    grpc: Response<Bytes>,
    rest: Response<Bytes>,
}

impl Shedder {
    pub(super) fn new(gateway: Rc<Gateway>) -> Self {
        Self { gateway, rejections: Default::default() }
    }

    /// Implements [`krita_net::http::HttpService::screen`]. `None`: the request takes the usual way.
    pub(super) fn screen<B>(
        &self,
        request: &Request<B>,
        body: Bytes,
        origin: Origin,
        backlog: Backlog,
    ) -> Option<Screening> {
        let gateway = &*self.gateway;
        let governor = gateway.governor();
        let caller = gateway.authenticate_untraced(request.headers())?;
        if origin.is_surplus || !(backlog.is_displacing || governor.is_shedding_for(caller.tenant())) {
            return None;
        }
        let is_grpc = grpc::is_grpc(request.headers().get(header::CONTENT_TYPE));
        let page = gateway.cors().page(request.uri(), request.headers());
        let (kind, message) = match page {
            Page::Foreign(_) => return None,
            Page::Own | Page::Allowed(_) if is_grpc => grpc::key_message(request.uri().path(), body)?,
            Page::Own | Page::Allowed(_) => {
                gateway.check_host(request.uri(), request.headers(), origin).ok()?;
                rest::key_message(request, body)?
            }
        };
        let age = if backlog.is_read_late { Age::Late } else { Age::Fresh };
        let Some(resource) = governor.screen(&self.describe(&caller, kind, &message)?, age) else {
            return Some(Screening::Passed);
        };
        let rejection = self.rejections[resource as usize].get_or_init(|| Rejection::new(resource));
        gateway.record_rejection(&caller.at(origin), kind, &message, &rejection.failure);
        let stored = if is_grpc { &rejection.grpc } else { &rejection.rest };
        let mut response = stored.clone().map(OutgoingBody::full);
        if !is_grpc {
            gateway.cors().add_headers(page, response.headers_mut());
        }
        Some(Screening::Rejected(Box::new(response)))
    }

    /// `None`: the request is invalid or denied.
    fn describe(&self, caller: &Caller, kind: FrameKind, message: &Bytes) -> Option<Work> {
        let backend = self.gateway.backend();
        let mut request = backend.decode(kind, message, false, self.gateway.default_timeout())?.ok()?;
        self.gateway.authorizer().authorize(caller, &mut request).ok()?;
        request.set_tenant(caller.tenant());
        backend.work_of(&request)
    }
}

impl Rejection {
    fn new(resource: Resource) -> Self {
        let failure = Governor::failure(resource);
        let bytes = |body: OutgoingBody| body.to_bytes().expect("an error is not streamed");
        Self {
            grpc: grpc::refused(failure.clone()).map(bytes),
            rest: rest::refused(failure.clone()).map(bytes),
            failure,
        }
    }
}
