"""What stock Python gRPC clients rely on, against a running cluster. Run by tests/tests/processes/grpc.rs.

Usage: grpc_client.py GENERATED_FOLDER CA_FILE TOKEN CLUSTER_NAME ADDRESS...
"""

import contextlib
import secrets
import ssl
import sys
import threading
import time
import urllib.request

sys.path.insert(0, sys.argv[1])

import grpc
from google.protobuf import descriptor_pool
from google.rpc import error_details_pb2
from grpc_health.v1 import health_pb2, health_pb2_grpc
from grpc_reflection.v1alpha.proto_reflection_descriptor_database import ProtoReflectionDescriptorDatabase
from grpc_status import rpc_status
from krita.v1 import data_pb2, service_pb2, service_pb2_grpc

CA, TOKEN, CLUSTER, ADDRESSES = open(sys.argv[2], "rb").read(), sys.argv[3], sys.argv[4], sys.argv[5:]
AUTHORIZED = (("authorization", f"Bearer {TOKEN}"), ("krita-cluster", CLUSTER))
SIZES = [("grpc.max_receive_message_length", -1), ("grpc.max_send_message_length", -1)]
VALUE_BYTES_MAX = 16 * 1024 * 1024


def connect(address):
    return grpc.secure_channel(address, grpc.ssl_channel_credentials(CA), SIZES)


CHANNELS = [connect(address) for address in ADDRESSES]
STUBS = [service_pb2_grpc.KritaStub(channel) for channel in CHANNELS]
STUB = STUBS[0]


TRANSIENT = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.UNKNOWN)


def with_retries(test):
    """Restarts a test after a transient error, because leaders may change on a busy machine."""
    for _ in range(20):
        try:
            return test()
        except grpc.RpcError as error:
            if error.code() not in TRANSIENT:
                raise
            print(f"again, after {error.code()}: {error.details()}", flush=True)
            time.sleep(0.5)
    return test()


def refused(call):
    """The error of a call that must fail: its gRPC code, and Krita's part of the details."""
    try:
        call()
    except grpc.RpcError as error:
        if error.code() in TRANSIENT:
            raise
        status = rpc_status.from_call(error)
        info, krita = error_details_pb2.ErrorInfo(), data_pb2.Error()
        for detail in status.details if status else []:
            detail.Unpack(info)
            detail.Unpack(krita)
        return error.code(), info, krita
    raise AssertionError("it was not refused")


def await_value(probe, expected):
    """Waits until `probe` returns the expected value."""
    deadline = time.monotonic() + 60
    while (found := probe()) != expected:
        assert time.monotonic() < deadline, found
        time.sleep(0.1)


def open_stream(call):
    """Opens a stream with a deadline, and returns it with its first message and the timeout. The timeout grows until
    the first message arrives in time."""
    for timeout in (0.3, 1, 3, 10):
        stream = call(timeout)
        try:
            return stream, next(stream), timeout
        except grpc.RpcError as error:
            if error.code() != grpc.StatusCode.DEADLINE_EXCEEDED:
                raise
    stream = call(30)
    return stream, next(stream), 30


def put(stub, key, value, **fields):
    return stub.Put(data_pb2.Put(key=key, value=value, **fields), metadata=AUTHORIZED)


def batch(stub, operations):
    """The outcomes of a batch, tried again as a whole while a shard has no leader."""
    metadata = [*AUTHORIZED, ("krita-attempt-deadline", "0")]
    for _ in range(20):
        reply = stub.Batch(service_pb2.KeyBatch(operations=operations), metadata=metadata)
        assert len(reply.outcomes) == len(operations)
        if not any(outcome.error.code in (6, 7, 11, 13) for outcome in reply.outcomes):
            break
        time.sleep(0.5)
    return reply.outcomes


def get(stub, key):
    return stub.Get(data_pb2.Get(key=key), metadata=AUTHORIZED)


def test_put_get_delete_through_every_node():
    for number, stub in enumerate(STUBS):
        for place in range(8):
            key = b"grpc/\x00\xff%d/%d" % (number, place)
            written = put(stub, key, b"value %d" % place)
            assert written.version > 0
            for reader in STUBS:
                read = get(reader, key)
                assert read.found and read.value == b"value %d" % place and read.version == written.version
            gone = stub.Delete(data_pb2.Delete(key=key), metadata=AUTHORIZED)
            assert gone.existed and not get(STUB, key).found


def test_a_snapshot_is_read_through_every_node():
    put(STUB, b"grpc/frozen/a", b"1")
    STUB.Delete(data_pb2.Delete(key=b"grpc/frozen/b"), metadata=AUTHORIZED)
    snapshot = STUB.OpenSnapshot(service_pb2.SnapshotOpen(prefix=b"grpc/frozen/"), metadata=AUTHORIZED).snapshot
    put(STUB, b"grpc/frozen/a", b"2")
    put(STUB, b"grpc/frozen/b", b"2")
    gets = service_pb2.SnapshotGet(snapshot=snapshot, keys=[b"grpc/frozen/a", b"grpc/frozen/b"])
    count = service_pb2.SnapshotQuery(snapshot=snapshot, query=data_pb2.Query(output=data_pb2.QUERY_OUTPUT_COUNT))
    for stub in STUBS:
        results = stub.GetSnapshot(gets, metadata=AUTHORIZED).results
        assert [(result.existed, result.value) for result in results] == [(True, b"1"), (False, b"")]
        page = stub.QuerySnapshot(service_pb2.SnapshotQuery(snapshot=snapshot), metadata=AUTHORIZED)
        assert [item.value for item in page.items] == [b"1"]
        assert stub.QuerySnapshot(count, metadata=AUTHORIZED).count == 1
    STUBS[1].CloseSnapshot(service_pb2.SnapshotClose(snapshot=snapshot), metadata=AUTHORIZED)
    assert refused(lambda: STUB.GetSnapshot(gets, metadata=AUTHORIZED))[1].reason == "SNAPSHOT_ENDED"
    gets.snapshot = snapshot[:-4]
    assert "invalid snapshot token" in refused(lambda: STUB.GetSnapshot(gets, metadata=AUTHORIZED))[2].message


def test_an_index_is_created_and_dropped():
    def names():
        return [index.name for index in STUB.ListIndexes(data_pb2.ListIndexes(), metadata=AUTHORIZED).indexes]

    def drop(name):
        return STUB.DropIndex(service_pb2.IndexDrop(name=name), metadata=AUTHORIZED)

    index = service_pb2.IndexCreate(name="by_rank", prefix=b"grpc/ranked/", field=data_pb2.JsonPath(names=["rank"]))
    STUB.CreateIndex(index, metadata=AUTHORIZED)
    await_value(names, ["by_rank"])
    assert refused(lambda: drop(""))[0] == grpc.StatusCode.INVALID_ARGUMENT
    drop("by_rank")
    await_value(names, [])


def test_a_unique_index_rejects_a_duplicate():
    name = f"by_email_{secrets.token_hex(4)}"
    prefix, email = f"unique/{name}/".encode(), data_pb2.JsonPath(names=["email"])

    def readiness():
        return [index.ready for index in STUB.ListIndexes(data_pb2.ListIndexes(name=name), metadata=AUTHORIZED).indexes]

    STUB.CreateIndex(
        service_pb2.IndexCreate(name=name, prefix=prefix, fields=[email], unique=True), metadata=AUTHORIZED
    )
    try:
        assert readiness() == [True]
        put(STUB, prefix + b"ann", b'{"email": 1}')
        code, info, krita = refused(lambda: put(STUB, prefix + b"bob", b'{"email": 1.0}'))
        assert (code, info.metadata["index"], krita.unique_index) == (grpc.StatusCode.ALREADY_EXISTS, name, name)
    finally:
        STUB.DropIndex(service_pb2.IndexDrop(name=name), metadata=AUTHORIZED)
    await_value(readiness, [])


def test_an_index_is_unique_per_tag_in_either_form():
    email, tag = data_pb2.JsonPath(names=["email"]), data_pb2.JsonPath(text="{tag}")
    for fields, per_tag in [([email], True), ([email, tag], False), ([email, tag], True)]:
        name = f"per_tag_{secrets.token_hex(4)}"
        index = service_pb2.IndexCreate(name=name, prefix=name.encode(), fields=fields, unique=True, per_tag=per_tag)
        STUB.CreateIndex(index, metadata=AUTHORIZED)
        (listed,) = STUB.ListIndexes(data_pb2.ListIndexes(name=name), metadata=AUTHORIZED).indexes
        STUB.DropIndex(service_pb2.IndexDrop(name=name), metadata=AUTHORIZED)
        assert listed.per_tag and [field.text for field in listed.fields[1:]] == ['"{tag}"']


def test_an_exceeded_quota_rejects_puts():
    headers = {**dict(AUTHORIZED), "content-type": "application/json"}
    url, trust = f"https://{ADDRESSES[0]}/v1/quotas?prefix=limited/", ssl.create_default_context(cadata=CA.decode())
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=trust))
    opener.open(urllib.request.Request(url, b'{"limit_bytes": 0}', headers, method="PUT")).close()
    puts = [operation(put=data_pb2.OperationPut(key=b"limited/%d" % number)) for number in range(20)]
    await_value(lambda: {outcome.error.code for outcome in batch(STUB, puts)}, {26})
    code, info, krita = refused(lambda: put(STUB, b"limited/0", b""))
    assert (code, info.reason, krita.retry_after_ms) == (grpc.StatusCode.RESOURCE_EXHAUSTED, "QUOTA_EXCEEDED", 1000)


def test_conditions_and_details():
    STUB.Delete(data_pb2.Delete(key=b"grpc/condition"), metadata=AUTHORIZED)
    first = put(STUB, b"grpc/condition", b"1", condition=data_pb2.Condition(if_version=0))
    code, info, krita = refused(lambda: put(STUB, b"grpc/condition", b"2", condition=data_pb2.Condition(if_version=0)))
    assert code == grpc.StatusCode.FAILED_PRECONDITION, code
    assert (info.reason, info.domain, info.metadata["number"]) == ("CONDITION_FAILED", "krita", "5"), info
    assert info.metadata["advice"] and krita.current_version == first.version
    second = put(STUB, b"grpc/condition", b"2", condition=data_pb2.Condition(if_value=b"1"))
    assert second.version > first.version


def test_token_and_cluster_name_are_checked():
    request = data_pb2.Get(key=b"grpc/none")
    assert not STUB.Get(request, metadata=(("token", TOKEN),)).found
    for metadata in [(), (("token", "krita_wrong"),), (("authorization", TOKEN),)]:
        code, info, _ = refused(lambda: STUB.Get(request, metadata=metadata))
        assert (code, info.reason) == (grpc.StatusCode.UNAUTHENTICATED, "UNAUTHENTICATED"), (metadata, code)
    wrong = (("token", TOKEN), ("krita-cluster", "another"))
    code, info, _ = refused(lambda: STUB.Get(request, metadata=wrong))
    assert (code, info.reason) == (grpc.StatusCode.FAILED_PRECONDITION, "WRONG_CLUSTER"), code
    for call in [STUB.Put, STUB.Delete, STUB.Batch, STUB.Status, STUB.NodeStatus]:
        code, _, _ = refused(lambda: call(request_of(call)))
        assert code == grpc.StatusCode.UNAUTHENTICATED, code
    code, _, _ = refused(lambda: list(STUB.Scan(service_pb2.KeyScan())))
    assert code == grpc.StatusCode.UNAUTHENTICATED, code


def request_of(call):
    return {
        STUB.Put: data_pb2.Put(key=b"k"),
        STUB.Delete: data_pb2.Delete(key=b"k"),
        STUB.Batch: service_pb2.KeyBatch(),
        STUB.Status: data_pb2.ClusterStatus(),
        STUB.NodeStatus: data_pb2.NodeStatus(),
    }[call]


def test_bad_requests_get_specific_status_codes():
    for request in [
        data_pb2.Put(key=b""),
        data_pb2.Put(key=b"k" * 4097),
        data_pb2.Put(key=b"k", value=b"v" * (VALUE_BYTES_MAX + 1)),
        data_pb2.Put(key=b"k", condition=data_pb2.Condition()),
    ]:
        code, info, _ = refused(lambda: STUB.Put(request, metadata=AUTHORIZED))
        assert (code, info.reason) == (grpc.StatusCode.INVALID_ARGUMENT, "INVALID_ARGUMENT"), code
    raw = CHANNELS[0].unary_unary("/krita.v1.Krita/Put")
    code, _, _ = refused(lambda: raw(b"\xff\xff\xff", metadata=AUTHORIZED))
    assert code == grpc.StatusCode.INVALID_ARGUMENT, code
    code, _, _ = refused(lambda: raw(b"x" * (40 << 20), metadata=AUTHORIZED))
    assert code in (grpc.StatusCode.INVALID_ARGUMENT, grpc.StatusCode.CANCELLED), code
    for method in ["/krita.v1.Krita/Nothing", "/no.Service/Method"]:
        code, _, _ = refused(lambda: CHANNELS[0].unary_unary(method)(b"", metadata=AUTHORIZED))
        assert code == grpc.StatusCode.UNIMPLEMENTED, code
    compressed = lambda: STUB.Put(
        data_pb2.Put(key=b"k", value=b"v" * 1000), metadata=AUTHORIZED, compression=grpc.Compression.Gzip
    )
    compressed()
    assert get(STUB, b"k").value == b"v" * 1000
    bomb = lambda: STUB.Put(
        data_pb2.Put(key=b"k", value=bytes(40 << 20)), metadata=AUTHORIZED, compression=grpc.Compression.Gzip
    )
    code, _, _ = refused(bomb)
    assert code == grpc.StatusCode.INVALID_ARGUMENT, code
    deflated = lambda: STUB.Get(
        data_pb2.Get(key=b"k" * 1000), metadata=AUTHORIZED, compression=grpc.Compression.Deflate
    )
    code, _, _ = refused(deflated)
    assert code == grpc.StatusCode.UNIMPLEMENTED, code


def test_the_largest_value():
    value = bytes(range(256)) * (VALUE_BYTES_MAX // 256)
    put(STUBS[1], b"grpc/large", value)
    assert get(STUBS[2], b"grpc/large").value == value
    STUB.Delete(data_pb2.Delete(key=b"grpc/large"), metadata=AUTHORIZED)


def operation(**fields):
    return data_pb2.Operation(**fields)


def test_a_batch_over_all_shards():
    keys = [b"grpc/batch/%03d" % number for number in range(100)]
    puts = [operation(put=data_pb2.OperationPut(key=key, value=key)) for key in keys]
    outcomes = batch(STUB, puts)
    assert all(outcome.result.version > 0 for outcome in outcomes), outcomes
    assert len({outcome.shard for outcome in outcomes}) > 1
    gets = [operation(get=data_pb2.OperationGet(key=key)) for key in keys]
    assert [outcome.result.value for outcome in batch(STUBS[1], gets)] == keys
    absent = data_pb2.Condition(if_version=0)
    failing = operation(put=data_pb2.OperationPut(key=keys[7], value=b"no", condition=absent))
    fresh = operation(put=data_pb2.OperationPut(key=b"grpc/fresh", value=b"yes"))
    good, bad = batch(STUB, [fresh, failing])
    assert (bad.error.code, bad.error.operation) == (5, 1), bad
    assert good.result.version > 0, good
    code, _, _ = refused(lambda: STUB.Batch(service_pb2.KeyBatch(operations=[fresh, fresh]), metadata=AUTHORIZED))
    assert code == grpc.StatusCode.INVALID_ARGUMENT, code


def request_id() -> data_pb2.RequestId:
    until_ms = STUB.Status(data_pb2.ClusterStatus(), metadata=AUTHORIZED).log_time_ms + 20_000
    session = secrets.randbits(63) + 1
    return data_pb2.RequestId(session=session, sequence=1, lowest_unacknowledged=1, register_until_ms=until_ms)


def fresh_keys(count: int) -> list[bytes]:
    """Keys that no earlier run of a test has used."""
    return [f"grpc/counters/{secrets.token_hex(8)}".encode() for _ in range(count)]


def test_an_add_is_applied_once_and_within_its_bounds() -> None:
    (key,) = fresh_keys(1)
    add = service_pb2.KeyAdd(key=key, delta=7, request_id=request_id())
    assert [stub.Add(add, metadata=AUTHORIZED).value for stub in STUBS] == [7] * len(STUBS)
    overdraft = service_pb2.KeyAdd(key=key, delta=-8, at_least=0)
    code, info, _ = refused(lambda: STUB.Add(overdraft, metadata=AUTHORIZED))
    assert (code, info.reason, get(STUB, key).value) == (grpc.StatusCode.OUT_OF_RANGE, "OUT_OF_BOUNDS", b"7")


def test_a_spread_counter_counts_and_moves_each_add_once() -> None:
    fees, account = fresh_keys(2)
    add = service_pb2.KeyAddSpread(key=fees, delta=7, request_id=request_id())
    spread_adds = [data_pb2.OperationAddSpread(key=fees, delta=3)]
    batch = service_pb2.KeyBatch(operations=[data_pb2.Operation()], spread_adds=spread_adds, atomic=True)
    once = [*AUTHORIZED, ("idempotency-key", fees.hex())]
    for stub in STUBS:
        stub.AddSpread(add, metadata=AUTHORIZED)
        stub.Batch(batch, metadata=once)
    total = STUB.GetTotal(service_pb2.KeyGetTotal(key=fees), metadata=AUTHORIZED)
    assert total.total == 10
    unchanged = service_pb2.KeyBatch(operations=[operation(check_range=total.check_range)], atomic=True)
    STUB.Batch(unchanged, metadata=AUTHORIZED)

    move = service_pb2.KeyMoveTotal(key=fees, to=account, request_id=request_id())
    assert [stub.MoveTotal(move, metadata=AUTHORIZED).moved for stub in STUBS] == [10] * len(STUBS)
    assert get(STUB, account).value == b"10"
    assert refused(lambda: STUB.Batch(unchanged, metadata=AUTHORIZED))[1].reason == "CONDITION_FAILED"


def test_a_write_commits_above_its_version_floor() -> None:
    floor = 0
    for stub, key in zip(STUBS, fresh_keys(len(STUBS)), strict=True):
        metadata = [*AUTHORIZED, ("krita-version-floor", str(floor))]
        reply, call = stub.Put.with_call(data_pb2.Put(key=key), metadata=metadata)
        reported = int(dict(call.initial_metadata())["krita-version-floor"])
        assert floor < reply.version <= reported
        floor = reported


def test_an_idempotency_key_returns_the_first_response() -> None:
    (key,) = fresh_keys(1)
    once = [*AUTHORIZED, ("idempotency-key", key.hex())]
    first = STUB.Add(service_pb2.KeyAdd(key=key, delta=7), metadata=once)
    for stub in STUBS:
        assert stub.Add(service_pb2.KeyAdd(key=key, delta=7), metadata=once) == first
    assert get(STUB, key).value == b"7"
    code, info, error = refused(lambda: STUBS[-1].Add(service_pb2.KeyAdd(key=key, delta=8), metadata=once))
    assert error.idempotency_key_reused and info.metadata["idempotency_key_reused"] == "true"
    assert (code, get(STUB, key).value) == (grpc.StatusCode.INVALID_ARGUMENT, b"7")


def test_writes_with_an_idempotency_key_are_not_applied_again() -> None:
    keys = fresh_keys(6)
    adds = [operation(add=data_pb2.OperationAdd(key=key, delta=5)) for key in keys[2:]]
    writes = [
        ("Put", data_pb2.Put(key=keys[0], value=b"first")),
        ("Delete", data_pb2.Delete(key=keys[1])),
        ("Batch", service_pb2.KeyBatch(operations=adds)),
        ("Batch", service_pb2.KeyBatch(operations=adds, atomic=True)),
    ]
    keyed = [(name, request, [*AUTHORIZED, ("idempotency-key", secrets.token_hex(8))]) for name, request in writes]
    first = [getattr(STUB, name)(request, metadata=once) for name, request, once in keyed]
    for key in keys[:2]:
        put(STUB, key, b"later")
    for stub in STUBS:
        put_reply, delete_reply, *_ = [getattr(stub, name)(request, metadata=once) for name, request, once in keyed]
        assert (put_reply.version, delete_reply.existed) == (first[0].version, False)
    assert [get(STUB, key).value for key in keys] == [b"later"] * 2 + [b"10"] * 4


def test_a_transaction_of_adds_is_applied_once_and_settled_by_any_key() -> None:
    keys = fresh_keys(6)
    adds = [operation(add=data_pb2.OperationAdd(key=key, delta=5)) for key in keys]
    payment = service_pb2.KeyBatch(operations=adds, atomic=True, request_id=request_id())
    for stub in STUBS:
        stub.Batch(payment, metadata=AUTHORIZED)
    for key in keys:
        assert get(STUB, key).value == b"5"
        assert STUB.Settle(data_pb2.Settle(key=key, request_id=payment.request_id), metadata=AUTHORIZED).applied


def test_once_applies_a_batch_one_time_and_returns_its_result() -> None:
    key, marker = fresh_keys(2)

    def pay(stub: service_pb2_grpc.KritaStub, delta: int) -> None:
        operations = [operation(), operation(add=data_pb2.OperationAdd(key=key, delta=delta))]
        once = data_pb2.OperationOnce(position=0, key=marker, result=b"[%d]" % delta)
        stub.Batch(service_pb2.KeyBatch(operations=operations, atomic=True, once=once), metadata=AUTHORIZED)

    pay(STUB, 5)
    code, _, error = refused(lambda: pay(STUBS[-1], 5))
    assert (code, error.result_json) == (grpc.StatusCode.ALREADY_EXISTS, "[5]")
    assert error.current_version == get(STUB, marker).version
    code, _, error = refused(lambda: pay(STUB, 6))
    assert (code, error.result_json) == (grpc.StatusCode.FAILED_PRECONDITION, "")
    assert get(STUB, key).value == b"5"


def test_a_watch_until_now_ends_after_every_earlier_write() -> None:
    (key,) = fresh_keys(1)

    def catch_up(**start: str) -> tuple[list[bytes], str]:
        request = data_pb2.Watch(start=key, end=key + b"\0", until_now=True, changes_max=1, **start)
        replies = list(STUB.Watch(request, metadata=AUTHORIZED, timeout=60))
        return [change.value for reply in replies for change in reply.changes], replies[-1].cursor

    _, cursor = catch_up()
    for value in (b"1", b"2"):
        put(STUB, key, value)
    values, cursor = catch_up(cursor=cursor)
    assert (values, catch_up(cursor=cursor)[0]) == ([b"1", b"2"], [])


def test_a_ttl_is_set_changed_and_awaited() -> None:
    (key,) = fresh_keys(1)
    assert not STUB.Touch(service_pb2.KeyTouch(key=key, ttl_ms=1000), metadata=AUTHORIZED).existed
    never = service_pb2.KeyPutExpiring(key=key, expiry=data_pb2.Expiry(ttl_ms=0))
    assert refused(lambda: STUB.PutExpiring(never, metadata=AUTHORIZED))[0] == grpc.StatusCode.INVALID_ARGUMENT
    hour = data_pb2.Expiry(ttl_ms=3_600_000)
    STUB.PutExpiring(service_pb2.KeyPutExpiring(key=key, value=b"v", expiry=hour), metadata=AUTHORIZED)
    assert 3_500_000 < get(STUBS[1], key).deadline.remaining_ms <= 3_600_000
    (touched,) = batch(STUBS[2], [operation(touch=data_pb2.OperationTouch(key=key, ttl_ms=200))])
    wait = data_pb2.Wait(key=key, version=touched.result.version, wait_ms=60_000)
    assert touched.result.existed and not STUBS[1].Wait(wait, metadata=AUTHORIZED).found


def test_a_lease_is_renewed_and_passed_on() -> None:
    (key,) = fresh_keys(1)
    acquire = data_pb2.Acquire(key=key, ttl_ms=60_000, wait_ms=60_000)
    fence = STUB.Acquire(acquire, metadata=AUTHORIZED).version
    busy = STUBS[1].Acquire(data_pb2.Acquire(key=key, ttl_ms=60_000, wait_ms=10), metadata=AUTHORIZED)
    assert not busy.acquired and busy.ticket
    renew = service_pb2.KeyRenew(key=key, version=fence, ttl_ms=60_000)
    assert STUBS[2].Renew(renew, metadata=AUTHORIZED).version == fence
    waiting = STUBS[1].Acquire.future(acquire, metadata=AUTHORIZED)
    STUB.Delete(data_pb2.Delete(key=key, condition=data_pb2.Condition(if_version=fence)), metadata=AUTHORIZED)
    assert waiting.result().version > fence
    assert refused(lambda: STUB.Renew(renew, metadata=AUTHORIZED))[1].reason == "CONDITION_FAILED"


def test_a_read_for_update_is_listed_until_its_commit() -> None:
    (key,) = fresh_keys(1)

    def is_listed() -> bool:
        return any(lock.key == key for lock in STUBS[1].ListLocks(data_pb2.ListLocks(), metadata=AUTHORIZED).locks)

    gets = [operation(get=data_pb2.OperationGet(key=key))]
    lock = service_pb2.KeyBatch(operations=gets, lock=data_pb2.LockRequest(lease_ms=6000))
    owner = STUB.Batch(lock, metadata=AUTHORIZED).lock_owner
    assert owner.id != 0 and is_listed()
    puts = [operation(put=data_pb2.OperationPut(key=key, value=b"1", condition=data_pb2.Condition(if_version=0)))]
    STUB.Batch(service_pb2.KeyBatch(operations=puts, atomic=True, lock_owner=owner), metadata=AUTHORIZED)
    assert not is_listed()


def scan(stub, **fields):
    return list(stub.Scan(service_pb2.KeyScan(**fields), metadata=AUTHORIZED))


def test_scans_are_ordered_and_resumable():
    keys = sorted(b"grpc/scan/%d" % number for number in range(3000))
    for start in range(0, len(keys), 500):
        part = keys[start : start + 500]
        puts = [operation(put=data_pb2.OperationPut(key=key, value=b"v" + key)) for key in part]
        assert all(outcome.HasField("result") for outcome in batch(STUB, puts))
    for stub in STUBS:
        pages = scan(stub, prefix=b"grpc/scan/")
        items = [item for page in pages for item in page.items]
        assert [item.key for item in items] == keys and pages[-1].cursor == b""
        assert all(item.value == b"v" + item.key and item.version > 0 for item in items)
    keys_only = [item for page in scan(STUB, prefix=b"grpc/scan/", keys_only=True) for item in page.items]
    assert [item.key for item in keys_only] == keys and not any(item.value for item in keys_only)
    found, cursor = [], b""
    for turn in range(100):
        pages = scan(STUBS[turn % 3], prefix=b"grpc/scan/", limit=700, page_items=90, cursor=cursor)
        assert all(len(page.items) <= 90 for page in pages)
        found += [item.key for page in pages for item in page.items]
        cursor = pages[-1].cursor
        if not cursor:
            break
    assert found == keys, len(found)
    ranged = scan(STUB, start=keys[10], end=keys[20])
    assert [item.key for page in ranged for item in page.items] == keys[10:20]
    for fields in [{"cursor": b"nonsense"}, {"prefix": b"x" * 5000}]:
        code, _, _ = refused(lambda: scan(STUB, **fields))
        assert code == grpc.StatusCode.INVALID_ARGUMENT, code


def test_a_query_loop_reads_one_point_in_time_and_can_stop_early() -> None:
    keys = [b"grpc/loop/%d" % number for number in range(4)]
    batch(STUB, [operation(put=data_pb2.OperationPut(key=key, value=b"old")) for key in keys])
    query = data_pb2.Query(prefix=b"grpc/loop/", items_max=1, auto_snapshot=True)
    first = STUB.Query(query, metadata=AUTHORIZED)
    put(STUB, keys[1], b"new")
    query.cursor = first.cursor
    query.snapshot.CopyFrom(first.snapshot)
    assert [item.value for item in STUBS[1].Query(query, metadata=AUTHORIZED).items] == [b"old"]
    STUBS[2].CloseSnapshot(service_pb2.SnapshotClose(automatic=first.snapshot), metadata=AUTHORIZED)
    assert refused(lambda: STUB.Query(query, metadata=AUTHORIZED))[1].reason == "SNAPSHOT_ENDED"


def test_documents_are_patched_queried_and_deleted() -> None:
    missing = service_pb2.KeyPatch(key=b"grpc/json/0", patch=b"{}")
    assert refused(lambda: STUB.Patch(missing, metadata=AUTHORIZED))[1].reason == "CONDITION_FAILED"
    for number in range(3):
        patch = service_pb2.KeyPatchExtended(key=b"grpc/json/%d" % number, patch=b'{"n":%d.50}' % number)
        patch.create = True
        assert STUBS[number].PatchExtended(patch, metadata=AUTHORIZED).version
    path, one = data_pb2.JsonPath(names=["n"]), data_pb2.JsonScalar(number="1")
    above = data_pb2.FilterCompare(path=path, comparison=data_pb2.COMPARISON_GREATER, value=one)
    query = data_pb2.Query(prefix=b"grpc/json/", filter=data_pb2.Filter(compare=above), reverse=True)
    values = [item.value for reply in all_replies(STUB.Query, query) for item in reply.items]
    assert values == [b'{"n":2.50}', b'{"n":1.50}']
    total = data_pb2.Aggregation(measures=[data_pb2.Measure(function=data_pb2.AGGREGATE_FUNCTION_SUM, field=path)])
    summed = data_pb2.Query(prefix=b"grpc/json/", aggregation=total, for_check=True)
    reply = STUB.Aggregate(service_pb2.AggregateQuery(query=summed), metadata=AUTHORIZED)
    assert (reply.aggregates.groups[0].values[0].json, reply.check.keys) == ("4.50", 3)
    marker = operation(put=data_pb2.OperationPut(key=b"grpc/json-summed", value=b"v"))
    checked = service_pb2.KeyBatch(operations=[operation(check_range=reply.check), marker], atomic=True)
    STUB.Patch(service_pb2.KeyPatch(key=b"grpc/json/0", patch=b'{"unrelated":1}'), metadata=AUTHORIZED)
    assert len(STUBS[1].Batch(checked, metadata=AUTHORIZED).outcomes) == 2
    STUB.Patch(service_pb2.KeyPatch(key=b"grpc/json/0", patch=b'{"n":9}'), metadata=AUTHORIZED)
    code, _, error = refused(lambda: STUBS[1].Batch(checked, metadata=AUTHORIZED))
    assert (code, error.operation) == (grpc.StatusCode.FAILED_PRECONDITION, 0), error
    assert not STUBS[1].ListIndexes(data_pb2.ListIndexes(name="absent"), metadata=AUTHORIZED).indexes
    replies = all_replies(STUBS[2].DeleteRange, data_pb2.DeleteRange(prefix=b"grpc/json/", cursor_first=True))
    assert [reply.deleted for reply in replies] == [0, 3]


def test_jobs_and_unusable_values_are_told_from_documents() -> None:
    prefix = b"grpc/beside/"
    send = operation(send=data_pb2.OperationSend(queue=prefix[:-1], id="a" * 32, body=b"{}"))
    put = operation(put=data_pb2.OperationPut(key=prefix + b"1", value=b'{"n":"1"}'))
    STUB.Batch(service_pb2.KeyBatch(operations=[send, put], atomic=True), metadata=AUTHORIZED)
    count = data_pb2.Query(prefix=prefix, output=data_pb2.QUERY_OUTPUT_COUNT)
    assert sum(reply.count for reply in all_replies(STUB.Query, count)) == 1
    assert sum(reply.count for reply in all_replies(STUB.Query, data_pb2.Query(prefix=prefix))) > 1
    total = data_pb2.Measure(function=data_pb2.AGGREGATE_FUNCTION_SUM, field=data_pb2.JsonPath(names=["n"]))
    query = data_pb2.Query(prefix=prefix, aggregation=data_pb2.Aggregation(measures=[total]))
    code, _, error = refused(lambda: STUB.Aggregate(service_pb2.AggregateQuery(query=query), metadata=AUTHORIZED))
    assert code == grpc.StatusCode.INVALID_ARGUMENT and '"grpc/beside/1"' in error.message, error
    reply, _ = finished(data_pb2.DeleteRange(prefix=prefix))
    assert (reply.deleted, list(reply.spared_queues)) == (1, [prefix[:-1].decode()])
    reply, call = finished(data_pb2.DeleteRange(prefix=prefix, delete_queues=True))
    assert (reply.deleted, list(reply.queues)) == (1, [prefix[:-1].decode()])
    assert dict(call.initial_metadata())["krita-deleted-queue-bin"] == prefix[:-1]


def finished(request: data_pb2.DeleteRange) -> tuple[data_pb2.DeleteRangeReply, grpc.Call]:
    """The second reply of a small range delete. The first is an error with the cursor."""
    try:
        STUB.DeleteRange(request, metadata=AUTHORIZED)
    except grpc.RpcError as error:
        if error.code() != grpc.StatusCode.FAILED_PRECONDITION:
            raise
        request.cursor = dict(error.trailing_metadata())["krita-cursor"]
    assert request.cursor, "an unfinished delete is no success"
    return STUB.DeleteRange.with_call(request, metadata=AUTHORIZED)


def all_replies(method, request):
    while True:
        reply = method(request, metadata=AUTHORIZED)
        yield reply
        request.cursor = reply.cursor
        if not reply.cursor:
            return


def test_range_checks_detect_an_insert_into_a_scanned_page():
    keys = [b"grpc/range/%d" % number for number in range(20)]
    batch(STUB, [operation(put=data_pb2.OperationPut(key=key, value=b"v")) for key in keys])

    def add(key):
        # A scan that stopped early: each page by itself, up to its last key.
        pages = scan(STUBS[1], prefix=b"grpc/range/", page_items=5, limit=10)
        assert [page.check_range.keys for page in pages] == [5, 5]
        operations = [operation(check_range=page.check_range) for page in pages]
        operations.append(operation(put=data_pb2.OperationPut(key=key, value=b"v")))
        return service_pb2.KeyBatch(operations=operations, atomic=True)

    behind, within = add(keys[-1] + b"x"), add(keys[0] + b"x")
    for request in (behind, within):
        assert len(STUB.Batch(request, metadata=AUTHORIZED).outcomes) == 3
    code, _, error = refused(lambda: STUB.Batch(behind, metadata=AUTHORIZED))
    assert (code, error.code, error.operation) == (grpc.StatusCode.FAILED_PRECONDITION, 5, 0), error


def test_a_scan_can_be_cancelled():
    for _ in range(20):
        call = STUB.Scan(service_pb2.KeyScan(prefix=b"grpc/scan/", page_items=10), metadata=AUTHORIZED)
        next(call)
        call.cancel()
    assert put(STUB, b"grpc/after", b"1").version > 0


def test_many_calls_at_once():
    keys = [b"grpc/many/%d" % number for number in range(600)]
    calls = [
        STUBS[number % 3].Put.future(data_pb2.Put(key=key), metadata=AUTHORIZED) for number, key in enumerate(keys)
    ]
    failed = [call for call in calls if call.exception(timeout=60)]
    assert all(call.code() in TRANSIENT for call in failed), [call.code() for call in failed]
    if len(failed) > 100:
        raise failed[0].exception()


def test_streams_end_at_their_deadline():
    request = service_pb2.KeyScan(prefix=b"grpc/scan/", page_items=1)
    pages, _, timeout = open_stream(lambda timeout: STUB.Scan(request, metadata=AUTHORIZED, timeout=timeout))
    time.sleep(timeout + 0.2)
    # The library's own deadline races with the node's status, so only the code is certain, and not the details.
    with contextlib.suppress(grpc.RpcError):
        list(pages)
    assert pages.code() == grpc.StatusCode.DEADLINE_EXCEEDED, pages.code()
    assert not STUB.Get(data_pb2.Get(key=b"grpc/x"), metadata=AUTHORIZED, timeout=30).found


def test_status():
    status = STUB.Status(data_pb2.ClusterStatus(), metadata=AUTHORIZED)
    assert status.cluster_name == CLUSTER and len(status.members) == len(ADDRESSES), status
    places = [row.place for row in status.ranges] + list(status.empty_shards)
    assert not status.ranges or list(status.shards) == places, status
    await_value(lambda: STUBS[1].NodeStatus(data_pb2.NodeStatus(), metadata=AUTHORIZED).state, "serving")


def test_health():
    stub = health_pb2_grpc.HealthStub(CHANNELS[0])
    serving = health_pb2.HealthCheckResponse.SERVING
    for service in ["", "krita.v1.Krita"]:
        await_value(lambda: stub.Check(health_pb2.HealthCheckRequest(service=service)).status, serving)
    code, _, _ = refused(lambda: stub.Check(health_pb2.HealthCheckRequest(service="nothing")))
    assert code == grpc.StatusCode.NOT_FOUND, code
    watch = stub.Watch(health_pb2.HealthCheckRequest())
    assert next(watch).status == serving
    watch.cancel()
    nothing = health_pb2.HealthCheckRequest(service="nothing")
    unknown, answer, _ = open_stream(lambda timeout: stub.Watch(nothing, timeout=timeout))
    assert answer.status == health_pb2.HealthCheckResponse.SERVICE_UNKNOWN
    code, _, _ = refused(lambda: next(unknown))
    assert code == grpc.StatusCode.DEADLINE_EXCEEDED, code


def test_reflection():
    database = ProtoReflectionDescriptorDatabase(CHANNELS[0])
    assert "krita.v1.Krita" in database.get_services()
    pool = descriptor_pool.DescriptorPool(database)
    service = pool.FindServiceByName("krita.v1.Krita")
    assert {method.name for method in service.methods} >= {"Put", "Get", "Delete", "Batch", "Scan", "Status"}
    assert pool.FindMessageTypeByName("krita.v1.GetReply").fields_by_name["version"].number == 3
    assert "details" in pool.FindMessageTypeByName("google.rpc.Status").fields_by_name
    assert "reason" in pool.FindMessageTypeByName("google.rpc.ErrorInfo").fields_by_name
    raw = CHANNELS[0].stream_stream("/grpc.reflection.v1.ServerReflection/ServerReflectionInfo")
    # list_services (field 7), an empty text.
    assert b"krita.v1.Krita" in next(raw(iter([b"\x3a\x00"])))


def test_retries_succeed_after_a_node_is_killed():
    """The test command kills the last node when it reads this line."""
    print("kill", flush=True)
    sys.stdin.readline()
    failures = []

    def attempt(stub, number):
        try:
            put(stub, b"grpc/kill/%d" % number, b"v")
        except grpc.RpcError as error:
            failures.append((number, error.code(), error.details()))
            raise

    for number in range(60):
        for stub in STUBS[:-1]:
            with_retries(lambda: attempt(stub, number))
        time.sleep(0.05)
    assert len(failures) <= 20, failures


def main():
    tests = [(name, test) for name, test in globals().items() if name.startswith("test_")]
    for name, test in tests:
        started = time.monotonic()
        with_retries(test)
        print(f"ok {name} in {time.monotonic() - started:.2f} s", flush=True)
    assert threading.active_count() < 100
    print("done", flush=True)


main()
