//! Implements a short scan as a level 1 client sends it. Such a client routes by slice, so it requests a page from
//! every slice.

use bytes::Bytes;
use futures_util::future::join_all;
use krita_proto::keys::prefix_end;
use krita_proto::v1;
use kritaclient::protocol::message::{Request as Wire, Response};

use super::{Native, problem};
use crate::target::{Caller, Problem};

impl Native {
    /// Returns the first `limit` keys with a prefix.
    pub(crate) async fn scan_by_slice(&self, prefix: &Bytes, limit: u32) -> Result<Vec<Bytes>, Problem> {
        let page = |slice| {
            let scan = v1::Scan {
                shard: slice,
                start: prefix.clone(),
                end: prefix_end(prefix),
                items_max: limit,
                ..v1::Scan::default()
            };
            self.read(Caller::patient(0), slice, Wire::Scan(scan))
        };
        let mut keys = Vec::new();
        for page in join_all((1..=self.ring().slice_count()).map(page)).await {
            let Response::Scan(page) = page?.map_err(|error| problem(&error))? else {
                return Err(Problem::unexpected_response());
            };
            keys.extend(page.items.into_iter().map(|item| item.key));
        }
        keys.sort_unstable();
        keys.truncate(limit as usize);
        Ok(keys)
    }
}
