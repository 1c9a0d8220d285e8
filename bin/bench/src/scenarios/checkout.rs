//! The `checkout` scenario: runs the [shop](crate::shop) with uniform merchants, and then with a hot one.

use std::time::Duration;

use super::{Results, fresh_prefix};
use crate::shop::krita::{KritaShop, Variant};
use crate::shop::{Application, Result, Traffic};

const CLIENTS: usize = 64;

#[derive(clap::Args, Debug)]
#[group(id = "checkout")]
pub(super) struct Options {
    /// Load this many orders first.
    #[arg(long, default_value_t = 20_000, value_parser = clap::value_parser!(u64).range(1_000..=99_999_999))]
    orders: u64,
    /// Measure uniform merchants and a hot merchant for this many seconds each.
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=3_600))]
    seconds: u64,
}

pub(super) async fn run(connection: kritaclient::Options, options: &Options) -> Result<Results> {
    let shop = KritaShop::open(connection, fresh_prefix("shop")?, Variant::default()).await?;
    let mut application = Application::load(&shop, options.orders, CLIENTS).await?;
    let time = Duration::from_secs(options.seconds);
    let uniform = application.run(Traffic::UNIFORM, time).await?;
    let hot = application.run(Traffic::HOT, time).await?;
    application.verify().await?;
    shop.remove().await?;
    Ok(vec![
        ("uniform_per_second", uniform.per_second()),
        ("uniform_p99_ms", uniform.p99_ms()),
        ("hot_per_second", hot.per_second()),
        ("hot_p99_ms", hot.p99_ms()),
    ])
}
