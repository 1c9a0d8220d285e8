//! The workload's batches with keys of several slices, which the client library sends in one request per shard. They
//! run once shards have split or merged.

use bytes::Bytes;
use krita_proto::ring::Ring;
use krita_proto::v1::operation::Operation as Wire;
use kritaclient::protocol::batch::{Bundle, Plannable, plan_atomic_in, plan_chunks_in};

use super::{Part, Worker, WriteCondition};

impl Plannable for Part {
    fn key(&self) -> &Bytes {
        &self.key
    }

    fn to_wire(&self) -> kritaclient::Result<Wire> {
        Ok(Part::to_wire(self).operation.expect("a part has an operation"))
    }
}

/// Which of the client's calls a batch imitates.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Method {
    PutMany,
    GetMany,
    Batch,
}

impl Worker {
    /// Sends a batch on the keys of a few neighboring slices, which often belong to one shard.
    pub(super) async fn batch_of_several_slices(&mut self) {
        let scene = self.scene.clone();
        let method =
            [Method::PutMany, Method::GetMany, Method::Batch, Method::Batch][self.lane.random.index(4)];
        let (first, count) = (self.lane.random.index(scene.keys.plain.len()), 3 + self.lane.random.index(3));
        let mut parts = Vec::new();
        for key in scene.keys.plain.iter().skip(first).take(count) {
            parts.push(self.draw_part(method, key).await);
        }
        let plan = |ring: &Ring| match method {
            Method::PutMany | Method::GetMany => plan_chunks_in(&parts, ring),
            Method::Batch => plan_atomic_in(&parts, ring),
        };
        let Ok(bundles) = self.lane.plan_bundles(plan).await else { return };
        let mut parts: Vec<Option<Part>> = parts.into_iter().map(Some).collect();
        for bundle in &bundles {
            self.send_bundle(bundle, &mut parts).await;
        }
    }

    async fn draw_part(&mut self, method: Method, key: &Bytes) -> Part {
        let condition = match (method, self.lane.random.below(6)) {
            (Method::GetMany, _) | (Method::Batch, 0) => return Part::get(key.clone()),
            (Method::Batch, 1) => return Part::delete(key.clone(), WriteCondition::None),
            // This condition usually fails, which must not affect the other slices.
            (Method::Batch, 2) => WriteCondition::Version(0),
            (Method::Batch, 3) => match self.get(key).await {
                Ok(Some((value, _))) => WriteCondition::Value(value),
                Ok(None) | Err(_) => WriteCondition::Version(0),
            },
            (Method::PutMany | Method::Batch, _) => WriteCondition::None,
        };
        Part::put(key.clone(), self.new_value(key), condition)
    }

    /// Takes the bundle's operations out of `parts`, sends them, and records them in the history.
    async fn send_bundle(&mut self, bundle: &Bundle, parts: &mut [Option<Part>]) {
        let scene = self.scene.clone();
        let mut groups = Vec::new();
        for group in bundle.groups() {
            let take = |position: &usize| parts[*position].take().expect("an operation is in one group");
            let parts: Vec<Part> = group.positions.iter().map(take).collect();
            let invoke = |part: &Part| scene.invoke(self.number, &part.key, part.action());
            let operations: Vec<_> = parts.iter().map(invoke).collect();
            groups.push((parts, operations));
        }
        let mut slices =
            groups.iter().flat_map(|(parts, _)| parts).map(|part| scene.keys.shard_of(&part.key));
        let spans_slices = slices.any(|slice| slice != bundle.slice());
        let results = self.lane.run_bundle(bundle).await;
        if spans_slices && results.iter().any(Result::is_ok) {
            scene.counts.bundles.update(|count| count + 1);
        }
        for ((parts, operations), result) in groups.into_iter().zip(results) {
            match result {
                Ok(results) => {
                    scene.succeeded();
                    assert_eq!(results.len(), parts.len(), "each operation has a result");
                    for ((part, operation), result) in parts.iter().zip(operations).zip(&results) {
                        scene.complete(operation, part.outcome(&scene, result));
                    }
                }
                Err(error) => self.batch_failed(&parts, operations, &error),
            }
        }
    }
}
