//! Every signal of a node agrees on whether its site protects the data.

use krita_proto::v1::backup_step::Step;
use krita_proto::v1::{ClusterMode, MetaStandby};
use krita_tests::process::Cluster;
use krita_tests::rest::Rest;

use super::{OK, Site, now_ms, poll};

const UNHEALTHY: i32 = 10;

fn assert_signals(site: &Site, role: &str, reason: Option<&str>) {
    let rest = Rest::of(&site.cluster, 1);
    // The overview briefly caches a member's report.
    poll("the overview has the verdict", || {
        let overview = rest.get("/v1/cluster/overview").json();
        let is_green = overview["health"]["status"] == "healthy";
        (overview["protection"]["reason"].as_str() == reason && is_green == reason.is_none()).then_some(())
    });
    let status = site.control(&["-o", "json", "status"]).expect(reason.map_or(OK, |_| UNHEALTHY));
    let status = status.json_lines().remove(0);
    assert_eq!((status["role"].as_str(), status["protection"]["reason"].as_str()), (Some(role), reason));
    assert!(status["healthy"] == reason.is_none() && status["members"][0]["healthy"] == true, "{status}");
    assert_eq!(rest.get("/v1/whoami").json()["site_role"], role);
    let health =
        rest.get("/healthz").expect(if reason.is_none() || role == "primary" { 200 } else { 503 }).json();
    assert_eq!(health["reason"].is_string(), reason.is_some());
    rest.get("/readyz").expect(if reason == Some("standby_loading") { 503 } else { 200 });
    poll("a rolling restart can proceed", || {
        (rest.get("/readyz?caught_up=true").status == 200).then_some(())
    });
    let metrics = String::from_utf8(rest.get("/metrics").body).unwrap();
    let raised = metrics
        .lines()
        .filter_map(|line| line.strip_prefix("krita_protection_lost{reason=\"")?.strip_suffix("\"} 1"));
    assert_eq!(Vec::from_iter(raised), Vec::from_iter(reason));
}

#[test]
fn lost_protection_is_never_green() {
    let site = Site::of(Cluster::start_empty(1, 1, 1));
    let steps = [
        (ClusterMode::Demoted, 0, "demoted", Some("no_follower")),
        (ClusterMode::Loading, 0, "standby", Some("standby_loading")),
        (ClusterMode::Following, 0, "standby", None),
        (ClusterMode::Following, 180_000, "standby", Some("standby_behind")),
        (ClusterMode::Primary, 0, "primary", Some("no_archiver")),
    ];
    // The test writes the record as a follower would, so that it need not wait for a lag.
    for (revision, (mode, lag_ms, role, reason)) in (1..).zip(steps) {
        let mut record = MetaStandby {
            revision,
            as_of_ms: now_ms() - lag_ms,
            progress: "{}".to_owned(),
            ..Default::default()
        };
        record.set_mode(mode);
        site.client.backup_step(Step::Standby(record), 0).unwrap();
        assert_signals(&site, role, reason);
    }
    site.control(&["backup", "continuous", "--disable"]).expect(OK);
    assert_signals(&site, "primary", None);
}
