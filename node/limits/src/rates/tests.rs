//! Tests of the limiters of several nodes together with their ledger, in steps of a millisecond.

use super::*;

const RATE: u32 = 1_000;
const SMALL: Cost = Cost { units: 1, class: Class::Ordinary };

struct Cluster {
    nodes: Vec<Rates>,
    ledger: Option<Ledger>,
    now_ms: u64,
}

impl Cluster {
    fn new(nodes: usize) -> Self {
        Self {
            nodes: (0..nodes).map(|_| Rates::default()).collect(),
            ledger: Some(Ledger::default()),
            now_ms: 0,
        }
    }

    fn now(&self) -> Instant {
        Instant::default() + Duration::from_millis(self.now_ms)
    }

    fn limiter(&self, node: usize) -> Arc<Limiter> {
        self.nodes[node].limiter("app", RATE, self.nodes.len(), self.now())
    }

    fn begin(&self, node: usize, cost: Cost) -> Result<Charge, Box<Rejection>> {
        let limiter = self.limiter(node);
        limiter.admit(cost, self.now()).map(|()| limiter.charge(cost))
    }

    /// Advances the time. The nodes report at different times.
    fn step(&mut self) {
        self.now_ms += 1;
        let (now, count) = (self.now(), self.nodes.len());
        for (number, node) in (0..).zip(&self.nodes) {
            if !(self.now_ms + u64::from(number) * 37).is_multiple_of(REPORT_INTERVAL.as_millis() as u64) {
                continue;
            }
            let report =
                v1::RateReport { node_number: number, tokens: node.take_reports(|_| Some(RATE), count, now) };
            match &mut self.ledger {
                Some(ledger) => node.on_grants(&ledger.record(&report, |_| Some(RATE), now), now),
                None => node.on_failed_report(),
            }
        }
    }

    /// Sends `per_ms[node]` requests each millisecond, and returns the units that each node admitted.
    fn offer(&mut self, per_ms: &[u32], cost: Cost, duration_ms: u64) -> Vec<u64> {
        let mut admitted = vec![0; per_ms.len()];
        for _ in 0..duration_ms {
            for (node, requests) in per_ms.iter().enumerate() {
                let count = (0..*requests).filter(|_| self.begin(node, cost).is_ok()).count();
                admitted[node] += count as u64 * cost.units;
            }
            self.step();
        }
        admitted
    }
}

#[test]
fn flood_gets_the_rate_however_it_is_spread_over_the_nodes() {
    let large = Cost { units: 256, ..SMALL };
    for cost in [SMALL, large] {
        for load in [&[5, 0, 0][..], &[5, 5, 5], &[9, 1, 0], &[1; 10]] {
            let mut cluster = Cluster::new(load.len());
            cluster.offer(load, cost, 4_000);
            let admitted = cluster.offer(load, cost, 20_000);
            let total: u64 = admitted.iter().sum();
            // Each node can overspend by one request.
            let tolerance = 200 + load.len() as u64 * cost.units;
            assert!(total.abs_diff(20_000) <= tolerance, "{cost:?} {load:?} {admitted:?}");
            let is_starved = |(offered, admitted): (&u32, &u64)| *offered > 0 && *admitted == 0;
            assert!(!load.iter().zip(&admitted).any(is_starved), "{cost:?} {load:?} {admitted:?}");
        }
    }
}

#[test]
fn steady_flood_is_admitted_evenly_and_reported_as_usage() {
    let mut cluster = Cluster::new(3);
    cluster.offer(&[2; 3], SMALL, 8_000);
    for _ in 0..20 {
        let admitted: u64 = cluster.offer(&[2; 3], SMALL, 100).iter().sum();
        assert!((50..=200).contains(&admitted), "{admitted}");
    }
    let usage = cluster.ledger.as_ref().unwrap().usage("app", RATE, cluster.now());
    assert!(usage.used_per_second.abs_diff(1_000) < 50, "{usage:?}");
    assert!(usage.rejected_per_second.abs_diff(5_000) < 250, "{usage:?}");
    cluster.offer(&[0; 3], SMALL, 7_000);
    assert_eq!(cluster.ledger.as_ref().unwrap().usage("app", RATE, cluster.now()).used_per_second, 0);
    assert_eq!(cluster.nodes[0].take_reports(|_| Some(RATE), 3, cluster.now()), []);
}

#[test]
fn token_within_its_rate_is_never_rejected_while_its_load_moves() {
    let mut cluster = Cluster::new(5);
    for millisecond in 0..20_000 {
        assert!(
            millisecond % 10 == 0 || cluster.begin(millisecond / 1_500 % 5, SMALL).is_ok(),
            "{millisecond}"
        );
        cluster.step();
    }
}

#[test]
fn nodes_keep_their_shares_without_a_ledger() {
    let mut cluster = Cluster::new(3);
    cluster.offer(&[2; 3], SMALL, 4_000);
    cluster.ledger = None;
    let admitted: u64 = cluster.offer(&[2; 3], SMALL, 10_000).iter().sum();
    assert!((9_500..=11_000).contains(&admitted), "{admitted}");
}

#[test]
fn request_is_admitted_after_the_advised_wait() {
    let mut cluster = Cluster::new(3);
    cluster.begin(0, SMALL).unwrap().finish(4_000);
    let Rejection { retry_after_ms, delay, .. } = *cluster.begin(0, SMALL).unwrap_err();
    assert_eq!((retry_after_ms / 100, delay), (30, Duration::ZERO));
    cluster.offer(&[0; 3], SMALL, 2_000);
    assert!(cluster.begin(0, SMALL).is_err());
    cluster.offer(&[0; 3], SMALL, 1_200);
    assert!(cluster.begin(0, SMALL).is_ok());
}

#[test]
fn rejected_requests_return_in_turn_and_a_flood_of_them_is_delayed() {
    let (cluster, large) = (Cluster::new(1), Cost { units: 500, ..SMALL });
    drop([cluster.begin(0, large).unwrap(), cluster.begin(0, large).unwrap()]);
    let rejections = [(); 6].map(|()| cluster.begin(0, large).unwrap_err());
    assert!(rejections[3].failure().message.ends_with("retry in 1001 ms"));
    assert!(rejections[3].undelayed_failure().message.ends_with("retry in 1501 ms"));
    let waits = rejections.map(|it| (it.delay.as_millis() as u32, it.retry_after_ms));
    assert_eq!(waits, [(0, 1), (0, 501), (0, 1_001), (500, 1_001), (1_000, 1_001), (1_000, 1_501)]);
}

#[test]
fn expected_cost_of_running_queries_limits_further_ones() {
    let (cluster, query) = (Cluster::new(1), Cost { units: 1, class: Class::Query });
    let running: Vec<Charge> = (0..100).map_while(|_| cluster.begin(0, query).ok()).collect();
    assert_eq!(running.len(), 4);
    assert!(cluster.begin(0, SMALL).is_ok());
    drop(running);
    assert_eq!(
        cluster.nodes[0].totals("app").units,
        4 * 257 + 1,
        "an abandoned query pays its expected cost"
    );
}

#[test]
fn watches_that_read_large_pages_take_turns_but_an_idle_one_holds_nothing() {
    let (mut cluster, watch) = (Cluster::new(1), Cost { units: 1, class: Class::Watch });
    let running: Vec<Charge> = (0..32).map(|_| cluster.begin(0, watch).unwrap()).collect();
    running.into_iter().for_each(|charge| charge.finish(600));
    cluster.offer(&[0], SMALL, 21_000);
    let idle: Vec<Charge> = (0..32).map_while(|_| cluster.begin(0, watch).ok()).collect();
    assert_eq!(idle.len(), 2);
    cluster.offer(&[0], SMALL, 1_500);
    assert!(cluster.begin(0, watch).is_ok());
}

#[test]
fn idle_watch_that_ends_pays_nothing_and_releases_no_other_hold() {
    let (mut cluster, watch) = (Cluster::new(1), Cost { units: 1, class: Class::Watch });
    cluster.begin(0, watch).unwrap().finish(2_400);
    cluster.now_ms += 10_000;
    let idle = cluster.begin(0, watch).unwrap();
    cluster.now_ms += 10_000;
    let reading: Vec<Charge> = (0..32).map_while(|_| cluster.begin(0, watch).ok()).collect();
    assert_eq!(reading.len(), 2);
    let before = cluster.nodes[0].totals("app").units;
    drop(idle);
    assert_eq!(cluster.nodes[0].totals("app").units, before);
    assert!(cluster.begin(0, watch).is_err());
    drop(reading);
    assert!(cluster.begin(0, watch).is_ok());
}

#[test]
fn cheap_initial_watches_do_not_lower_the_forecast_of_queries() {
    let (cluster, query) = (Cluster::new(1), Cost { units: 1, class: Class::Query });
    for _ in 0..20 {
        cluster.begin(0, Cost { units: 1, class: Class::InitialWatch }).unwrap().finish(0);
    }
    let running: Vec<Charge> = (0..100).map_while(|_| cluster.begin(0, query).ok()).collect();
    assert_eq!(running.len(), 4);
}

#[test]
fn essential_requests_have_a_bounded_reserve() {
    let (cluster, renewal) = (Cluster::new(1), Cost { units: 1, class: Class::Essential });
    cluster.begin(0, SMALL).unwrap().finish(1_000_000);
    assert_eq!(cluster.begin(0, SMALL).unwrap_err().retry_after_ms, 60_001);
    assert_eq!((0..5_000).take_while(|_| cluster.begin(0, renewal).is_ok()).count(), 1_000);
    assert_eq!(cluster.begin(0, renewal).unwrap_err().retry_after_ms, 1);
}

#[test]
fn limiter_is_removed_with_its_rate() {
    let cluster = Cluster::new(1);
    let charge = cluster.begin(0, SMALL).unwrap();
    assert_eq!(cluster.nodes[0].take_reports(|_| None, 1, cluster.now()), []);
    charge.finish(1);
    assert!(cluster.nodes[0].is_empty());
}
