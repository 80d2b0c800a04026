"""Whole collections, and the stream of changes."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count

import numpy as np
import pytest
from faulty_proxy import Fault, closed_port

from pgquorum import errors


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    for kind in ["_sync", "_async"]:
        monkeypatch.setattr(f"pgquorum.{kind}.vectors.PART_LINES", 40)


def test_a_matrix_goes_up_and_comes_down_through_broken_connections(client, docs, proxy, capsys):
    matrix = np.random.default_rng(1).normal(size=(100, 2)).astype(np.float32)
    # U+2028 ends a line for Python, but not for JSON.
    metadata = [{"n": n, "text": "a\u2028b"} for n in range(100)]
    proxy.faults = [Fault("lose", "/import"), Fault("cut", "/import", within=b'"done":true')]
    report = client.vectors.upload(docs, np.arange(100), matrix, metadata, progress=True)
    assert (report["line"], report["written"], report["done"]) == (100, 100, True)
    assert "100/100" in capsys.readouterr().err
    keys = [one.headers["idempotency-key"].split("/")[1] for one in proxy.requests("/import")]
    assert keys == ["0", "0", "0", "40", "80", "100"]

    proxy.faults = [Fault("cut", "/export", within=b'"id":"50"'), Fault("cut", "/export", within=b'"complete"')]
    ids, embeddings, found = client.vectors.download(docs, token=report["token"])
    assert len(proxy.requests("/export")) == 3
    order = [int(id) for id in ids]
    assert sorted(order) == list(range(100))
    assert embeddings.tobytes() == matrix[order].tobytes()
    assert found == [metadata[n] for n in order]
    assert client.vectors.download(docs, filter={"n": 7}).ids == ["7"]


def test_an_import_continues_where_a_program_has_stopped(client, docs, name):
    def items():
        return ({"id": str(n), "embedding": [n, 1]} for n in range(100))

    def stop(report):
        if report["line"] == 80:
            raise InterruptedError

    with pytest.raises(InterruptedError):
        client.vectors.import_(docs, items(), idempotency_key=name, progress=stop)
    before = client.vectors.get(docs, "60")["version"]
    report = client.vectors.import_(docs, items(), idempotency_key=name, from_=40)
    assert (report["line"], client.vectors.count(docs, token=report["token"])) == (100, 100)
    assert client.vectors.get(docs, "60")["version"] == before


def test_an_import_writes_the_good_items_and_raises_for_the_others(client, docs):
    with pytest.raises(errors.ItemsFailed) as caught:
        client.vectors.import_(docs, [{"id": str(n), "embedding": [1] * (3 if n == 45 else 2)} for n in range(50)])
    report = caught.value.body
    assert (report["written"], [(one["line"], one["id"]) for one in report["errors"]]) == (49, [(46, "45")])


def test_changes_come_by_transaction_also_if_the_stream_breaks_within_one(client, direct, docs, proxy):
    position = client.position(docs)
    direct.transactions.run([{"op": "upsert", "collection": docs, "vectors": [{"id": "a", "embedding": [1, 0]}]}])
    both = [{"id": id, "embedding": [1, 0]} for id in "bc"]
    direct.transactions.run([{"op": "upsert", "collection": docs, "vectors": both}])
    proxy.faults = [Fault("cut", "/changes", within=b'"index":1')]
    positions = []
    stream = client.changed_transactions(docs, from_=position, until="now", on_position=positions.append)
    assert [sorted(change["key"] for change in one["changes"]) for one in stream] == [["a"], ["b", "c"]]
    assert len(proxy.requests("/changes")) == 3
    assert list(client.changes(docs, from_=positions[-1], until="now")) == []


def test_events_continue_after_an_id(client, direct, proxy):
    proxy.faults = [Fault("refuse", "/events")]
    events = client.events(types=["throttled"])
    with throttle_changing(direct):
        first = next(events)
    direct.replication.set_throttle(bytes_per_second=None)
    second = next(client.events(types=["throttled"], after=first["id"]))
    assert (first["type"], second["type"]) == ("throttled", "throttled")
    assert second["id"] != first["id"]


def test_a_stream_that_cannot_begin_raises(connect, client):
    with pytest.raises(errors.CollectionNotFound):
        next(client.changes("missing"))
    with pytest.raises(errors.ConnectionFailed):
        connect(closed_port(), retries=1).position("docs")


@contextmanager
def throttle_changing(client):
    """Changes the throttle again and again. A stream has only the events that happen after it has connected."""
    over = threading.Event()

    def change():
        for limit in count(10**9):
            client.replication.set_throttle(bytes_per_second=limit)
            if over.wait(0.2):
                return

    with ThreadPoolExecutor() as pool:
        changing = pool.submit(change)
        try:
            yield
        finally:
            over.set()
        changing.result()


def test_a_copy_has_the_existing_rows_and_begins_again_if_its_position_has_expired(client, docs):
    client.vectors.upsert(docs, [{"id": id, "embedding": [1, 2]} for id in ["a", "b"]])
    client.vectors.delete(docs, "b")
    for begin in [None, "1~gone~log~0"]:
        first, *changes = client.copy(docs, from_=begin, until="now")
        assert first["op"] == "clear"
        newest = {one["key"]: one["op"] for one in sorted(changes, key=lambda one: one["order"])}
        assert (newest["a"], newest["b"]) == ("upsert", "delete")
