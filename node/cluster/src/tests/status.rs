//! The reports that combine all cores of a node: status, readiness, metrics and manual compaction.

use std::rc::Rc;
use std::time::Duration;

use krita_engine::ShardId;
use krita_net::MemoryBudget;
use krita_node_request::readiness::Readiness;
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::{condition, v1};
use krita_runtime::CoreId;

use super::{Fixture, run};
use crate::compaction::Compactor;
use crate::readiness::ReadinessCheck;
use crate::recent_metrics::{CoreInterval, RecentMetrics};
use crate::scrape::Scraper;
use crate::status::StatusReporter;

fn reporter(fixture: &Fixture) -> StatusReporter {
    StatusReporter::new(&fixture.handles(), Rc::new(ReadinessCheck::new(&fixture.handles())))
}

/// Starts serving as one of three nodes. The other two are unreachable.
async fn serve_isolated(fixture: &Fixture) {
    fixture.serve(3).await;
    fixture.replicas.set_status(condition::SERVING.to_owned(), Vec::new());
}

#[test]
fn a_bootstrapping_node_reports_its_problems() {
    run(async |fixture| {
        fixture.replicas.set_status("forming".to_owned(), vec!["node2 is down".to_owned()]);
        let status = reporter(&fixture).node_status(&fixture.host, false).await;
        assert_eq!(status.state, "forming");
        assert_eq!(condition::of(&status).public_state, "starting");
        assert!(status.problems.contains(&"node2 is down".to_owned()));
        assert_eq!(
            reporter(&fixture).cluster_status(&fixture.host).await.unwrap_err().code,
            ErrorCode::NotReady
        );
    });
}

#[test]
fn node_status_sums_the_reports_of_all_cores() {
    run(async |fixture| {
        serve_isolated(&fixture).await;
        let reporter = reporter(&fixture);
        let own = reporter.core_status(true);
        fixture.host.set_core_reply(1, &v1::NodeStatusReply { shards_total: 5, ..own.clone() });
        let status = reporter.node_status(&fixture.host, true).await;
        assert_eq!((own.shards_total, status.shards_total, status.storage.unwrap().logs), (2, 7, 2));
        assert_eq!(status.problems.len(), own.problems.len(), "duplicates are removed");
        assert_eq!(status.state, format!("{} 1/3", condition::WAITING));
    });
}

#[test]
fn task_that_keeps_failing_on_several_shards_is_one_problem() {
    run(async |fixture| {
        serve_isolated(&fixture).await;
        for shard in [1, 2].repeat(3) {
            fixture.runtime.sleep(Duration::from_secs(3)).await;
            fixture.replicas.task_failures().record(
                fixture.runtime.now(),
                "work",
                Some(shard),
                Some("no inodes"),
            );
        }
        let problems = reporter(&fixture).core_status(false).problems;
        assert_eq!(problems.iter().filter(|problem| problem.ends_with("no inodes")).count(), 1);
    });
}

#[test]
fn node_status_reports_an_unresponsive_core_as_a_problem() {
    run(async |fixture| {
        serve_isolated(&fixture).await;
        let status = reporter(&fixture).node_status(&fixture.host, false).await;
        assert!(status.problems.contains(&condition::silent(CoreId(1))));
    });
}

#[test]
fn the_cluster_status_has_the_leaders_that_the_cores_know() {
    run(async |fixture| {
        serve_isolated(&fixture).await;
        let shards = vec![v1::ShardPlace { shard: 2, leader_node: 3, ..Default::default() }];
        fixture.host.set_core_reply(1, &v1::ClusterStatusReply { shards, ..Default::default() });
        let status = reporter(&fixture).cluster_status(&fixture.host).await.unwrap();
        let leaders: Vec<_> = status.shards.iter().map(|place| (place.shard, place.leader_node)).collect();
        assert_eq!((leaders, status.members.len()), (vec![(1, 0), (2, 3)], 3));
    });
}

#[test]
fn an_isolated_node_is_not_ready() {
    run(async |fixture| {
        serve_isolated(&fixture).await;
        let readiness = ReadinessCheck::new(&fixture.handles());
        fixture.host.set_core_reply(0, &readiness.core_report());
        assert_eq!(readiness.check(&fixture.host).await, Readiness::NotRunning, "core 1 does not respond");
        fixture.host.set_core_reply(1, &readiness.core_report());
        assert_eq!(readiness.check(&fixture.host).await, Readiness::Unavailable { available: 0, total: 4 });
    });
}

#[test]
fn a_scrape_has_the_series_of_the_cores_that_respond() {
    run(async |fixture| {
        serve_isolated(&fixture).await;
        let scraper =
            Scraper::new(&fixture.handles(), MemoryBudget::new(1 << 20), Rc::new(reporter(&fixture)));
        let followers = "krita_shards{role=\"follower\"}";
        let value = async |series: &str| {
            let text = scraper.render(&fixture.host, false).await;
            text.lines().find_map(|line| line.strip_prefix(series)?.trim().parse::<u32>().ok())
        };
        assert_eq!((value("krita_node_serving").await, value(followers).await), (Some(1), None));
        for core in 0..2 {
            fixture.host.set_core_reply(core, &scraper.core_sample(false));
        }
        assert_eq!(value(followers).await, Some(6));
    });
}

#[test]
fn a_scrape_repeats_the_last_sample_of_a_stalled_core() {
    run(async |fixture| {
        serve_isolated(&fixture).await;
        let scraper =
            Scraper::new(&fixture.handles(), MemoryBudget::new(1 << 20), Rc::new(reporter(&fixture)));
        fixture.metrics.transactions.count_commit(1);
        (0..2).for_each(|core| fixture.host.set_core_reply(core, &scraper.core_sample(true)));
        let text = scraper.render(&fixture.host, true).await;
        assert!(text.contains("krita_core_responsive{core=\"0\"} 1\n"), "{text}");

        fixture.host.core_replies.borrow_mut().remove(&0);
        fixture.metrics.transactions.count_commit(1);
        fixture.host.set_core_reply(1, &scraper.core_sample(false));
        let text = scraper.render(&fixture.host, false).await;
        for line in [
            "krita_transaction_commits_total 3",
            "krita_core_responsive{core=\"0\"} 0",
            "krita_core_responsive{core=\"1\"} 1",
        ] {
            assert!(text.lines().any(|found| found == line), "{line}: {text}");
        }
        assert!(!text.contains("krita_shard_term{"), "the series of single replicas are not repeated");
    });
}

#[test]
fn recent_metrics_keep_one_hour_of_aligned_intervals() {
    run(async |fixture| {
        let recent = Rc::new(RecentMetrics::new(&fixture.handles(), Rc::new(reporter(&fixture))));
        let requests = v1::MetricsInterval { reads: 7, cores: 1, ..Default::default() };
        let transactions = v1::TransactionInterval { commits: 3, ..Default::default() };
        fixture.host.set_core_reply(0, &CoreInterval { requests, transactions });
        fixture.spawn(recent.clone().run(fixture.host.clone()));
        fixture.pass_seconds(3_700).await;
        let hour = recent.since(1);
        assert_eq!((hour.len(), hour[0].reads, hour[0].cores), (720, 7, 1), "core 1 does not respond");
        assert!(hour.iter().all(|interval| interval.at_ms % 5_000 == 0));
        assert!(hour.windows(2).all(|pair| pair[1].at_ms - pair[0].at_ms == 5_000));
        assert_eq!(recent.since(hour[717].at_ms), hour[718..]);
        let charted = recent.insights(1).intervals;
        assert!(charted.iter().map(|it| (it.at_ms, it.commits)).eq(hour.iter().map(|it| (it.at_ms, 3))));
    });
}

#[test]
fn metrics_interval_counts_only_events_since_the_previous_interval() {
    run(async |fixture| {
        let recent = RecentMetrics::new(&fixture.handles(), Rc::new(reporter(&fixture)));
        let mut rates = Vec::new();
        // The third interval ends late, because core 0 has stalled.
        for (seconds, puts) in [(5, 50), (5, 0), (30, 300)] {
            for _ in 0..puts {
                fixture.metrics.meter(FrameKind::Put, [].into_iter()).set_error(None);
            }
            fixture.pass_seconds(seconds).await;
            rates.push(recent.end_interval().requests.writes);
        }
        assert_eq!(rates, [50, 0, 50]);
    });
}

#[test]
fn a_compaction_reports_the_shard_that_failed() {
    run(async |fixture| {
        fixture.serve(1).await;
        let compactor = Rc::new(Compactor::new(&fixture.handles()));
        let request =
            |start| compactor.on_core(&fixture.host, &v1::NodeCompact { start, shard: Some(2) }).unwrap();
        assert!(request(true).running);
        fixture.pass_seconds(1).await;
        let status = request(false);
        assert_eq!((status.running, status.shards_done, status.problems.len()), (false, 1, 1));
        assert_eq!(fixture.host.checkpoints.take(), [ShardId(2)]);
    });
}

#[test]
fn a_compaction_fails_if_a_core_does_not_respond() {
    run(async |fixture| {
        fixture
            .host
            .set_core_reply(0, &v1::NodeOrderReply { compaction: Some(Default::default()), erasure: None });
        let result = Compactor::new(&fixture.handles()).on_node(&fixture.host, Default::default()).await;
        assert_eq!(result.unwrap_err().code, ErrorCode::Unavailable);
    });
}
