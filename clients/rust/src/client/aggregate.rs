//! Aggregations on tokio: the nodes return a partial result for each page, and the client adds them up.

use std::time::Duration;

use krita_json::{Aggregation, Groups};
use krita_proto::v1;

use super::Client;
use super::query::fetch;
use crate::aggregate::{Aggregates, merge_page, validate};
use crate::cluster::Cluster;
use crate::error::Result;
use crate::protocol::query::Pager;
use crate::query::Query;
use crate::snapshot::Snapshot;

impl Client {
    /// Computes counts, sums, minimums, maximums and averages of a query's matches on the servers. By default, it
    /// reads one point in time, and starts again if it loses its snapshot. The timeout applies to each request, so a
    /// large range can take longer.
    ///
    /// ```no_run
    /// # use kritaclient::{Aggregation, Query, parse_path};
    /// # async fn report(client: &kritaclient::Client) -> kritaclient::Result<()> {
    /// let revenue = Aggregation::default().sum(parse_path("total")?).group_by(parse_path("status")?);
    /// for group in client.aggregate(Query::prefix("order/"), &revenue).await?.groups {
    ///     println!("{}: {} orders, {}", group.key[0], group.count, group.values[0].json);
    /// }
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::InvalidRequest`](crate::Error::InvalidRequest) if a function cannot use a value, such as a string in a
    /// sum, if the groups or a number exceed a limit, or if the query has a limit, an order or a projection.
    pub async fn aggregate(&self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates> {
        let query: Query = query.into();
        validate(&query, aggregation)?;
        let timeout = query.timeout.or(self.timeout());
        let read = |query| read_all(self.cluster(), timeout, Pager::counting(query), aggregation);
        self.restarting(&query, read).await
    }
}

impl Snapshot {
    /// Like [`Client::aggregate`], within the snapshot's range.
    pub async fn aggregate(&self, query: impl Into<Query>, aggregation: &Aggregation) -> Result<Aggregates> {
        let mut query: Query = query.into();
        validate(&query, aggregation)?;
        (query.start, query.end) = self.clamp(query.start, query.end);
        let timeout = query.timeout.or(self.timeout());
        read_all(self.cluster(), timeout, Pager::counting(query).on_snapshot(self.to_wire()), aggregation)
            .await
    }
}

async fn read_all(
    cluster: &Cluster,
    timeout: Option<Duration>,
    mut pager: Pager,
    aggregation: &Aggregation,
) -> Result<Aggregates> {
    let mut groups = Groups::new(aggregation);
    while let Some(request) = pager.request()? {
        let request = v1::Query { aggregation: Some(aggregation.to_wire()), ..request };
        let page = fetch(cluster, request, timeout).await?;
        merge_page(&mut groups, &page)?;
        pager.received(page)?;
    }
    Ok(Aggregates::new(groups, pager.explanation().clone()))
}
