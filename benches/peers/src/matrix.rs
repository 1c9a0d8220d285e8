//! Looks for performance cliffs between Krita's features. It runs the [shop](crate::shop) with a hot merchant, with
//! each feature and each pair of features, on a new cluster every time.

use std::num::NonZeroU32;
use std::process::Command;
use std::time::Duration;

use anyhow::ensure;
use clap::ValueEnum;
use kritaclient::{Client, WatchOptions};
use rustix::process::Signal;

use crate::checkout::PREFIX;
use crate::krita::{Krita, Setup};
use crate::measure::median;
use crate::process::{Server, run, when_ready};
use crate::shop::krita::{KritaShop, Variant};
use crate::shop::{Application, Result, Role, Round, Traffic};
use crate::{Options, temporary_directory};

const WARM_UP: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub enum Feature {
    /// Set a storage quota that is not reached.
    Quota,
    /// Give both tokens a request rate that is not reached.
    Rate,
    /// Watch the orders and the balances.
    Watch,
    /// Run a continuous backup.
    Archiver,
    /// Use 96 shards.
    Shards,
    /// Enforce the unique index across hash tags.
    GlobalUnique,
    /// Give each new order a TTL.
    Ttl,
    /// Query the user's last order inside the transaction.
    Query,
    /// Reuse a reference in 10% of the checkouts, which must be rejected.
    Duplicates,
}

/// Prints the table for these features, or for all if there are none.
pub async fn compare(options: &Options, orders: u64, features: &[Feature]) -> Result<()> {
    let features = if features.is_empty() { Feature::value_variants() } else { features };
    let rate = async |features: &[Feature]| {
        eprint!("{features:?}: ");
        let round = measure(options, orders, features).await?;
        eprintln!("{:.0} per second, p99 {:.1} ms", round.per_second(), round.p99_ms());
        Result::Ok(round.per_second())
    };
    // The plain checkout runs before, between and after the others, which shows the noise.
    let (mut plain, mut rows) = (vec![rate(&[]).await?], Vec::new());
    for &feature in features {
        rows.push(vec![rate(&[feature]).await?]);
    }
    plain.push(rate(&[]).await?);
    let columns = if options.no_pairs { &[] } else { &features[..features.len() - 1] };
    for (column, &first) in columns.iter().enumerate() {
        for (row, &second) in rows.iter_mut().zip(features).skip(column + 1) {
            row.push(rate(&[first, second]).await?);
        }
    }
    plain.push(rate(&[]).await?);

    println!("\nRatios to the plain checkout: the median of {plain:.0?} per second\n");
    let headings: String = columns.iter().map(|feature| format!(" {feature:?} |")).collect();
    println!("| | Alone |{headings}\n|---|--:|{}", "--:|".repeat(columns.len()));
    let plain = median(plain);
    for (feature, row) in features.iter().zip(rows) {
        let cells: String = row.iter().map(|rate| format!(" {:.2} |", rate / plain)).collect();
        println!("| {feature:?} |{cells}");
    }
    Ok(())
}

async fn measure(options: &Options, orders: u64, features: &[Feature]) -> Result<Round> {
    let (directory, has) = (temporary_directory(options)?, |feature| features.contains(&feature));
    let setup = Setup { has_tls: true, shards: has(Feature::Shards).then_some(96) };
    let krita = Krita::start(&options.kritad, directory.path(), options.base_port, setup).await?;
    let kritactl = || {
        let mut command = Command::new(options.kritad.with_file_name("kritactl"));
        command.arg("--profile").arg(directory.path()).args(["--host", &krita.options.nodes[0]]);
        command
    };
    let variant = Variant {
        is_globally_unique: has(Feature::GlobalUnique),
        has_ttl: has(Feature::Ttl),
        has_query: has(Feature::Query),
    };
    let shop = KritaShop::open(krita.options.clone(), PREFIX.into(), variant).await?;
    if has(Feature::Quota) {
        run(kritactl().args(["quota", "set", PREFIX, "100GiB"]))?;
    }
    if has(Feature::Rate) {
        for role in [Role::Storefront, Role::Worker] {
            krita
                .client
                .set_token_rate(&format!("{PREFIX}{}", role.name()), NonZeroU32::new(100_000_000))
                .await?;
        }
    }
    let archive = directory.path().join("archive");
    let archiver = has(Feature::Archiver).then(|| {
        let log = archive.with_extension("log");
        Server::spawn(kritactl().args(["backup", "continuous"]).arg(&archive), &log, Signal::KILL)
    });
    let archiver = archiver.transpose()?;
    let mut application = Application::load(&shop, orders, options.clients.into()).await?;
    if archiver.is_some() {
        let has_window = async || {
            let archive = krita.client.node_status(&krita.options.nodes[0]).await?.archive;
            ensure!(archive.is_some_and(|it| it.recovery_point_ms > 0), "there is no recovery point");
            Ok(())
        };
        when_ready("the archiver", has_window).await?;
    }

    let traffic =
        Traffic { duplicate_percent: if has(Feature::Duplicates) { 10 } else { 0 }, ..Traffic::HOT };
    let rounds = async {
        application.run(traffic, WARM_UP).await?;
        application.run(traffic, options.time()).await
    };
    let round = tokio::select! {
        round = rounds => round?,
        Err(error) = watch(&krita.client, "order/"), if has(Feature::Watch) => return Err(error),
        Err(error) = watch(&krita.client, "balance/"), if has(Feature::Watch) => return Err(error),
    };
    application.verify().await?;
    Ok(round)
}

/// Receives changes until the watch fails.
async fn watch(client: &Client, keys: &str) -> Result<()> {
    let mut watch = client.watch(WatchOptions::prefix(format!("{PREFIX}{keys}"))).await?;
    loop {
        watch.next_page().await?;
    }
}
