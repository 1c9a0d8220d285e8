//! Tests the feature version with which a new cluster serves its first request.

use krita_proto::feature::FEATURE_MAX;
use krita_simulation::founding::first_feature_versions;

#[test]
fn first_request_has_all_features() {
    for (seed, nodes) in (0..).zip([1, 3, 3, 5]) {
        let supported = vec![FEATURE_MAX; nodes];
        assert_eq!(first_feature_versions(seed, &supported), supported, "seed {seed}");
    }
}
