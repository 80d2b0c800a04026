"""Plain calls: arrays, errors, retries and several gateways."""

import asyncio
import json
import math
import multiprocessing
import pickle
import time
import uuid

import numpy as np
import pytest
from faulty_proxy import Fault, closed_port

import pgquorum
from pgquorum import errors


def test_arrays_go_in_and_come_out_exactly_and_metadata_stays_as_it_is(client, docs, proxy):
    embedding = np.array([1 / 3, -2e-7], dtype=np.float32)
    metadata = {"embedding": np.array([1, 2]), "n": np.int64(2**62 + 1), "snake_case": None}
    item = {"id": "a/b ü?", "embedding": embedding, "metadata": metadata}
    token = client.vectors.upsert(docs, [item])["token"]
    assert "base64" in json.loads(proxy.seen[0].body)["vectors"][0]["embedding"]
    assert item["embedding"] is embedding
    with client.transaction() as transaction:
        in_transaction = transaction.get(docs, "a/b ü?")
    search = {"embedding": embedding.astype(np.float64), "include": ["embedding", "metadata"], "token": token}
    for row in [
        client.vectors.get(docs, "a/b ü?", token=token),
        client.vectors.get_all(docs, ["a/b ü?"], token=token)[0],
        client.vectors.search(docs, **search)["matches"][0],
        client.vectors.search_all(docs, [search])[0]["matches"][0],
        next(client.vectors.all(docs, include=["embedding", "metadata"], token=token)),
        next(client.vectors.export(docs, token=token)),
        in_transaction,
    ]:
        assert row["embedding"].dtype == np.float32
        assert row["embedding"].tobytes() == embedding.tobytes()
        assert row["metadata"] == {"embedding": [1, 2], "n": 2**62 + 1, "snake_case": None}


def test_each_kind_of_write_sends_its_copies_and_zones(direct, docs):
    items = [{"id": "a", "embedding": [1, 2]}]
    for demand in [{"copies": 64}, {"zones": 64}]:
        with pytest.raises(errors.DemandImpossible):
            direct.vectors.upsert(docs, items, **demand)
        with pytest.raises(errors.DemandImpossible):
            direct.vectors.import_(docs, items, **demand)
        with pytest.raises(errors.DemandImpossible):
            direct.documents.delete(docs, source="a", **demand)
        with pytest.raises(errors.DemandImpossible), direct.transaction(**demand) as transaction:
            transaction.upsert(docs, items)


def test_bits_and_sparse_vectors_take_arrays_too(direct, name):
    direct.collections.put(f"{name}_bits", 3, vector_type="bit")
    bits = np.array([[True, False, True]])
    token = direct.vectors.upload(f"{name}_bits", ["a"], bits)["token"]
    assert direct.vectors.download(f"{name}_bits", token=token).embeddings.tolist() == bits.tolist()
    direct.collections.put(name, 5, vector_type="sparsevec")
    direct.vectors.upsert(name, [{"id": "a", "embedding": {"indices": np.array([3]), "values": np.array([0.5])}}])
    assert direct.vectors.get(name, "a")["embedding"] == {"dimension": 5, "indices": [3], "values": [0.5]}


def test_none_removes_an_embedding_and_a_missing_argument_keeps_it(client, docs):
    client.vectors.upsert(docs, [{"id": "a", "embedding": [1, 2]}])
    client.vectors.patch(docs, "a", metadata={"n": 1})
    assert client.vectors.get(docs, "a")["embedding"].tolist() == [1, 2]
    client.vectors.patch(docs, "a", embedding=None)
    assert client.vectors.get(docs, "a")["embedding"] is None


def test_a_uuid_counts_as_its_text_wherever_an_id_is_given(client, docs):
    a, b, c = (uuid.uuid4() for _ in range(3))
    client.vectors.upsert(docs, [{"id": a, "embedding": [1, 2], "metadata": {"owner": c}}], consistency="all")
    client.vectors.upload(docs, [b, c], [[2, 1], [2, 2]], consistency="all")
    client.vectors.patch(docs, b, metadata={"owner": c}, consistency="all")
    assert client.vectors.get(docs, a)["id"] == str(a)
    assert client.vectors.search(docs, id=a, filter={"owner": c})["matches"][-1]["id"] == str(b)
    assert client.vectors.facets(docs, ["owner"])[0]["values"] == [{"value": str(c), "count": 2}]
    with client.transaction() as transaction:
        assert transaction.get(docs, c) is not None
        transaction.delete(docs, c)
    assert client.vectors.delete_all(docs, [a, b])["count"] == 2


def test_all_reads_every_page(client, docs, proxy):
    client.vectors.upsert(docs, [{"id": id, "embedding": None, "metadata": {"n": n}} for n, id in enumerate("abcdef")])
    assert [row["id"] for row in client.vectors.all(docs, filter={"n": {"$gt": 0}}, limit=2)] == list("bcdef")
    assert len(proxy.requests("/list")) >= 3
    assert client.vectors.delete_where(docs, {"n": {"$lt": 2}})["count"] == 2
    assert client.vectors.count(docs) == 4


def test_an_id_without_a_row_is_no_error_in_a_delete_of_several(client, docs):
    client.vectors.upsert(docs, [{"id": "a", "embedding": None}])
    assert [client.vectors.delete_all(docs, ["missing", "a"])["count"] for _ in range(2)] == [1, 0]
    with pytest.raises(errors.ItemsFailed, match="invalid_key"):
        client.vectors.delete_all(docs, ["missing", "x" * 1000])


def test_a_search_of_a_quantized_index_has_pages_groups_and_words(direct, name):
    made = direct.collections.put(
        name, 2, metric="l2", index={"type": "hnsw"}, quantization="halfvec", text_search={"field": "text"}
    )
    assert made["definition"]["quantization"] == "halfvec"
    texts = ["red fox", "red hen", "blue fox", "blue hen"]
    metadata = [{"text": text, "color": text.split()[0]} for text in texts]
    direct.vectors.upload(name, range(4), np.array([[n, 0] for n in range(4)]), metadata)

    def found(**options):
        return "".join(match["id"] for match in direct.vectors.search(name, np.zeros(2), **options)["matches"])

    assert found(k=2, offset=1) == "12"
    assert found(k=2, recall=0.9) == "01"
    assert found(group_by={"field": "color", "size": 1}) == "02"
    assert found(k=1, text="blue hen", text_match="all", text_weight=1) == "3"


def test_errors_have_a_class_for_their_code(client, docs):
    with pytest.raises(errors.CollectionNotFound) as caught:
        client.vectors.search("missing", [1, 0])
    for error in [caught.value, pickle.loads(pickle.dumps(caught.value))]:
        assert (type(error), error.code, error.status) == (errors.CollectionNotFound, "collection_not_found", 404)
        assert error.request_id and error.hint and error.hint in str(error)
    client.vectors.upsert(docs, [{"id": "a", "embedding": [1, 0]}])
    with pytest.raises(errors.VersionMismatch):
        client.vectors.patch(docs, "a", metadata={"n": 1}, if_match="1.999999999")


def test_a_batch_with_a_refused_item_raises_and_names_it(client, docs):
    with pytest.raises(errors.ItemsFailed, match="'long', with dimension_mismatch") as caught:
        client.vectors.upsert(docs, [{"id": "good", "embedding": [1, 0]}, {"id": "long", "embedding": [1, 0, 0]}])
    assert [(id, type(error)) for id, error in caught.value.failures] == [("long", errors.DimensionMismatch)]
    assert client.vectors.count(docs, token=caught.value.body["token"]) == 1


def test_what_would_change_its_meaning_is_not_sent(client, proxy):
    for call in [
        lambda: client.vectors.delete("docs", ".."),
        lambda: client.vectors.delete("docs", None),
        lambda: client.vectors.delete_where("docs", {"n": {"$ne": math.nan}}),
        lambda: client.vectors.delete_where("docs", {"n": {"$ne": np.float32("nan")}}),
        lambda: client.vectors.patch_where("docs", {"tags": {"a"}}, all=True),
        lambda: client.vectors.search("docs", np.ones((2, 2))),
        lambda: client.vectors.upload("docs", ["a"], np.ones((2, 2))),
    ]:
        with pytest.raises(errors.InvalidRequest):
            call()
    assert proxy.seen == []


def test_a_write_whose_answer_is_lost_is_repeated_under_one_key_and_written_once(client, docs, proxy):
    first = client.vectors.upsert(docs, [{"id": "a", "embedding": [1, 0]}])["results"][0]["version"]
    proxy.faults = [Fault("lose", times=2)]
    # If a repeat were a new write, it would find another version.
    written = client.vectors.patch(docs, "a", metadata={"n": 1}, if_match=first["text"])
    tries = proxy.requests("PATCH")
    assert [one.headers["idempotency-retry"] for one in tries] == ["false", "true", "true"]
    assert len({one.headers["idempotency-key"] for one in tries}) == 1
    assert client.vectors.get(docs, "a")["version"]["text"] == written["version"]["text"]


def test_a_call_that_must_not_run_twice_is_repeated_only_after_a_refusal(client, proxy):
    proxy.faults = [Fault("lose")]
    with pytest.raises(errors.ConnectionFailed):
        client.collections.drop("missing")
    assert len(proxy.seen) == 1
    proxy.faults = [Fault("refuse", status=429, retry_after=1)]
    began = time.monotonic()
    with pytest.raises(errors.CollectionNotFound):
        client.collections.drop("missing")
    assert time.monotonic() - began >= 1


def test_a_later_refusal_does_not_hide_that_a_write_may_have_happened(client, docs, proxy):
    proxy.faults = [Fault("lose"), Fault("refuse", status=429, times=math.inf)]
    with pytest.raises(errors.ConnectionFailed):
        client.with_options(retries=1).vectors.upsert(docs, [{"id": "a", "embedding": [1, 0]}])
    assert len(proxy.seen) == 2


def test_a_deadline_ends_a_call(client, proxy):
    proxy.faults = [Fault("silent")]
    with pytest.raises(errors.DeadlineExceeded):
        client.with_options(deadline_ms=100).collections.list()


def test_any_call_passes_over_a_gateway_that_is_down(connect, gateways):
    with pytest.raises(errors.CollectionNotFound):
        connect([closed_port(), gateways[1]], retries=0).collections.drop("missing")
    with pytest.raises(errors.ConnectionFailed):
        connect([closed_port(), closed_port()], retries=0).alive()


@pytest.mark.parametrize("kind", ["lose", "refuse"])
def test_a_write_goes_on_at_the_next_gateway_and_later_calls_avoid_the_first(connect, gateways, proxy, docs, kind):
    client = connect([proxy.url, gateways[1]])
    proxy.faults = [Fault(kind, times=math.inf)]
    token = client.vectors.upsert(docs, [{"id": "a", "embedding": [1, 0]}])["token"]
    assert client.vectors.count(docs, token=token) == 1
    assert len(proxy.seen) == 1


def test_a_silent_gateway_leaves_time_for_the_next(gateways, proxy):
    proxy.faults = [Fault("silent")]
    with pgquorum.Client([proxy.url, gateways[1]], deadline_ms=6000) as client:
        client.alive()
    assert len(proxy.seen) == 1


def test_the_environment_names_the_gateway_and_the_key(connect, proxy, monkeypatch):
    monkeypatch.setenv("PGQUORUM_URL", proxy.url)
    monkeypatch.setenv("PGQUORUM_API_KEY", "secret")
    client = connect(None)
    assert client.ready() == {"ready": True, "reasons": []}
    assert "pgquorum_" in client.metrics()
    assert client.document()["info"]["title"] == "pgquorum"
    assert {one.headers["authorization"] for one in proxy.seen} == {"Bearer secret"}


def test_waits_for_a_job(client, docs):
    reports = []
    job = client.jobs.wait(client.replication.verify(collection=docs), progress=reports.append)
    assert (job["state"], reports[-1]) == ("done", job)


def test_raises_the_error_of_a_job_that_fails(direct, name):
    direct.collections.put(name, 2, index={"type": "none"})
    direct.vectors.upsert(name, [{"id": "a", "embedding": [70_000, 1]}], consistency="all")
    started = direct.collections.change(name, index={"type": "hnsw"}, quantization="halfvec")
    with pytest.raises(errors.DdlFailed) as caught:
        direct.jobs.wait(started)
    assert caught.value.body["job"]["state"] == "failed"


def test_tenants_have_their_own_rows(connect, gateways, name):
    client = connect(gateways[0])
    client.collections.put(name, 2, tenant={"field": "org"})
    acme, other = connect(gateways[0], tenant="acme"), client.with_options(tenant="other")
    acme.vectors.upload(name, ["a"], np.array([[1, 0]]))
    other.vectors.upsert(name, [{"id": "a", "embedding": [0, 1]}])
    assert acme.vectors.download(name).embeddings.tolist() == [[1, 0]]
    assert [row["id"] for row in client.vectors.all(name)] == ["acme/a", "other/a"]


def test_an_alias_stands_for_its_collection(client, docs, name):
    client.aliases.put(name, docs)
    client.vectors.upsert(name, [{"id": "a", "embedding": [0, 1]}])
    assert name in [alias["name"] for alias in client.aliases.list()]
    client.aliases.change([{"alias": name, "collection": None, "from": docs}])
    assert (client.aliases.list(), client.vectors.count(docs)) == ([], 1)


def test_one_client_serves_several_event_loops(gateways):
    client = pgquorum.AsyncClient(gateways[0], retries=0)
    for _ in range(2):
        asyncio.run(client.alive())


def test_a_forked_process_has_its_own_connections(direct):
    inherited = direct._transport.pool.get()

    def child():
        direct.alive()
        assert direct._transport.pool.get() is not inherited

    process = multiprocessing.get_context("fork").Process(target=child)
    process.start()
    process.join()
    assert process.exitcode == 0
