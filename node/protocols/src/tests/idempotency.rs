//! Tests of the requests that the front ends send to the fake backend for a write with an idempotency key.

use bytes::Bytes;
use krita_node_failure::Failure;
use krita_node_machine::Outcome;
use krita_node_machine::command::fingerprint::{Fingerprint, TokenTag};
use krita_node_metadata::TagPhase;
use krita_node_request::access::{Idempotency, IdempotencyScope};
use krita_node_request::message::Message;
use krita_node_request::rejection::{condition_failed, refusal_of};
use krita_node_service::batches::batch;
use krita_node_service::idempotency::{
    digest_of, for_one_write, for_round, id_of, placed_digest, summarize, tag_phase, waives_binding,
};
use krita_node_service::testing::{ADMIN_TOKEN, READER_TOKEN, TestServer, key_on};
use krita_proto::error::ErrorCode;
use krita_proto::frame::FrameKind;
use krita_proto::placement::KeyPlacement;
use krita_proto::sharding::ShardRing;
use krita_proto::v1;
use krita_proto::v1::operation::Operation as Kind;

use crate::testing::run;

async fn status(server: &TestServer, request: &str, token: &str, more_headers: &str) -> u16 {
    let headers = format!("token: {token}\r\nidempotency-key: k\r\ncontent-length: 0\r\n{more_headers}");
    let response = server.http_with_headers(request, &headers).await;
    response.split(' ').nth(1).unwrap().parse().unwrap()
}

fn put_on(slice: u32) -> v1::Operation {
    v1::Operation {
        operation: Some(Kind::Put(v1::OperationPut { key: key_on(slice), ..Default::default() })),
    }
}

#[test]
fn only_a_single_operation_leaves_its_binding_to_the_leader() {
    run("", async |server| {
        server.load_newest_metadata();
        let caller = server.admin().with_idempotency(Idempotency::Key(
            id_of("admin", "k"),
            TokenTag(1),
            IdempotencyScope::Token,
            None,
        ));
        let batch = |operations, parts| Message::from(v1::Batch { operations, parts, ..Default::default() });
        let part = v1::BatchPart { operations: 1, ..Default::default() };
        let requests = [
            v1::Put { key: "a".into(), ..Default::default() }.into(),
            batch(vec![put_on(1)], Vec::new()),
            batch(vec![put_on(1), put_on(2)], Vec::new()),
            batch(vec![put_on(1)], vec![part]),
        ];
        (0..6).for_each(|_| server.backend.respond(&v1::BatchReply::default()));
        for message in requests {
            server.gateway().execute_encoded(&caller, message, None).await.unwrap();
        }
        assert_eq!(server.backend.unbound(), [true, true, false, false, false, false]);
    });
}

#[test]
fn retry_of_a_write_carries_the_same_fingerprint() {
    run("", async |server| {
        server.load_newest_metadata();
        for request in ["PUT /v1/kv/a", "PUT /v1/kv/a?timeout_ms=900", "PUT /v1/kv/b"] {
            server.backend.respond(&v1::WriteReply::default());
            assert_eq!(status(&server, request, ADMIN_TOKEN, "").await, 200);
        }
        assert_eq!(server.backend.executed(), [FrameKind::Put; 3]);
        let fingerprints: Vec<Fingerprint> =
            server.backend.fingerprints().into_iter().map(Option::unwrap).collect();
        assert_eq!(fingerprints[1], fingerprints[0], "a retry may change its timeout");
        assert!(fingerprints[2].id == fingerprints[0].id && fingerprints[2].digest != fingerprints[0].digest);
        assert_eq!(fingerprints[0].token, TokenTag::of("admin"));
    });
}

#[test]
fn request_can_choose_the_retention_of_its_key() {
    run("", async |server| {
        server.load_newest_metadata();
        server.backend.respond(&v1::WriteReply::default());
        for (ttl, expected) in [("59", 400), ("3601", 400), ("10m", 400), ("600", 200)] {
            let header = format!("krita-idempotency-ttl: {ttl}\r\n");
            assert_eq!(status(&server, "PUT /v1/kv/a", ADMIN_TOKEN, &header).await, expected, "{ttl}");
        }
        assert_eq!(server.backend.fingerprints()[0].unwrap().retain_ms, 600_000);
    });
}

#[test]
fn cancel_settles_the_fingerprint_at_the_anchor_before_the_write_is_sent() {
    run("", async |server| {
        server.load_newest_metadata();
        let cancel = "krita-idempotency-cancel: true\r\nkrita-idempotency-scope: unique\r\n";
        assert_eq!(status(&server, "PUT /v1/kv/shop/a", READER_TOKEN, cancel).await, 403);
        assert_eq!(
            status(&server, "PUT /v1/kv/a", ADMIN_TOKEN, "krita-idempotency-cancel: 1\r\n").await,
            400
        );
        server.backend.respond(&Failure::invalid("the settle has failed").to_wire());
        assert_eq!(status(&server, "PUT /v1/kv/a", ADMIN_TOKEN, cancel).await, 400);
        assert_eq!(
            server.backend.executed(),
            [FrameKind::Settle],
            "only a recorded refusal lets the write follow"
        );

        server.backend.respond(&v1::SettleReply::default());
        server.backend.respond(&krita_node_request::rejection::was_settled().to_wire());
        let headers = format!("token: {ADMIN_TOKEN}\r\nidempotency-key: k\r\ncontent-length: 0\r\n{cancel}");
        let response = server.http_with_headers("PUT /v1/kv/a", &headers).await;
        assert!(response.contains(r#""outcome":"never_applied""#), "{response}");
        assert_eq!(server.backend.executed(), [FrameKind::Settle, FrameKind::Settle, FrameKind::Put]);
        let fingerprints = server.backend.fingerprints();
        assert!(fingerprints[1].is_some() && fingerprints[1] == fingerprints[2]);
    });
}

#[test]
fn write_is_not_sent_if_binding_its_idempotency_key_fails() {
    run("", async |server| {
        server.load_newest_metadata();
        server.backend.respond(&refusal_of(&Outcome::KeyReused, 0).to_wire());
        let key = Idempotency::Key(id_of("admin", "k"), TokenTag(1), IdempotencyScope::Token, None);
        let batch = v1::Batch { operations: vec![put_on(1), put_on(2)], ..Default::default() };
        let caller = server.admin().with_idempotency(key);
        let result = server.gateway().execute(&caller, &batch).await;
        assert_eq!(result.unwrap_err().code, ErrorCode::InvalidArgument);
        assert_eq!(server.backend.executed(), [FrameKind::Batch], "only the binding");
    });
}

#[test]
fn reused_idempotency_key_has_its_own_status() {
    run("", async |server| {
        server.load_newest_metadata();
        server.backend.respond(&refusal_of(&Outcome::KeyReused, 0).to_wire());
        let headers = format!("token: {ADMIN_TOKEN}\r\nidempotency-key: k\r\n");
        let response = server.http_with_headers("DELETE /v1/kv/a", &headers).await;
        for part in ["HTTP/1.1 422", r#""name":"INVALID_ARGUMENT""#, r#""idempotency_key_reused":true"#] {
            assert!(response.contains(part), "{response}");
        }
    });
}

#[test]
fn rejected_request_does_not_bind_its_idempotency_key() {
    run("", async |server| {
        server.load_newest_metadata();
        assert_eq!(status(&server, "PUT /v1/kv/shop/a", READER_TOKEN, "").await, 403);
        assert_eq!(status(&server, "POST /v1/leases/shop/a?ttl=9s", READER_TOKEN, "").await, 403);
        let request_id = "krita-request-id: session=1, sequence=1\r\n";
        assert_eq!(status(&server, "PUT /v1/kv/a", ADMIN_TOKEN, request_id).await, 400);
        let caller = server.admin().with_idempotency(Idempotency::Key(
            id_of("admin", "k"),
            TokenTag(1),
            IdempotencyScope::Token,
            None,
        ));
        let delete = v1::DeleteRange { prefix: "a".into(), ..Default::default() };
        let failure = server.gateway().execute(&caller, &delete).await.unwrap_err();
        assert_eq!(failure.code, ErrorCode::InvalidArgument);
        assert_eq!(server.backend.executed(), []);
    });
}

#[test]
fn batch_binds_its_idempotency_key_once_for_all_parts() {
    run("", async |server| {
        server.load_newest_metadata();
        (0..3).for_each(|_| server.backend.respond(&v1::BatchReply::default()));
        let caller = server.admin().with_idempotency(Idempotency::Key(
            id_of("admin", "k"),
            TokenTag(1),
            IdempotencyScope::Token,
            None,
        ));
        let request = v1::KeyBatch { operations: vec![put_on(1), put_on(2)], ..Default::default() };
        batch(&server.gateway(), &caller, request, None).await.unwrap();
        let fingerprints = server.backend.fingerprints();
        let binding = fingerprints[0].unwrap();
        assert_eq!(fingerprints[1..], [Some(Fingerprint { digest: binding.digest ^ 1, ..binding }); 2]);
    });
}

#[test]
fn replay_of_a_failed_batch_returns_its_first_outcome_at_any_feature_version() {
    for (was_separate, is_upgraded) in [(false, false), (false, true), (true, false), (true, true)] {
        run("", async move |server| {
            if is_upgraded {
                server.load_newest_metadata();
            }
            server.backend.set_ring(Some(ShardRing::plain(1)));
            let key = Idempotency::Key(id_of("admin", "k"), TokenTag(1), IdempotencyScope::Unique, None);
            let (gateway, caller) = (server.gateway(), server.admin().with_idempotency(key));
            let operations = vec![put_on(1), put_on(2)];

            // The shard has a record of the slice, and after a separate failure also one of each write.
            let failed = condition_failed(0, 7).to_wire();
            if was_separate != is_upgraded {
                server.backend.respond(&refusal_of(&Outcome::KeyReused, 0).to_wire());
            }
            server.backend.respond(&failed);
            let parts = vec![
                v1::BatchPartReply { error: Some(failed), ..Default::default() },
                v1::BatchPartReply { results: vec![Default::default()], ..Default::default() },
            ];
            server.backend.respond(&v1::BatchReply { parts, ..Default::default() });
            let request = v1::KeyBatch { operations: operations.clone(), ..Default::default() };
            let outcomes = batch(&gateway, &caller, request, None).await.unwrap().outcomes;
            let codes = outcomes.into_iter().map(|it| match it.outcome.unwrap() {
                v1::key_outcome::Outcome::Error(error) => Some(ErrorCode::from_number(error.code)),
                v1::key_outcome::Outcome::Result(_) => None,
            });
            let code = Some(ErrorCode::ConditionFailed);
            assert_eq!(codes.collect::<Vec<_>>(), [code, code.filter(|_| !was_separate)]);

            let stored = digest_of(FrameKind::Batch, &v1::Batch { operations, ..Default::default() });
            let mut modes = vec![is_upgraded];
            modes.extend((was_separate != is_upgraded).then_some(was_separate));
            modes.extend(was_separate.then_some(true));
            let sent: Vec<u64> = server.backend.fingerprints().iter().map(|it| it.unwrap().digest).collect();
            assert_eq!(sent, Vec::from_iter(modes.into_iter().map(|mode| stored ^ u64::from(mode))));
        });
    }
}

#[test]
fn idempotency_keys_are_scoped_to_their_token() {
    assert_ne!(id_of("token:a", "k"), id_of("token:b", "k"));
}

#[test]
fn request_digest_ignores_the_wait_time_and_the_lock_owner() {
    let digest = |message: Message| summarize(&message, None).unwrap().map(|summary| summary.digest);
    let acquire =
        |wait_ms| digest(v1::Acquire { wait_ms, ticket: u64::from(wait_ms), ..Default::default() }.into());
    assert_eq!(acquire(1), acquire(2));
    let transact = |lock_owner| {
        digest(v1::Transact { operations: vec![put_on(1)], lock_owner, ..Default::default() }.into())
    };
    assert_eq!(transact(None), transact(Some(v1::LockOwner { began_ms: 1, id: 1 })));
    assert_eq!(digest(v1::Get::default().into()), None);
}

/// Clusters store these values. If one changed, a retry across the upgrade would be applied twice, or rejected.
#[test]
fn stored_ids_and_digests_never_change() {
    run("", async |server| {
        server.load_newest_metadata();
        let (key, value) = (Bytes::from("key"), Bytes::from("value"));
        let put = v1::OperationPut { key: key.clone(), value: value.clone(), ..Default::default() };
        let add = v1::OperationAdd { key: "sum".into(), delta: -5, ..Default::default() };
        let operations =
            [Kind::Put(put), Kind::Add(add)].map(|kind| v1::Operation { operation: Some(kind) }).to_vec();
        let messages: [Message; 5] = [
            v1::Put { key: key.clone(), value, timeout_ms: 7, ..Default::default() }.into(),
            v1::Delete { key: key.clone(), ..Default::default() }.into(),
            v1::Acquire { key, ttl_ms: 9_000, ..Default::default() }.into(),
            v1::Batch { shard: 3, operations: operations.clone(), ..Default::default() }.into(),
            v1::Transact { operations: operations.clone(), ..Default::default() }.into(),
        ];
        let digests = messages.map(|message| summarize(&message, None).unwrap().unwrap().digest);
        assert_eq!(
            digests,
            [
                0x9da1_7d8b_c6bf_4557,
                0x1379_46a9_d3fc_cf80,
                0x74a8_9aa3_5799_4341,
                0xa031_369b_975b_77bb,
                0x7a2e_abc1_e3e3_0b8f
            ]
        );

        let (gateway, id) = (server.gateway(), id_of("token:shop", "order-7"));
        let caller = server.admin().with_idempotency(Idempotency::Key(
            id,
            TokenTag::of("token:shop"),
            IdempotencyScope::Token,
            None,
        ));
        server.backend.respond(&v1::BatchReply::default());
        let batch = gateway.bind_batch(&caller, &operations, None, gateway.deadline(0, None)).await.unwrap();
        let [batch, write] =
            [batch.clone(), for_one_write(&batch, b"key")].map(|caller| match caller.idempotency() {
                Some(Idempotency::Bound(fingerprint)) => *fingerprint,
                other => panic!("{other:?}"),
            });
        assert_eq!(u128::from_be_bytes(batch.id.0), 0xa453_d0cb_3596_2712_939f_9e8f_cf87_6cb8);
        assert_eq!(u128::from_be_bytes(write.id.0), 0x4a1a_a3df_47d9_98fb_8036_de78_4e8b_0272);
        assert_eq!(batch.digest, 0x0431_ba7e_3434_161c);
        assert_eq!(batch.binding_position(), 0x1227_9635_cbd0_53a4);
        assert_eq!(batch.token, TokenTag(0x1810_a009));
    });
}

/// The digests are from the log of a 0.4.0 node with four shards, which served these requests in this order.
#[test]
fn every_kind_of_write_has_the_digest_that_the_last_release_stored() {
    let writes: [(&str, &str, u64); 11] = [
        ("PUT /v1/kv/a", r#"{"value":"1"}"#, 0xef34_55de_046d_72cc),
        ("PUT /v1/kv/a?ttl=9s", r#"{"value":"1"}"#, 0x3f78_a6a2_29ca_dd79),
        ("PUT /v1/json/d", r#"{"a":1}"#, 0x4a9f_d388_7f2f_0ad1),
        ("PATCH /v1/json/d", r#"{"b":2}"#, 0x2b8f_5f72_1a74_9b6a),
        ("POST /v1/add/n", r#"{"delta":5}"#, 0x3bd3_5dc0_454a_2b22),
        ("POST /v1/touch/a?ttl=9s", "", 0xf683_5474_a9a2_013a),
        ("POST /v1/leases/l?ttl=9s", "", 0xaf6e_bb67_fac2_319e),
        ("DELETE /v1/kv/a", "", 0x3ac5_96e1_f8f5_de9f),
        (
            "POST /v1/batch",
            r#"{"operations":[{"put":{"key":"a","value":"1"}},{"delete":{"key":"b"}}]}"#,
            0x88e6_d003_6411_d72b,
        ),
        (
            "POST /v1/batch",
            r#"{"atomic":true,"operations":[{"put":{"key":"a","value":"1"}},{"delete":{"key":"b"}}]}"#,
            0x686e_eca4_7ab1_dcef,
        ),
        ("POST /v1/queues/q/jobs", r#"{"jobs":[{"value":"1"}]}"#, 0xb721_36b2_29cb_5d5d),
    ];
    run("", async move |server| {
        server.load_newest_metadata();
        server.backend.set_ring(Some(ShardRing::plain(4).with_placement(KeyPlacement::HashTag)));
        for (number, (request, body, digest)) in writes.into_iter().enumerate() {
            // The first message has the fingerprint, whether it is the binding or the write.
            server.backend.respond(&Failure::invalid("enough").to_wire());
            let json = if body.is_empty() { "" } else { "content-type: application/json\r\n" };
            let key = format!("token: {ADMIN_TOKEN}\r\nidempotency-key: k{number}\r\n");
            let headers = format!("{key}{json}content-length: {}\r\n", body.len());
            let response = server.http_with_body(request, &headers, body).await;
            let sent = server.backend.fingerprints().get(number).copied().flatten();
            assert_eq!(sent.map(|fingerprint| fingerprint.digest), Some(digest), "{request}: {response}");
        }
    });
}

#[test]
fn digest_of_a_patch_omits_the_condition_that_the_node_adds() {
    let not_in = v1::condition::Condition::IfVersionNotIn(v1::VersionList { versions: vec![0] });
    let exists = Some(v1::Condition { condition: Some(not_in) });
    let plain =
        |condition| Kind::Patch(v1::OperationPatch { key: "d".into(), patch: "{}".into(), condition });
    let extended = |if_exists, condition| {
        let (key, patch, ttl_ms) = ("d".into(), "{}".into(), Some(9_000));
        let patch =
            v1::OperationPatchExtended { key, patch, condition, if_exists, ttl_ms, ..Default::default() };
        Kind::PatchExtended(patch)
    };
    // Each row has the operation that a 0.4.0 node hashes, and the one that this node sends.
    let cases = [
        ("", plain(None), plain(exists.clone())),
        ("?if_exists=true", plain(exists.clone()), plain(exists.clone())),
        ("?ttl=9s", extended(false, None), extended(false, exists.clone())),
        ("?ttl=9s&if_exists=true", extended(true, None), extended(false, exists)),
    ];
    run("", async move |server| {
        server.load_newest_metadata();
        for (number, (query, hashed, sent)) in cases.into_iter().enumerate() {
            server.backend.respond(&Failure::invalid("enough").to_wire());
            let key = format!("token: {ADMIN_TOKEN}\r\nidempotency-key: k{number}\r\n");
            let headers = format!("{key}content-type: application/json\r\ncontent-length: 2\r\n");
            server.http_with_body(&format!("PATCH /v1/json/d{query}"), &headers, "{}").await;
            let batch = server.backend.messages::<v1::Batch>().remove(number);
            assert_eq!(batch.operations[0].operation, Some(sent), "{query}");
            let operations = vec![v1::Operation { operation: Some(hashed) }];
            let stored = v1::Batch { shard: batch.shard, operations, ..Default::default() };
            let digest = server.backend.fingerprints()[number].map(|fingerprint| fingerprint.digest);
            assert_eq!(digest, Some(digest_of(FrameKind::Batch, &stored)), "{query}");
        }
    });
}

#[test]
fn retry_of_a_write_to_a_tagged_key_has_another_digest_once_hash_tags_are_on() {
    let digests = |key: &'static str| {
        let message = v1::Put { key: key.into(), ..Default::default() }.into();
        let summary = summarize(&message, None).unwrap().unwrap();
        [TagPhase::Off, TagPhase::Fencing, TagPhase::On].map(|phase| placed_digest(&summary, phase).ok())
    };
    let ([off, fencing, on], plain) = (digests("cart/{ann}"), digests("cart/ann"));
    assert!(off.is_some() && fencing.is_none() && on.is_some() && on != off);
    assert!(plain[0].is_some() && plain == [plain[0]; 3]);
}

#[test]
fn narrow_scope_keeps_the_fingerprint_and_needs_no_binding() {
    run("", async |server| {
        let put = async |scope: &str| {
            status(&server, "PUT /v1/kv/a", ADMIN_TOKEN, &format!("krita-idempotency-scope: {scope}\r\n"))
                .await
        };
        (0..2).for_each(|_| server.backend.respond(&v1::WriteReply::default()));
        server.load_newest_metadata();
        assert_eq!([put("key").await, put("token").await, put("keys").await], [200, 200, 400]);
        let without_key = format!("token: {ADMIN_TOKEN}\r\nkrita-idempotency-scope: keys\r\n");
        assert!(server.http_with_headers("DELETE /v1/kv/a", &without_key).await.starts_with("HTTP/1.1 400"));
        assert_eq!(server.backend.executed(), [FrameKind::Put; 2]);
        assert_eq!(server.backend.unbound(), [false, true]);
        assert!(server.backend.fingerprints().windows(2).all(|pair| pair[0] == pair[1]));
    });
}

#[test]
fn plain_batch_needs_no_binding_only_in_the_scope_unique() {
    run("", async |server| {
        server.load_newest_metadata();
        for (scope, requests) in
            [(IdempotencyScope::Unique, 1), (IdempotencyScope::Token, 3), (IdempotencyScope::Key, 5)]
        {
            let key = Idempotency::Key(id_of("admin", "k"), TokenTag(1), scope, None);
            let results = vec![v1::OperationResult::default()];
            (0..2).for_each(|_| {
                server.backend.respond(&v1::BatchReply { results: results.clone(), ..Default::default() })
            });
            let request = v1::KeyBatch { operations: vec![put_on(1)], ..Default::default() };
            batch(&server.gateway(), &server.admin().with_idempotency(key), request, None).await.unwrap();
            assert_eq!(server.backend.executed().len(), requests, "{scope:?}");
        }
        let fingerprints = server.backend.fingerprints();
        let (part, binding) = (fingerprints[0], fingerprints[1]);
        assert_eq!(fingerprints, [part, binding, part, binding, part]);
        assert_eq!(part.unwrap().id, binding.unwrap().id);
    });
}

#[test]
fn scope_key_binds_for_batches_jobs_and_leases_even_with_braces() {
    run("", async |server| {
        server.load_newest_metadata();
        let (gateway, key) = (server.gateway(), Bytes::from_static(b"{a}"));
        assert!(tag_phase(gateway.meta()) != TagPhase::On);
        let [put, send] = [
            Kind::Put(v1::OperationPut { key: key.clone(), ..Default::default() }),
            Kind::Send(v1::OperationSend::default()),
        ]
        .map(|kind| v1::Operation { operation: Some(kind) });
        let transact = v1::Transact { operations: vec![put.clone(), send], ..Default::default() };
        let acquire = v1::Acquire { key, ..Default::default() };
        for message in [Message::from(transact), acquire.into()] {
            let summary = summarize(&message, None).unwrap().unwrap();
            assert!(!waives_binding(gateway.meta(), IdempotencyScope::Key, &summary).unwrap());
            assert!(waives_binding(gateway.meta(), IdempotencyScope::Unique, &summary).is_err());
        }

        let key = Idempotency::Key(id_of("admin", "k"), TokenTag(1), IdempotencyScope::Key, None);
        let caller = server.admin().with_idempotency(key);
        let round = for_round(&caller, 0);
        assert!(matches!(round.idempotency(), Some(Idempotency::Key(_, _, IdempotencyScope::Token, _))));
        server.backend.respond(&v1::BatchReply::default());
        gateway.bind_batch(&caller, &[put], None, gateway.deadline(0, None)).await.unwrap();
        assert_eq!(server.backend.executed(), [FrameKind::Batch]);
    });
}
