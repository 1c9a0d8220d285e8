//! Keeps a REST or gRPC patch from creating its key, unless it asks to.
//!
//! The gateway adds that condition last. Digests, job ids and plans come from the request without it, as in every
//! release, so that a retry finds its record through any node.

use std::mem::take;

use krita_node_request::access::Idempotency;
use krita_node_request::header::Request;
use krita_node_request::message::Message;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

/// Returns the operation for a REST patch. Its digest is stored, so this function must never change.
pub fn operation_of(patch: v1::OperationPatchExtended) -> Kind {
    match is_extended(&patch) {
        true => Kind::PatchExtended(patch),
        // With `create`, the conversion adds no condition that the client has not stated.
        false => v1::OperationPatchExtended { create: true, ..patch }.into_operation(),
    }
}

/// Whether a plain patch cannot express this one. An empty text does not count, because only a plain patch rejects it.
fn is_extended(patch: &v1::OperationPatchExtended) -> bool {
    patch.ttl_ms.is_some() || !patch.increments.is_empty() || (patch.create && !patch.patch.is_empty())
}

/// Gives a request's patches the form in which a native client sends them.
pub(crate) fn require_keys(request: &mut Request) {
    let Request { header, message } = request;
    let needs_digest = matches!(header.caller.idempotency(), Some(Idempotency::Key(..)));
    if needs_digest && patches_of(message).next().is_some() {
        header.original = Some(Box::new(message.clone()));
    }
    for kind in patches_of(message) {
        match kind {
            Kind::PatchExtended(patch) if is_extended(patch) => *kind = take(patch).into_operation(),
            _ => kind.require_patched_key(),
        }
    }
}

fn patches_of(message: &mut Message) -> impl Iterator<Item = &mut Kind> {
    let (operations, once) = match message {
        Message::Batch(batch) => (Some(&mut batch.operations), None),
        Message::Transact(transact) => {
            let v1::Transact { operations, once, .. } = &mut **transact;
            (Some(operations), once.as_mut().map(|once| &mut once.writes))
        }
        _ => (None, None),
    };
    let kinds = operations.into_iter().chain(once).flatten().filter_map(|it| it.operation.as_mut());
    kinds.filter(|kind| matches!(kind, Kind::Patch(_) | Kind::PatchExtended(_)))
}
