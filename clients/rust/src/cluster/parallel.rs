//! Runs the requests of one call concurrently, each in a task of its own.

use std::future::Future;
use std::sync::Arc;

use super::Cluster;
use super::outage::inherit_holder;

/// Runs `run` on each item, at most `limit` concurrently. Returns the results in the order of `work`.
pub(crate) async fn in_parallel<W, R, F>(
    work: Vec<W>,
    limit: usize,
    run: impl Fn(Arc<Cluster>, W) -> F,
    cluster: &Arc<Cluster>,
) -> Vec<R>
where
    R: Send + 'static,
    F: Future<Output = R> + Send + 'static,
{
    let mut results: Vec<Option<R>> = work.iter().map(|_| None).collect();
    let mut tasks = tokio::task::JoinSet::new();
    let mut work = work.into_iter().enumerate();
    loop {
        while tasks.len() < limit
            && let Some((position, item)) = work.next()
        {
            let future = cluster.options.trace_source.inherit(inherit_holder(run(cluster.clone(), item)));
            tasks.spawn(async move { (position, future.await) });
        }
        match tasks.join_next().await {
            None => break,
            Some(Ok((position, result))) => results[position] = Some(result),
            Some(Err(failure)) => std::panic::resume_unwind(failure.into_panic()),
        }
    }
    results.into_iter().flatten().collect()
}
