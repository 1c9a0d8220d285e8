//! Tests `If-Match` and `If-None-Match` on every REST operation that writes a single key.

use krita_tests::rest::Rest;

use super::assert_error;

pub(super) fn every_write_accepts_wildcard_list_and_weak_etags(nodes: &[Rest]) {
    let writes = [
        ("PUT", "/v1/json/tagged", "1"),
        ("POST", "/v1/add/tagged", r#"{"delta": 1}"#),
        ("PATCH", "/v1/json/tagged", r#"{"n": 2}"#),
        ("POST", "/v1/touch/tagged?ttl=1h", ""),
        ("DELETE", "/v1/kv/tagged", ""),
    ];
    for (number, (method, target, body)) in writes.into_iter().enumerate() {
        let node = &nodes[number % nodes.len()];
        let write = |conditions: &[(&str, &str)]| {
            let headers = [&[("Content-Type", "application/json")], conditions].concat();
            node.call(method, target, &headers, body.as_bytes())
        };
        let create = || node.put("/v1/kv/tagged", &[], b"1").expect(200).version();
        node.call("DELETE", "/v1/kv/tagged", &[], b"").expect(200);
        write(&[("If-Match", "*")]).expect(412);
        node.get("/v1/kv/tagged").expect(404);

        let version = create();
        let (weak, list) = (format!("W/\"{version}\""), format!("\"1\", \"{version}\""));
        for failing in [
            ("If-Match", &*weak),
            ("If-Match", "\"1\", \"2\""),
            ("If-None-Match", &weak),
            ("If-None-Match", &list),
        ] {
            assert_eq!(assert_error(&write(&[failing]), 412, "CONDITION_FAILED")["current_version"], version);
        }
        let key = format!("tagged-{number}");
        let keyed = [("If-Match", &*list), ("Idempotency-Key", &key)];
        assert_eq!(write(&keyed).expect(200).body, write(&keyed).expect(200).body);
        for passing in [("If-Match", "*"), ("If-None-Match", &list)] {
            create();
            write(&[passing]).expect(200);
        }
    }
}
