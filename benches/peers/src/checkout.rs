//! Runs the [shop](crate::shop) on each system in turns, and prints the comparison.

use std::time::{Duration, Instant};

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;

use crate::krita::{Krita, Setup};
use crate::measure::median;
use crate::mongodb::ReplicaSet;
use crate::mongodb::checkout::MongoShop;
use crate::postgresql::Cluster;
use crate::process::{Server, cpu_time, wait_until_idle};
use crate::shop::krita::{KritaShop, Variant};
use crate::shop::{Application, Result, Round, Shop, Traffic};
use crate::{Options, Peer, temporary_directory};

/// The prefix of the shop's keys on Krita.
pub const PREFIX: &str = "shop/";

/// One system with its loaded shop.
struct Contender<'a> {
    name: &'static str,
    servers: &'a [Server],
    application: Box<dyn AnyApplication + 'a>,
}

/// An [`Application`] without the type of its shop.
trait AnyApplication {
    fn run(&mut self, traffic: Traffic, time: Duration) -> LocalBoxFuture<'_, Result<Round>>;
    fn verify(&mut self) -> LocalBoxFuture<'_, Result<()>>;
}

/// Prints the table for one number of existing orders.
pub async fn compare(options: &Options, orders: u64) -> Result<()> {
    let directory = temporary_directory(options)?;
    let (folder, port) = (directory.path(), options.base_port);
    let krita = Krita::start(&options.kritad, folder, port, Setup { has_tls: true, shards: None }).await?;
    let shop = KritaShop::open(krita.options.clone(), PREFIX.into(), Variant::default()).await?;
    // All systems use the certificates that Krita has generated.
    let certificates = folder.join("certs");
    let (set, mongodb, cluster);
    let mut contenders = vec![Contender::load("Krita", &krita.servers, &shop, orders, options).await?];
    if options.includes(Peer::Mongodb) {
        set = ReplicaSet::start(&options.mongod, folder, port + 3, Some(&certificates)).await?;
        mongodb = MongoShop::open(&set).await?;
        contenders.push(Contender::load("MongoDB", &set.servers, &mongodb, orders, options).await?);
    }
    if options.includes(Peer::Postgresql) {
        cluster =
            Cluster::start(options.postgresql.as_deref(), folder, port + 6, Some(&certificates)).await?;
        contenders.push(Contender::load("PostgreSQL", &cluster.servers, &cluster, orders, options).await?);
    }

    let mut rows = String::new();
    for (merchants, traffic) in [("Uniform", Traffic::UNIFORM), ("Hot", Traffic::HOT)] {
        let mut results = vec![Vec::new(); contenders.len()];
        for round in 0..=options.rounds {
            for (contender, results) in contenders.iter_mut().zip(&mut results) {
                eprint!("{merchants}, round {round}, {}: ", contender.name);
                results.push(contender.measure(traffic, options.time()).await?);
            }
        }
        // Round 0 is the warm-up.
        let medians =
            |rounds: &[[f64; 3]]| [0, 1, 2].map(|at| median(rounds[1..].iter().map(|it| it[at]).collect()));
        let [krita_rate, ..] = medians(&results[0]);
        for (Contender { name, .. }, rounds) in contenders.iter().zip(&results) {
            let [rate, p99_ms, cpu_us] = medians(rounds);
            let ratio = krita_rate / rate;
            rows +=
                &format!("| {merchants} | {name} | {rate:.0} | {ratio:.2} | {p99_ms:.1} | {cpu_us:.0} |\n");
        }
    }
    for contender in &mut contenders {
        eprintln!("{}: verifying", contender.name);
        contender.application.verify().await?;
    }
    println!("\n{orders} existing orders, {} clients\n", options.clients);
    println!("| Merchants | System | Checkouts/s | Krita's ratio | p99, ms | Server CPU per checkout, µs |");
    print!("|---|---|--:|--:|--:|--:|\n{rows}");
    Ok(())
}

impl<'a> Contender<'a> {
    async fn load(
        name: &'static str,
        servers: &'a [Server],
        shop: &'a impl Shop,
        orders: u64,
        options: &Options,
    ) -> Result<Self> {
        let began = Instant::now();
        let mut application = Box::new(Application::load(shop, orders, options.clients.into()).await?);
        eprintln!("{name}: loaded and indexed in {:.1?}", began.elapsed());
        // This reads every order, so it also warms the caches.
        application.verify().await?;
        wait_until_idle(servers).await?;
        Ok(Self { name, servers, application })
    }

    /// Runs a round. Returns the checkouts per second, their p99 in ms, and the servers' CPU time for each in µs.
    async fn measure(&mut self, traffic: Traffic, time: Duration) -> Result<[f64; 3]> {
        let before = cpu_time(self.servers)?;
        let round = self.application.run(traffic, time).await?;
        eprintln!("{:.0} per second", round.per_second());
        // Work that is left, such as that of a lagging replica, must count here, and not slow the next system.
        let cpu_us = wait_until_idle(self.servers).await?.saturating_sub(before).as_secs_f64() * 1e6;
        Ok([round.per_second(), round.p99_ms(), cpu_us / round.latencies.len() as f64])
    }
}

impl<S: Shop> AnyApplication for Application<'_, S> {
    fn run(&mut self, traffic: Traffic, time: Duration) -> LocalBoxFuture<'_, Result<Round>> {
        Application::run(self, traffic, time).boxed_local()
    }

    fn verify(&mut self) -> LocalBoxFuture<'_, Result<()>> {
        Application::verify(self).boxed_local()
    }
}
