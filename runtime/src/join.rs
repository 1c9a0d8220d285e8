//! Awaits many futures at once, with little code for each caller.

use std::pin::Pin;

use futures_util::future::maybe_done;

/// Awaits all futures concurrently, and returns their outputs in order.
///
/// The function of the same name in `futures_util` compiles two schedulers, a heap and two copies of the future for
/// each type of future. This one erases the type, so that all callers share one instance of that function.
pub fn join_all<F: Future, I: IntoIterator<Item = F>>(
    futures: I,
) -> impl Future<Output = Vec<F::Output>> + use<F, I> {
    let mut futures: Vec<_> = futures.into_iter().map(|future| Box::pin(maybe_done(future))).collect();
    async move {
        let erased: Vec<Pin<&mut dyn Future<Output = ()>>> =
            futures.iter_mut().map(|future| future.as_mut() as _).collect();
        futures_util::future::join_all(erased).await;
        futures.iter_mut().map(|future| future.as_mut().take_output().expect("it has completed")).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures_channel::oneshot;
    use futures_util::FutureExt as _;

    use super::*;

    #[test]
    fn outputs_keep_their_order_whichever_future_completes_first() {
        // The inner function changes its scheduler above 30 futures.
        for count in [0, 3, 100] {
            let (senders, receivers): (Vec<_>, Vec<_>) = (0..count).map(|_| oneshot::channel()).unzip();
            let mut joined = Box::pin(join_all(receivers));
            for (number, sender) in senders.into_iter().enumerate().rev() {
                assert_eq!(joined.as_mut().now_or_never(), None);
                sender.send(number).unwrap();
            }
            assert_eq!(joined.now_or_never(), Some((0..count).map(Ok).collect()));
        }
    }
}
