//! The mesh in production: one bounded queue per core, to which every core may send messages.

use std::sync::Arc;

use async_trait::async_trait;

use crate::{CoreId, MeshEndpoint, MeshFull};

/// One core's endpoint, which can send to every core's queue and receives from its own.
///
/// Each message takes one lock, and wakes the other core if it is parked, so send in batches.
pub(crate) struct GlommioMesh<M> {
    senders: Arc<[flume::Sender<M>]>,
    receiver: flume::Receiver<M>,
}

impl<M: Send + 'static> GlommioMesh<M> {
    /// The endpoints of a mesh of `cores` cores, whose queues hold `queue_length` messages each.
    pub(crate) fn endpoints(cores: u16, queue_length: usize) -> Vec<Self> {
        let (senders, receivers): (Vec<_>, Vec<_>) = (0..cores).map(|_| flume::bounded(queue_length)).unzip();
        let senders: Arc<[_]> = senders.into();
        receivers.into_iter().map(|receiver| Self { senders: Arc::clone(&senders), receiver }).collect()
    }
}

#[async_trait(?Send)]
impl<M: Send + 'static> MeshEndpoint<M> for GlommioMesh<M> {
    fn cores(&self) -> u16 {
        u16::try_from(self.senders.len()).expect("a mesh is made from a u16")
    }

    fn send(&self, to: CoreId, message: M) -> Result<(), MeshFull<M>> {
        self.senders[usize::from(to.0)].try_send(message).map_err(|error| MeshFull(error.into_inner()))
    }

    async fn receive(&self) -> M {
        self.receiver.recv_async().await.expect("an endpoint holds a sender of every queue")
    }

    fn try_receive(&self) -> Option<M> {
        self.receiver.try_recv().ok()
    }
}
